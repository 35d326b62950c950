"""Loads preference pairs as tensors, and decides which pairs and noise each training step uses.

The pairs and the noise of a step are pure functions of the seed and the step number, so they are the same after a
restart and for any number of workers. A pair has named `winner` and `loser` fields, so no code relies on positions in a
batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache, partial

import torch
from torch import Tensor

from magicid.errors import TrainingError
from magicid.method.selection import STATIC_PAIR
from magicid.models.backbones.base import TextEmbeddings, generator, shifted_sigma
from magicid.schema import Pair
from magicid.storage import join, read_arrays, sha256_json
from magicid.video_models.base import VideoModel


@dataclass(frozen=True)
class PairTensors:
    """A loaded pair. `winner` and `loser` are float32 latents (C, F, H, W), and `text` has batch dimension 1.

    If the winner was made from a photo, it has that photo's aspect ratio, so winner and loser may differ in H and W.
    """

    pair_id: str
    kind: str
    winner: Tensor
    loser: Tensor
    text: TextEmbeddings


@dataclass(frozen=True)
class Draw:
    """A random noise level `sigma` (a scalar in 0..1) and a noise tensor (C, F, H, W), both float32."""

    sigma: Tensor
    noise: Tensor


@dataclass(frozen=True)
class Visit:
    """One use of a pair or clip in a training batch.

    `pair_id` is the id of the pair or clip, and `number` is how many times training has used it before.
    """

    pair_id: str
    number: int


def read_latents(run: str, uri: str) -> Tensor:
    """Read a clip's latents as float32 (C, F, H, W). Raises StorageError if the file cannot be read."""
    return torch.from_numpy(read_arrays(join(run, uri))["latents"]).float()


def first_frames(latents: Tensor, frames: int, frame_step: int = VideoModel.frame_step) -> Tensor:
    """Shorten a clip's latents (C, F, H, W) to those of its first `frames` video frames. 0 keeps all frames.

    The VAEs are causal, so the result equals the latents of the shorter clip. `frame_step` is the video model's.
    """
    return latents[:, : (frames - 1) // frame_step + 1] if frames else latents


def read_text(run: str, uri: str) -> TextEmbeddings:
    """Read one prompt's text embeddings, with batch dimension 1. Raises StorageError if the file cannot be read."""
    return {name: torch.from_numpy(array) for name, array in read_arrays(join(run, uri)).items()}


class PairStore:
    """Loads one identity's pairs lazily from a run directory, and caches the `keep` most recently used."""

    def __init__(self, pairs: Sequence[Pair], run: str, keep: int = 64) -> None:
        self._by_id = {pair.pair_id: pair for pair in pairs}
        self._cached_load = lru_cache(maxsize=keep)(partial(_load, run, self._by_id))

    @property
    def kinds(self) -> dict[str, str]:
        """Maps each pair id to the pair's kind, such as "P_id" (static) or "P_dy" (dynamic), in selection order."""
        return {pair_id: pair.kind for pair_id, pair in self._by_id.items()}

    @property
    def sha256(self) -> str:
        """A hash of the pairs' ids and kinds, which must match when training resumes."""
        return sha256_json(self.kinds)

    def __getitem__(self, pair_id: str) -> PairTensors:
        """Return the pair with this id.

        Raises:
            StorageError: a file of the pair cannot be read.
            TrainingError: the winner's and loser's latents differ in their number of channels or frames.
        """
        return self._cached_load(pair_id)


def _load(run: str, pairs: Mapping[str, Pair], pair_id: str) -> PairTensors:
    pair = pairs[pair_id]
    loaded = PairTensors(
        pair_id,
        pair.kind,
        read_latents(run, pair.winner_latents_uri),
        read_latents(run, pair.loser_latents_uri),
        read_text(run, pair.text_uri),
    )
    if loaded.winner.shape[:2] != loaded.loser.shape[:2]:
        raise TrainingError(
            f"pair {pair_id}: winner latents {tuple(loaded.winner.shape)} and loser latents "
            f"{tuple(loaded.loser.shape)} differ in channels or frames",
            "generate the repository again with one base model and one number of frames",
        )
    return loaded


@dataclass(frozen=True)
class PairOrder:
    """Decides which pairs each step trains on.

    Static pairs (a photo against a generated clip) and dynamic pairs (all others) are shuffled separately, using
    `seed`. No pair is repeated until all pairs of its kind have been used. The fraction of training samples that are
    static pairs is

        min(number of static pairs / number of pairs, static_share).

    This fraction is maintained across steps rather than within each batch, so it also holds for batch size 1. If there
    is only one kind of pair, that kind fills every batch. `kinds` maps each pair id to its kind.
    """

    kinds: dict[str, str]
    batch_size: int
    static_share: float
    seed: int

    def __post_init__(self) -> None:
        if not self.kinds:
            raise TrainingError("there are no pairs to train on", "check why pair selection dropped the clips")

    def batch(self, step: int) -> list[Visit]:
        """Return the pairs that all workers together train on at `step` (counted from 0).

        The result does not depend on the number of workers.
        """
        static = [pair_id for pair_id, kind in self.kinds.items() if kind == STATIC_PAIR]
        dynamic = [pair_id for pair_id, kind in self.kinds.items() if kind != STATIC_PAIR]
        share = Fraction(len(static), len(self.kinds))
        if static and dynamic:
            share = min(share, Fraction(str(self.static_share)))
        first = step * self.batch_size
        last = (step + 1) * self.batch_size
        # Round down, so that the share is never exceeded.
        static_first = int(share * first)
        static_last = int(share * last)
        visits = _visits(static, self.seed, "static", range(static_first, static_last))
        return visits + _visits(dynamic, self.seed, "dynamic", range(first - static_first, last - static_last))


def visits_of_step(clip_ids: Sequence[str], batch_size: int, seed: int, step: int) -> list[Visit]:
    """Return the clips that all workers together train on at `step`. Each epoch reshuffles the clips using `seed`."""
    return _visits(clip_ids, seed, "clips", range(step * batch_size, (step + 1) * batch_size))


def _visits(ids: Sequence[str], seed: int, stream: str, indices: range) -> list[Visit]:
    """Return the items at positions `indices` of an endless sequence that repeats `ids`, reshuffled in each epoch.

    The shuffling is determined by `seed` and by `stream`, a name that gives each sequence its own order.
    """
    visits = []
    for index in indices:
        epoch, position = divmod(index, len(ids))
        order = torch.randperm(len(ids), generator=generator(seed, stream, epoch))
        visits.append(Visit(ids[int(order[position])], epoch))
    return visits


def rank_slice(visits: Sequence[Visit], rank: int, world_size: int) -> list[tuple[Visit, float]]:
    """Return one worker's share of a batch, as (item, loss weight) tuples. All workers get the same number of items.

    If the batch does not divide evenly, it is padded with repeats of weight 0, because under ZeRO-3 every worker must
    run the same number of forward passes.
    """
    per_rank = -(-len(visits) // world_size)
    positions = range(rank, per_rank * world_size, world_size)
    return [(visits[i % len(visits)], 1.0 if i < len(visits) else 0.0) for i in positions]


def group_by_shape(visits: Sequence[Visit], shape: Callable[[Visit], object]) -> list[list[Visit]]:
    """Group a batch's pairs or clips by their latents' shape, so that each group can be stacked. Order is preserved."""
    groups: dict[object, list[Visit]] = {}
    for visit in visits:
        groups.setdefault(shape(visit), []).append(visit)
    return list(groups.values())


def draw(
    seed: int, key: str, number: int, shape: Sequence[int], shift: float, noise_range: tuple[float, float] = (0.0, 1.0)
) -> Draw:
    """Sample a noise level and a noise tensor for the pair or clip with the id `key`.

    The same arguments always give the same result, and each `number` gives a different sample for that id.

    The noise level does not depend on the shape, so the winner and loser of a pair always share it.

    Args:
        shape: the shape (C, F, H, W) of the latents.
        shift, noise_range: the timestep shift and the range (within 0..1) of the noise level's distribution.
    """
    random = generator(seed, "draw", key, number)
    uniform = torch.rand((), generator=random, dtype=torch.float64)
    return Draw(shifted_sigma(uniform, shift, noise_range).float(), torch.randn(tuple(shape), generator=random))


def sample_batch_noise(
    seed: int,
    keys: Iterable[tuple[str, int]],
    shape: Sequence[int],
    shift: float,
    noise_range: tuple[float, float] = (0.0, 1.0),
) -> Draw:
    """Sample noise levels (B,) and noise (B, C, F, H, W) for a batch, by calling `draw` for each (id, number) key."""
    drawn = [draw(seed, key, number, shape, shift, noise_range) for key, number in keys]
    return Draw(torch.stack([item.sigma for item in drawn]), torch.stack([item.noise for item in drawn]))


def draw_number(visit_number: int, noise_draws: int) -> int:
    """Return which noise sample to use for a pair that training has already used `visit_number` times.

    A pair cycles through `noise_draws` fixed samples. If `noise_draws` is 0, every use gets a new sample.
    """
    return visit_number % noise_draws if noise_draws else visit_number
