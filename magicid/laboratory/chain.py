"""Measures likeness and seams along chains of clips: ``python -m magicid.laboratory.chain RUN``.

Each accepted photo of each person in the run starts one chain per method. Every later clip starts from the last frame
of the joined MP4, as a continuation does. No clip is selected or rejected. A prompt is the photo's caption with an
action. The actions rotate from chain to chain, so that no position in the chain gets only the difficult ones.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import adapters
from magicid.adapters import refusals
from magicid.clips.mp4 import Frames, decode_mp4, encode_mp4
from magicid.clips.prompts import for_class
from magicid.clips.steering import Steerer, Steering
from magicid.errors import MagicIDError, PhotoError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.operations.video_start import FirstFrameLoader
from magicid.runs.directory import Run
from magicid.utils.devices import device_name
from magicid.utils.markdown import table
from magicid.videos import joining
from magicid.world.language import ACTIONS

CLIPS = 4
METHODS = STEERED, ADAPTER, BASE = "Adapter and steering", "Adapter", "Base model"
_PICTURES_PER_CLIP = 3
_PICTURE_HEIGHT = 96  # pixels


@dataclass(frozen=True)
class Chain:
    """The measurements of one chain, with one value per clip.

    Attributes:
        likeness: the evaluation recogniser's cosine similarity, without the given frame.
        seam: the mean absolute pixel change (0..255) from the given frame to the next.
        motion: the same between the clip's other consecutive frames.
        strip: the photo and a few frames of each clip side by side, as uint8 RGB (H, W, 3).
    """

    method: str
    likeness: list[float]
    verified: list[bool]
    seam: list[float]
    motion: list[float]
    strip: NDArray[np.uint8]


def generate_chain(
    backbone: PipelineBackbone,
    frame: NDArray[np.uint8],
    prompts: Sequence[str],
    seed: int,
    steer: Callable[[int], Steering] | None,
) -> Frames:
    """Generate one clip per prompt, starting from a frame (H, W, 3), and return the frames of the joined MP4."""
    video = b""
    fps = backbone.recipe.sampling.fps
    for clip_seed, prompt in enumerate(prompts, seed):
        steering = [steer(clip_seed)] if steer else []
        clip = backbone.decode(backbone.sample([prompt], [clip_seed], steering=steering, first_frames=[frame]))[0]
        video = joining.join(video, clip, fps) if video else encode_mp4(clip, fps)
        frame = joining.read_tail(video).last_frame
    return decode_mp4(video)[0]


def rate_chain(frames: Frames, starts: FirstFrameLoader, method: str) -> Chain:
    """Measure a joined video (F, H, W, 3) of `CLIPS` equally long clips."""
    likeness = [starts.likeness(clip) for clip in np.split(frames[1:], CLIPS)]
    changes = np.reshape([np.abs(b.astype(np.int16) - a).mean() for a, b in pairwise(frames)], (CLIPS, -1))
    shown = frames[np.linspace(0, len(frames) - 1, CLIPS * _PICTURES_PER_CLIP + 1).round().astype(int)]
    size = _PICTURE_HEIGHT * frames.shape[2] // frames.shape[1], _PICTURE_HEIGHT
    strip = np.hstack([np.asarray(Image.fromarray(frame).resize(size)) for frame in shown])
    verified = [value >= starts.same_person for value in likeness]
    return Chain(method, likeness, verified, changes[:, 0].tolist(), changes[:, 1:].mean(1).tolist(), strip)


def measure(run: Run, device: str = "cpu") -> list[Chain]:
    """Return one chain per usable photo and method. All methods get the same prompts and seeds."""
    recipe = run.recipe()
    backbone = load_backbone(recipe, device=device, only_clips=True)
    steerer = Steerer(backbone)
    chains: list[Chain] = []
    for identity_id in sorted({*run.identity_ids()} & {*adapters.list_identities(run.location)}):
        adapter = adapters.resolve_usable_version(run.location, identity_id)
        refusals.check(adapter.location)
        starts = FirstFrameLoader(recipe, run, identity_id)
        state = adapters.read_verified(adapter.location).tensors
        person = run.identity(identity_id)
        steer = partial(steerer.clip, [person.references], recipe.sampling.steering)
        for name, caption in zip_longest(starts.photos, person.captions, fillvalue=""):
            try:
                frame = starts.from_photo(name, keep_shape=False).frame
            except PhotoError as error:
                print(f"skipped {identity_id}/{name}: {error.problem}")
                continue
            number = len(chains) // len(METHODS)
            actions = [ACTIONS[(number + clip) % len(ACTIONS)] for clip in range(CLIPS)]
            word = person.class_word
            scene = for_class(caption or "a {class_word}", person.class_word)
            prompts = [scene.replace(word, f"{word} {action}", 1) for action in actions]
            for method in METHODS:
                backbone.load_adapter(None if method == BASE else state)
                is_steered = method == STEERED and recipe.sampling.steering
                frames = generate_chain(backbone, frame, prompts, CLIPS * number, steer if is_steered else None)
                chains.append(rate_chain(frames, starts, method))
    if not chains:
        raise MagicIDError("the run has no person with an adapter and a usable photo", "give a finished run")
    return chains


def markdown(chains: Sequence[Chain]) -> str:
    """Format the means for each position in the chain as a Markdown table."""
    lines = []
    for method in METHODS:
        group = [chain for chain in chains if chain.method == method]
        means = np.mean([(chain.likeness, chain.seam, chain.motion) for chain in group], axis=0)
        for clip, (likeness, seam, motion) in enumerate(means.T):
            verified = f"{sum(chain.verified[clip] for chain in group)} of {len(group)}"
            lines.append([method, str(clip + 1), f"{likeness:.2f}", verified, f"{seam:.1f}", f"{motion:.1f}"])
    return table(["Method", "Clip", "Likeness", "Verified", "Seam", "Other frames"], lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line, print the table and write the contact sheet."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.chain", description=__doc__)
    parser.add_argument("run", help="a finished run whose model takes a first frame, such as runs/demo")
    parser.add_argument("--sheet", type=Path, help="contact sheet to write, with one row per photo and method")
    parser.add_argument("--device", default="auto", help="auto, cpu or cuda")
    options = parser.parse_args(arguments)
    try:
        chains = measure(Run(options.run), device_name(options.device))
    except MagicIDError as error:
        parser.error(str(error))
    print(markdown(chains))
    if options.sheet:
        Image.fromarray(np.vstack([chain.strip for chain in chains])).save(options.sheet)


if __name__ == "__main__":
    main()
