"""Builds the data of an HPO round from a run directory, for the job and the laboratory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from magicid.method.retention import guidance_weight, sparing_exponent
from magicid.recipe import Recipe
from magicid.rewards.head_colours import HeadColours
from magicid.rewards.likeness import Likeness, person_of
from magicid.runs.directory import Run
from magicid.schema import FaceClip, Identity, Pair, Retention
from magicid.training.objective import RoundData
from magicid.training.own_clips import OwnClips, read_neutral_text
from magicid.training.pairs import PairStore

if TYPE_CHECKING:
    from magicid.models.backbones.pipeline import PipelineBackbone

Head = tuple[NDArray[np.uint8], NDArray[np.uint8], NDArray[np.float32]]


def round_data(
    run: Run,
    recipe: Recipe,
    backbone: PipelineBackbone,
    *,
    pairs: Sequence[Pair],
    faces: Sequence[FaceClip],
    retention: Retention,
    load_person: Callable[[], Identity],
    load_likeness: Callable[[], Likeness],
    load_heads: Callable[[Identity], Iterable[Head]],
) -> RoundData:
    """Return a round's pairs and clips. Tensors are read, and the `load_` functions called, when a loss needs them.

    Args:
        recipe: The recipe with the person's overrides.
        pairs, faces, retention: The decisions of `magicid.method.rounds.training_data`.
        load_heads: Returns the result of `magicid.people.images.heads.read_heads`.

    Raises:
        StorageError: The embeddings for `hpo.prompt_contrast` cannot be read.
    """
    motion_weight = guidance_weight(retention, recipe.hpo)
    neutral_text = None
    if faces and motion_weight:
        neutral_text = read_neutral_text(run, recipe, run.stored_base_sha256() or backbone.base_sha256)
    return RoundData(
        pairs=PairStore(pairs, run.location),
        clips=OwnClips(faces, run.location),
        frame_step=backbone.model.frame_step,
        load_face=lambda: (load_likeness(), person_of(load_person().references)),
        motion_weight=motion_weight,
        sparing_exponent=sparing_exponent(retention, recipe.hpo),
        neutral_text=neutral_text,
        load_head_colours=lambda: HeadColours.of(load_heads(load_person())),
    )
