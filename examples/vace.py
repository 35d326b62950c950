"""Compare a run's served adapters with Wan VACE, which needs reference photos but no training.

    python examples/vace.py RUN new-photos.jsonl

VACE generates each adapter's held-out clips from the first training photo, with its authors' settings. Both methods are
then scored against the manifest's photos, which neither has seen. Everything is stored in the run, where a person's
deletion finds it. This example has run only with a narrow model with random weights.
"""

from __future__ import annotations

import json

import numpy as np
import torch
import typer
from diffusers import AutoencoderKLWan, UniPCMultistepScheduler, WanVACEPipeline
from PIL import Image

from magicid import adapters, storage, video_models
from magicid.cli import app
from magicid.clips.mp4 import encode_mp4
from magicid.errors import IdentityError
from magicid.evaluation._row_selection import seeds_after_a_stop
from magicid.evaluation.verified import of_version, read_held_out
from magicid.people.images.photos import read_image
from magicid.people.lists.photo_files import read_bytes
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.privacy import permission
from magicid.people.privacy.taken_down import allowed_copies
from magicid.people.segmentation.masks import read_mask
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from magicid.utils.terminal import exits_on_error

WAN = video_models.get("wan").sampling  # VACE has the steps, negative prompt and frame rate of Wan 2.1.
SHIFT = 16.0  # The default of ali-vilab/VACE.
METHODS = ("vace", "adapter")


def held_out_clips(run: Run, person: ManifestRow) -> list[MetricRow]:
    """Return the served adapter's clips. Raises IdentityError if there are none, or if a photo is not new."""
    permission.check(run.location, person.id)
    version = adapters.resolve_usable_version(run.location, person.id).version
    if {storage.sha256_bytes(read_bytes(photo)) for photo in person.photos} & {*run.identity(person.id).originals}:
        raise IdentityError(f"the run was trained on a photo of {person.id} in this manifest", "list only new photos")
    if clips := [clip for clip in of_version(read_held_out(run, person.id, version), version) if clip.video_uri]:
        return clips
    raise IdentityError(f"{person.id} has no held-out clips", "let the run finish its evaluation")


def references(run: Run, identity_id: str, count: int) -> list[Image.Image]:
    """Return the first training photos. Those with a mask get the white background that VACE's authors suggest."""
    person = run.identity(identity_id)
    masks = dict(zip(person.photos, person.masks))
    images = []
    for photo in allowed_copies(run.location, person)[:count]:
        pixels = read_image(run.path(photo))
        if mask := masks.get(photo):
            pixels = np.where(read_mask(run.path(mask))[..., None] > 0, pixels, np.uint8(255))
        images.append(Image.fromarray(pixels))
    return images


def generate(pipeline: WanVACEPipeline, run: Run, clip: MetricRow, steps: int, photos: int = 1) -> bytes:
    """Return VACE's MP4 with the prompt, seed and size of one of the adapter's clips."""
    frames = pipeline(
        prompt=clip.prompt,
        negative_prompt=WAN["negative_prompt"],
        reference_images=references(run, clip.identity_id, photos),
        height=clip.height,
        width=clip.width,
        num_frames=clip.frames,
        num_inference_steps=steps,
        generator=torch.Generator().manual_seed(clip.seed),
    ).frames[0]
    return encode_mp4((frames * 255).round().astype("uint8"), WAN["fps"])


def main(
    location: str,
    new_photos: str,
    model: str = "Wan-AI/Wan2.1-VACE-14B-diffusers",
    steps: int = WAN["steps"],
    photos: int = 1,
) -> None:
    """Generate the missing clips, score both methods, and print their comparison.

    VACE's authors give it one picture per subject, so more --photos may show the person several times.
    """
    run = Run(location)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    people, _ = read_manifest(new_photos)  # `magicid evaluate` names the invalid rows.
    held_out = [clip for person in people for clip in held_out_clips(run, person)]
    skipped = seeds_after_a_stop(held_out)  # Counting these would favour the adapter.
    clips = {f"{clip.clip_id}.mp4": clip for clip in held_out if clip.seed not in skipped}
    index = [
        {"file": name, "identity": clip.identity_id, "prompt": clip.prompt, "seed": clip.seed}
        for name, clip in clips.items()
    ]
    # Other clips, settings or photos get another folder, so that no earlier result is reused for them.
    inputs = [index, model, steps, SHIFT, photos, [each.photos for each in people]]
    folder = run.path("vace", storage.sha256_json(inputs)[:8])
    for method in METHODS:
        storage.write_bytes(f"{folder}/{method}/clips.jsonl", "\n".join(map(json.dumps, index)).encode())

    vae = AutoencoderKLWan.from_pretrained(model, subfolder="vae", dtype=torch.float32, use_safetensors=True)
    dtype = torch.bfloat16 if device == "cuda" else torch.float32
    pipeline = WanVACEPipeline.from_pretrained(model, vae=vae, dtype=dtype, use_safetensors=True)
    pipeline.scheduler = UniPCMultistepScheduler(
        prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=SHIFT
    )
    if device == "cuda":
        pipeline.enable_model_cpu_offload()
    for name, clip in clips.items():
        if not storage.exists(f"{folder}/vace/{name}"):
            video = generate(pipeline, run, clip, steps, photos)
            permission.check(location, clip.identity_id)
            storage.write_bytes(f"{folder}/adapter/{name}", storage.read_bytes(run.path(str(clip.video_uri))))
            storage.write_bytes(f"{folder}/vace/{name}", video)

    scoring = ["--identities", new_photos, "--recipe", run.path("recipe.toml"), "--device", device]
    for method in METHODS:
        magicid(
            "evaluate",
            "--clips",
            f"{folder}/{method}",
            "--name",
            method,
            "--out",
            f"{folder}/{method}-scores",
            *scoring,
        )
    magicid("compare", *(f"{folder}/{method}-scores={method}" for method in METHODS), "--out", location)


def magicid(*arguments: str) -> None:
    """Run a `magicid` command, and end the program if it fails."""
    if exit_code := app(arguments, standalone_mode=False):
        raise typer.Exit(exit_code)


if __name__ == "__main__":
    typer.run(exits_on_error(main))
