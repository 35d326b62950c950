"""Keeps version 0.1.0's helpers of the face world, which consists of cartoon faces and tiny models for CPU runs.

The import hook in `magicid.moved` attaches each function that takes `self` to its class, as a method.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid.world import build, language
from magicid.world.networks import scaled
from magicid.world.people import Looks
from magicid.world.text_encoders import CLASS_WORDS, TextEncoders

if TYPE_CHECKING:
    from magicid.world.training.face_pool import FacePictures


class ChecksumError(RuntimeError):
    """A weight file is missing, has changed or is not listed."""


def verify_checksums(weights: Path = build.WEIGHTS, folders: Sequence[str] | None = None) -> int:
    """Compare the files below `weights`, or only those in `folders`, with SHA256SUMS, and return their number."""
    listing = weights / build.CHECKSUMS
    if not listing.is_file():
        raise ChecksumError(f"{listing} is missing; run `python -m magicid.world.build`")
    expected = _parse_checksums(listing.read_text(), folders)
    actual = _parse_checksums(build.checksums(weights), folders)
    if differing := sorted({name for name, _ in expected ^ actual}):
        raise ChecksumError(f"{listing} does not match {', '.join(differing)}; restore the files or repeat the build")
    return len(expected)


def _parse_checksums(text: str, folders: Sequence[str] | None) -> set[tuple[str, str]]:
    lines = (line.split("  ", 1) for line in text.splitlines())
    return {(name, digest) for digest, name in lines if folders is None or name.split("/")[0] in folders}


def to_input(frames_NHWC: NDArray[np.uint8]) -> Tensor:
    """Convert uint8 frames to a float32 tensor (N, 3, H, W) in -1..1."""
    return scaled(frames_NHWC)


def to_video(frames_BFHWC: NDArray[np.uint8]) -> Tensor:
    """Convert uint8 clips to a float32 tensor (B, 3, F, H, W) in -1..1."""
    return scaled(frames_BFHWC).contiguous()


def select_looks(self: Looks, index: slice) -> Looks:
    """Return the looks of some of the people."""
    return Looks(**{name: value[index] for name, value in vars(self).items()})


def picture_groups(self: FacePictures) -> Iterator[tuple[Any, ...]]:
    """Yield each kind of picture with its images and their faces."""
    for kind, (images, faces) in self.kinds.items():
        yield kind, images, faces


def sample_caption(rng: np.random.Generator, variants: int = 4) -> tuple[str, int, int]:
    """Return a random caption, with the indices of its action and its place."""
    action = int(rng.integers(len(language.ACTIONS)))
    place = int(rng.integers(len(language.PLACES)))
    text = language.caption(action, place, class_word=str(rng.choice(CLASS_WORDS)), variant=int(rng.integers(variants)))
    return text, action, place


def save_text_encoders(self: TextEncoders, folder: Path, dtype: torch.dtype = torch.float16) -> None:
    """Write both text encoders and their tokenizers into a pipeline's folder."""
    encoders: dict[str, Any] = {"text_encoder": self.llama, "text_encoder_2": self.clip}
    for name, encoder in encoders.items():
        copy.deepcopy(encoder).to(dtype).save_pretrained(folder / name)
    self.llama_tokens.save_pretrained(folder / "tokenizer")
    self.clip_tokens.save_pretrained(folder / "tokenizer_2")
