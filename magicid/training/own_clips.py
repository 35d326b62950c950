"""Loads the clips that a person's own adapter generated, as training data for the losses on single clips.

Preference optimization (HPO) applies these losses, such as the face-identity loss, beside its loss on pairs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from magicid.clips.prompts import NEUTRAL_PROMPT
from magicid.clips.wanted import text_settings_sha256
from magicid.models.backbones.base import TextEmbeddings
from magicid.recipe import Recipe
from magicid.runs.directory import Run, text_uri
from magicid.schema import FaceClip
from magicid.training.pairs import read_latents, read_text


@dataclass(frozen=True)
class OwnClip:
    """A clip sampled with the person's SFT adapter, loaded for training.

    `latents` is float32 (channels, latent frames, height, width). `text` holds the prompt's embeddings, with batch size
    1. `landmarks` (F, 5, 2) holds five face landmarks (x, y), in pixels, for each of the first F video frames, with NaN
    where no face was found.
    """

    clip_id: str
    latents: Tensor
    text: TextEmbeddings
    landmarks: NDArray[np.float32]


@dataclass
class OwnClips(Mapping[str, OwnClip]):
    """One person's clips, keyed by clip id and loaded lazily from a run directory."""

    clips: Sequence[FaceClip]
    run: str
    _loaded: dict[str, OwnClip] = field(default_factory=dict)

    def __iter__(self) -> Iterator[str]:
        return (clip.clip_id for clip in self.clips)

    def __len__(self) -> int:
        return len(self.clips)

    def __getitem__(self, clip_id: str) -> OwnClip:
        """Return the clip with this id. Raises StorageError if it cannot be read."""
        if clip_id not in self._loaded:
            clip = next(clip for clip in self.clips if clip.clip_id == clip_id)
            self._loaded[clip_id] = OwnClip(
                clip_id,
                read_latents(self.run, clip.latents_uri),
                read_text(self.run, clip.text_uri),
                landmarks_of(clip),
            )
        return self._loaded[clip_id]


def read_neutral_text(run: Run, recipe: Recipe, base_sha256: str) -> TextEmbeddings | None:
    """Return the embeddings of `NEUTRAL_PROMPT`, or None if the recipe has no `hpo.prompt_contrast`.

    Raises:
        StorageError: they cannot be read. They are stored when the photos are encoded.
    """
    if not recipe.hpo.prompt_contrast:
        return None
    return read_text(run.location, text_uri(NEUTRAL_PROMPT, text_settings_sha256(recipe, base_sha256)))


def landmarks_of(clip: FaceClip) -> NDArray[np.float32]:
    """Return the five face landmarks (x, y) of each frame in pixels, as (frames, 5, 2), with NaN for no face."""
    return np.array([face or [math.nan] * 10 for face in clip.landmarks], np.float32).reshape(-1, 5, 2)
