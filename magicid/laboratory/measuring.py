"""Computes rewards and metrics in CPU worker processes, so that the GPU can keep generating in the meantime."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation.metrics import Metrics, Sample
from magicid.models.locations import resolve
from magicid.recipe import Recipe
from magicid.rewards.identity import IdentityReward
from magicid.rewards.semantics import SemanticsReward

Frames = NDArray[np.uint8]
_BATCH = 16  # The number of clips per worker task.

_recipe: Recipe | None = None
_identity: IdentityReward | None = None
_semantics: SemanticsReward | None = None
_metrics: Metrics | None = None


@dataclass(frozen=True)
class Rewarded:
    """The reward inputs that a worker computes for one clip. The motion reward is computed in the main process.

    Attributes:
        embeddings: One face embedding per frame, with NaN rows for frames without a face.
        landmarks: Face landmarks (F, 5, 2), with NaN rows for frames without a face.
        semantics: A vision-language model's rating of how well the clip matches its prompt.
        still_semantics: The same rating for a still clip that repeats the first frame, or None if that rating was not
            requested.
    """

    embeddings: NDArray[np.float32]
    landmarks: NDArray[np.float32]
    semantics: float
    still_semantics: float | None


class Measuring:
    """A pool of worker processes that each hold the reward and metric networks. Create it with `measuring`."""

    def __init__(self, pool: ProcessPoolExecutor) -> None:
        self._pool = pool

    def references(self, photos: Sequence[Frames]) -> list[tuple[NDArray[np.float32], NDArray[np.float32]]]:
        """Embed the faces in each person's photos, and return two arrays of unit-length embeddings per person.

        The first array comes from the face recogniser used for the reward, and the second from the one used for
        evaluation. Each has one row per photo with a detected face.
        """
        return list(self._pool.map(_embed_photos, photos))

    def rewards(
        self, frames: Frames, prompts: Sequence[str], stills: Sequence[bool], fps: float
    ) -> list[Future[list[Rewarded]]]:
        """Submit clips (N, F, H, W, 3) for reward scoring, and return one future per batch of clips, in order.

        Args:
            stills: For each clip, whether to also rate its first frame repeated as a still clip.
        """
        return [
            self._pool.submit(_score_rewards, frames[batch], prompts[batch], stills[batch], fps)
            for batch in _batch_slices(len(frames))
        ]

    def metrics(self, samples: Sequence[Sample]) -> list[Future[list[dict[str, Any]]]]:
        """Submit clips for evaluation in batches. Each returned future yields the metrics of one batch's clips."""
        return [self._pool.submit(_compute_metrics, samples[batch]) for batch in _batch_slices(len(samples))]


@contextmanager
def measuring(recipe: Recipe, workers: int | None = None) -> Iterator[Measuring]:
    """Start worker processes that compute rewards and metrics, and yield their pool.

    By default, the number of `workers` is `max(1, CPU cores - 1)`.
    """
    count = workers or max(1, (os.cpu_count() or 1) - 1)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(count, context, _load_networks, (recipe,)) as pool:
        yield Measuring(pool)


def _batch_slices(count: int) -> list[slice]:
    return [slice(start, start + _BATCH) for start in range(0, count, _BATCH)]


def _load_networks(recipe: Recipe) -> None:
    global _recipe, _identity, _semantics, _metrics
    import torch

    torch.set_num_threads(1)
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    _recipe = recipe
    _identity = IdentityReward.from_pretrained(
        resolve(recipe.rewards.identity),
        detection_size=recipe.rewards.detection_size,
        detection_threshold=recipe.identities.detection_threshold,
    )
    _semantics = SemanticsReward.from_pretrained(
        resolve(recipe.rewards.semantics),
        frames=recipe.rewards.semantics_frames,
        question=recipe.rewards.semantics_question,
    )
    _metrics = Metrics.from_recipe(recipe)


def _embed_photos(photos: Frames) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    assert _identity is not None
    assert _metrics is not None
    assert _metrics.faces is not None
    embeddings = [faces.embed(photos) for faces in (_identity, _metrics.faces)]
    detected = [rows[~np.isnan(rows).any(1)] for rows in embeddings]
    return detected[0], detected[1]


def _score_rewards(frames: Frames, prompts: Sequence[str], stills: Sequence[bool], fps: float) -> list[Rewarded]:
    assert _identity is not None
    assert _semantics is not None
    rewarded = []
    for clip, prompt, still in zip(frames, prompts, stills):
        still_score = _semantics.score(np.repeat(clip[:1], len(clip), axis=0), prompt, fps) if still else None
        rewarded.append(Rewarded(*_identity.largest(clip), _semantics.score(clip, prompt, fps), still_score))
    return rewarded


def _compute_metrics(samples: Sequence[Sample]) -> list[dict[str, Any]]:
    assert _metrics is not None
    return _metrics.measure_many(samples)
