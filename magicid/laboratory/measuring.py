"""Computes rewards and metrics in CPU worker processes, so that the GPU can keep generating in the meantime."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.errors import RewardError
from magicid.evaluation.metrics import Metrics, Sample
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.rewards.base import Reward
from magicid.rewards.built_in import FaceSimilarity, OpticalFlow
from magicid.rewards.identity import references_of
from magicid.schema import ScoredClip

Frames = NDArray[np.uint8]
Video = tuple[Frames, int]  # A clip's frames (F, H, W, 3) and its frame rate.
Kinds = Mapping[str, Sequence[str]]  # The result of `registry.clip_kinds_by_reward`.
_BATCH = 16  # The number of clips per worker task.

_rewards: dict[str, Reward] = {}
_metrics: Metrics | None = None


class Measuring:
    """A pool of worker processes that each hold the reward and metric networks. Create it with `measuring`."""

    def __init__(self, pool: Executor) -> None:
        self._pool = pool

    def references(self, photos: Sequence[Frames]) -> list[tuple[NDArray[np.float32], NDArray[np.float32]]]:
        """Embed the faces in each person's photos, and return two arrays of unit-length embeddings per person.

        The first array comes from the face recogniser used for the reward, and the second from the one used for
        evaluation. Each has one row per photo with a detected face. Raises RewardError if a person has no such photo.
        """
        return list(self._pool.map(_embed_photos, photos))

    def landmarks(self, photos: Frames) -> NDArray[np.float32]:
        """Return the landmarks (P, 5, 2) of each photo's largest face in pixels, with NaN where there is none."""
        return self._pool.submit(_find_landmarks, photos).result()

    def rewards(
        self, clips: Sequence[ScoredClip], videos: Sequence[Video], kinds: Kinds, rates_still_copies: bool = True
    ) -> Iterator[ScoredClip]:
        """Submit clips for scoring, and yield them in order with all rewards but motion.

        The caller computes the motion reward, whose network may need the GPU. If `rates_still_copies` is true, the
        still copies are scored too.
        """
        futures = [
            self._pool.submit(_score_rewards, clips[batch], videos[batch], kinds, rates_still_copies)
            for batch in _batch_slices(len(clips))
        ]
        return (clip for future in futures for clip in future.result())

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
    with ProcessPoolExecutor(count, context, _start_worker, (recipe,)) as pool:
        yield Measuring(pool)


@contextmanager
def measuring_in_process(recipe: Recipe) -> Iterator[Measuring]:
    """Yield a pool that measures in this process, which saves a short experiment the workers' start-up."""
    _load_networks(recipe)
    with ThreadPoolExecutor(1) as pool:
        yield Measuring(pool)


def _batch_slices(count: int) -> list[slice]:
    return [slice(start, start + _BATCH) for start in range(0, count, _BATCH)]


def _start_worker(recipe: Recipe) -> None:
    import torch

    torch.set_num_threads(1)
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    _load_networks(recipe)


def _load_networks(recipe: Recipe) -> None:
    global _rewards, _metrics
    _rewards = {name: reward(recipe) for name, reward in registry.declared(recipe).items() if reward is not OpticalFlow}
    _metrics = Metrics.from_recipe(recipe)


def _embed_photos(photos: Frames) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    identity = _rewards[FaceSimilarity.name]
    assert isinstance(identity, FaceSimilarity)
    assert _metrics is not None
    assert _metrics.faces is not None
    for_reward, for_metric = (references_of(list(photos), faces) for faces in (identity.network, _metrics.faces))
    if for_reward is None or for_metric is None:
        raise RewardError("no face was found in a person's photos", "use a recipe with the face world's recognisers")
    return for_reward, for_metric


def _find_landmarks(photos: Frames) -> NDArray[np.float32]:
    identity = _rewards[FaceSimilarity.name]
    assert isinstance(identity, FaceSimilarity)
    return identity.network.largest(photos)[1]


def _score_rewards(
    clips: Sequence[ScoredClip], videos: Sequence[Video], kinds: Kinds, rates_still_copies: bool
) -> list[ScoredClip]:
    scored = []
    for clip, (frames, fps) in zip(clips, videos):
        rated = clip
        for name, reward in _rewards.items():
            if clip.kind in kinds.get(name, ()):
                try:
                    rated = reward.apply(rated, frames, fps, rates_still_copies)
                except RewardError as error:
                    rated = rated.with_reward_error(name, str(error))
        scored.append(rated)
    return scored


def _compute_metrics(samples: Sequence[Sample]) -> list[dict[str, Any]]:
    assert _metrics is not None
    # Like a job, measure one clip at a time, because a batch is rounded differently.
    return [_metrics.measure_many([sample])[0] for sample in samples]
