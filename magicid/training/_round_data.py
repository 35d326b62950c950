"""Gathers the inputs for one round of a person's preference optimization (HPO) from a run directory."""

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
        pairs: The preference pairs, each with a winning and a losing clip.
        faces: The adapter's own clips that show the person's face, for the losses on single clips.
        retention: The share of the base model's rewards that the adapter has kept. It decides how strongly the training
            restores motion. `magicid.method.rounds.training_data` supplies it, with `pairs` and `faces`.
        load_likeness: Returns the differentiable scorer of face similarity.
        load_heads: Returns each photo with its head mask and face landmarks (`magicid.people.images.heads`).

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
