"""The input type and interface that all metrics share, and helpers for processing several clips."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from magicid.evaluation.head_colours import PhotoColours

Columns = dict[str, Any]


@dataclass(frozen=True)
class Sample:
    """One clip to measure, with the prompt and references that it is compared with.

    Args:
        frames: uint8 RGB frames (F, H, W, 3).
        fps: The frame rate of the video file.
        prompt: The prompt that the clip was generated from.
        references: Unit-norm face embeddings (N, D) of the person's N photos, from the evaluation's face recogniser. If
            None, `face_sim` is skipped.
        photos: The person's reference photos, each uint8 RGB (H, W, 3). If empty, `clip_i` is skipped.
        further: The face embeddings of each additional person in the clip, in the same form as `references`.
        look: The renderer's parameters of a face-world person. If None, `traits` compares the clip with the photos.
        photo_colours: The result of `Metrics.photo_colours`. If None, `colours` is skipped.
        true_look: The renderer's parameters for the further column `true_traits`, which is skipped if they are None.
    """

    frames: NDArray[np.uint8]
    fps: float
    prompt: str = ""
    references: NDArray[np.floating[Any]] | None = None
    photos: Sequence[NDArray[np.uint8]] = field(default=())
    further: Sequence[NDArray[np.floating[Any]]] = field(default=())
    look: NDArray[np.floating[Any]] | None = None
    photo_colours: PhotoColours | None = None
    true_look: NDArray[np.floating[Any]] | None = None


class Metric(Protocol):
    """A network or formula that computes one or more result columns for each clip."""

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns that this metric computes. Their values are null if a clip cannot be measured."""

    def measure(self, samples: Sequence[Sample]) -> list[Columns]:
        """Return a dict of metric values for each clip. If a value is null, the dict's `error` entry explains why.

        An implementation may also raise an exception for the whole batch.
        """


def map_samples[T](function: Callable[[Sample], T], samples: Sequence[Sample], threads: int) -> list[T]:
    """Apply `function` to each sample in up to `threads` threads, and return the results in the samples' order.

    More than one thread is faster only if `function` releases the GIL.
    """
    if threads <= 1 or len(samples) <= 1:
        return [function(sample) for sample in samples]
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, samples))


def run_in_batches[T](network: Callable[[NDArray[np.uint8]], Iterable[T]], samples: Sequence[Sample]) -> list[T]:
    """Run `network` on the samples' frames, and return one output per sample in the original order.

    Clips of the same shape are stacked into one batch (clips, frames, H, W, 3).
    """
    groups: dict[tuple[int, ...], list[int]] = {}
    for position, sample in enumerate(samples):
        groups.setdefault(sample.frames.shape, []).append(position)
    outputs: dict[int, T] = {}
    for positions in groups.values():
        outputs.update(zip(positions, network(np.stack([samples[position].frames for position in positions]))))
    return [outputs[position] for position in range(len(samples))]
