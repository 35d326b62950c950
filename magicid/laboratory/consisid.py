"""Generates baseline clips with ConsisID for `magicid evaluate`: ``python -m magicid.laboratory.consisid``.

ConsisID (Yuan et al., CVPR 2025, arXiv:2411.17440) needs no per-person training, because it conditions a CogVideoX
model on a single photo. It runs through diffusers' ConsisIDPipeline from a folder with the published weights. The face
models in that folder (`face_encoder`) require the packages facexlib and consisid_eva_clip. The prompts and seeds are
the held-out ones that a run with the same recipe uses for evaluation.
"""

from __future__ import annotations

import argparse
import json
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe as recipes
from magicid import storage
from magicid.clips.mp4 import encode_mp4
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import evaluation_clips
from magicid.errors import BackboneError, MagicIDError, PhotoError
from magicid.evaluation.folder import INDEX
from magicid.models.tokenizers import as_written
from magicid.people.identities import check_consent
from magicid.people.images.photos import decode_photo
from magicid.people.lists.photo_files import read_bytes
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.recipe import Recipe

FPS = 8
PACKAGES = ("facexlib", "consisid_eva_clip")
Photo = NDArray[np.uint8]


@dataclass(frozen=True)
class Face:
    """ConsisID's conditioning inputs for one person.

    Attributes:
        image: The aligned face crop.
        id_cond: The identity embedding, with shape (1, width).
        id_vit_hidden: The vision model's hidden states, each with shape (1, tokens, width).
        kps: Five facial keypoints (5, 2) in the photo.
    """

    image: Image.Image
    id_cond: torch.Tensor
    id_vit_hidden: list[torch.Tensor]
    kps: Any = None


Faces = Callable[[Photo], Face]
"""A function that extracts a `Face` from a uint8 RGB photo (H, W, 3). It may raise PhotoError."""


def load_faces(folder: str | Path, device: str = "cuda", dtype: torch.dtype = torch.bfloat16) -> Faces:
    """Load ConsisID's face models, and return a function that extracts its conditioning inputs from a photo.

    Raises:
        BackboneError: A required package is not installed, or the model files are missing.
    """
    try:
        from diffusers.pipelines.consisid import consisid_utils
    except ImportError as error:
        raise BackboneError(
            f"ConsisID's face models cannot be loaded: {error}", f"pip install {' '.join(PACKAGES)}"
        ) from error
    try:
        models = consisid_utils.prepare_face_models(str(folder), device, dtype)
    except Exception as error:
        raise BackboneError(
            f"cannot load ConsisID's face models from {folder}/face_encoder: {error}",
            "download all of ConsisID's published weights to that folder",
        ) from error

    helper, recogniser, vision, detector, mean, deviation = models

    def extract_face(photo: Photo) -> Face:
        try:
            id_cond, hidden, image, kps = consisid_utils.process_face_embeddings_infer(
                helper, vision, recogniser, mean, deviation, detector, device, dtype, photo, is_align_face=True
            )
        except RuntimeError as error:
            raise PhotoError(f"ConsisID found no face: {error}", "list a different photo first") from error
        return Face(image, id_cond, hidden, kps)

    return extract_face


class ConsisID:
    """The ConsisID pipeline together with its face models. Create it with `from_pretrained`.

    Args:
        pipeline: A diffusers ConsisIDPipeline.
        faces: The function returned by `load_faces`.
        options: Keyword arguments for each pipeline call. The pipeline's defaults are 49 frames of 480 x 720 pixels, 50
            steps and guidance 6.
    """

    def __init__(self, pipeline: Any, faces: Faces, **options: Any) -> None:
        self.pipeline = pipeline
        self.faces = faces
        self.options = options
        pipeline.set_progress_bar_config(disable=True)

    @classmethod
    def from_pretrained(
        cls, folder: str | Path, device: str = "cuda", dtype: torch.dtype = torch.bfloat16, **options: Any
    ) -> ConsisID:
        """Load ConsisID's published weights from a local folder. Raise BackboneError if that fails."""
        faces = load_faces(folder, device, dtype)
        return cls(load_pipeline(folder, device, dtype), faces, **options)

    def clip(self, face: Face, prompt: str, seed: int) -> NDArray[np.uint8]:
        """Generate one clip of the person and return its uint8 RGB frames (F, H, W, 3)."""
        frames = self.pipeline(
            image=face.image,
            prompt=prompt,
            id_cond=face.id_cond,
            id_vit_hidden=face.id_vit_hidden,
            kps_cond=face.kps,
            generator=torch.Generator().manual_seed(seed),
            output_type="np",
            **self.options,
        ).frames[0]
        return np.round(np.asarray(frames) * 255).astype(np.uint8)


def load_pipeline(folder: str | Path, device: str = "cuda", dtype: torch.dtype = torch.bfloat16) -> Any:
    """Load diffusers' ConsisIDPipeline from a local folder. Raise BackboneError if that fails."""
    from diffusers.pipelines.consisid.pipeline_consisid import ConsisIDPipeline

    # The pipeline's only warning would write prompts to the log.
    logging.getLogger(ConsisIDPipeline.__module__).setLevel(logging.ERROR)
    try:
        pipeline = ConsisIDPipeline.from_pretrained(folder, dtype=dtype, local_files_only=True).to(device)
        pipeline.tokenizer = as_written(pipeline.tokenizer, Path(folder) / "tokenizer")
        return pipeline
    except Exception as error:
        raise BackboneError(
            f"cannot load ConsisID from {folder}: {error}",
            "download its published weights to that folder, in diffusers format",
        ) from error


def make_clips(
    model: ConsisID,
    people: Mapping[str, Photo],
    asked: Mapping[str, Sequence[tuple[str, int]]],
    out: str,
    say: Callable[[str], None] = print,
) -> int:
    """Generate the requested clips that are not yet in `out`, and return the number of new clips.

    The folder has the layout that `magicid evaluate --clips` reads.

    Args:
        people: One photo for each identity ID.
        asked: The (prompt, seed) pairs for each identity ID. An identity's seeds must be unique.
        out: The output folder, as any fsspec URL. Its index file is written last, so it lists only complete clips.
        say: A callback for progress messages, including which identities are skipped and why.
    """
    index = []
    generated = 0
    for name, photo in people.items():
        try:
            face = model.faces(photo)
        except MagicIDError as error:
            say(f"{name} was skipped: {error}")
            continue
        for prompt, seed in asked[name]:
            input_hash = storage.sha256_json([storage.sha256_bytes(photo.tobytes()), prompt])[:8]
            file = f"{name}/{seed}-{input_hash}.mp4"
            if not storage.exists(storage.join(out, file)):
                storage.write_bytes(storage.join(out, file), encode_mp4(model.clip(face, prompt, seed), FPS))
                generated += 1
            index.append({"file": file, "identity": name, "prompt": prompt, "seed": seed})
        say(f"{name}: {len(asked[name])} clips")
    storage.write_bytes(storage.join(out, INDEX), "".join(json.dumps(line) + "\n" for line in index).encode())
    return generated


def held_out(recipe: Recipe, rows: Sequence[ManifestRow]) -> dict[str, list[tuple[str, int]]]:
    """Return, for each identity ID, the (prompt, seed) pairs that a run with this recipe uses for evaluation."""
    prompts = [prompt for prompt in load_prompts(recipe.prompts) if prompt.split == "heldout"]
    return {
        row.id: [
            (clip.prompt, clip.seed)
            for clip in evaluation_clips(recipe, "", prompts, row.class_word, "consisid", None, None)
        ]
        for row in rows
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Parse the command line and generate the clips. Recipe keys can be overridden with --section.key=value."""
    parser = argparse.ArgumentParser(prog="python -m magicid.laboratory.consisid", description=__doc__)
    parser.add_argument("--weights", required=True, help="folder of ConsisID's published weights")
    parser.add_argument("--identities", required=True, help="identity manifest; each person's first photo is used")
    parser.add_argument("--out", required=True, help="output folder; existing clips in it are reused")
    parser.add_argument("--recipe", default="hunyuan-480p", help="recipe that defines the held-out prompts and seeds")
    parser.add_argument("--device", default="cuda", help="torch device")
    options, overrides = parser.parse_known_args(arguments)
    try:
        recipe = recipes.load(options.recipe, recipes.parse_overrides(overrides))
        rows, unusable = read_manifest(options.identities)
        for rejected in unusable:
            print(f"{rejected.name} was skipped: {rejected.problem}; {rejected.action}")
        model = ConsisID.from_pretrained(options.weights, options.device)
        photos = {}
        for row in rows:
            try:
                check_consent(row, recipe.identities)
                photos[row.id] = decode_photo(read_bytes(row.photos[0]), row.photos[0], recipe.identities)
            except MagicIDError as error:
                print(f"{row.id} was skipped: {error}")
        generated = make_clips(model, photos, held_out(recipe, rows), options.out)
    except MagicIDError as error:
        parser.exit(2, f"error {error}\n")
    print(f"generated {generated} clips; next: magicid evaluate --clips {options.out} --identities ... --name ConsisID")


if __name__ == "__main__":
    main()
