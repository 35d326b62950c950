"""In-memory datasets of rendered clips for training and evaluation. Each clip shows a different person."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.world.language import ACTIONS, PLACES
from magicid.world.renderer import render_clips, sample_people


@dataclass(frozen=True)
class ClipPool:
    """A dataset of N rendered clips, each with 13 frames of 48 x 48 pixels.

    Attributes:
        frames: uint8 RGB frames (N, F, H, W, 3).
        actions: Action indices (N,).
        places: Place indices (N,).
        pose: Head poses (N, F, K) with the K columns in `motion_paths.POSE`.
        flow: float16 optical flow (N, F-1, H, W, 2) in pixels. It is empty unless flow was requested.
        flow_valid: The mask of valid flow (N, F-1, H, W). It is empty unless flow was requested.
    """

    frames: NDArray[np.uint8]
    actions: NDArray[np.int64]
    places: NDArray[np.int64]
    pose: NDArray[np.float32]
    flow: NDArray[np.float16]
    flow_valid: NDArray[np.bool_]


PARALLEL_FROM = 30  # Up to this number of chunks, starting worker processes costs more time than it saves.


@contextmanager
def renderers(several: bool = True) -> Iterator[ProcessPoolExecutor | None]:
    """Yield a process pool for rendering, with one process per CPU core, or None if ``several`` is false."""
    if not several:
        yield None
        return
    with ProcessPoolExecutor(os.cpu_count(), multiprocessing.get_context("spawn")) as pool:
        yield pool


def clip_pool(clips: int, seed: int, *, with_flow: bool = False, chunk: int = 100) -> ClipPool:
    """Render a dataset of ``clips`` clips, each of which shows a different person.

    All actions are equally frequent, and so are all places. ``seed`` determines the people and shuffles the actions and
    places. ``with_flow`` also stores the optical flow, and ``chunk`` is the number of clips per rendering task.
    """
    rng = np.random.default_rng(seed)
    people = sample_people(clips, seed)
    actions = rng.permutation(np.arange(clips) % len(ACTIONS))
    places = rng.permutation(np.arange(clips) % len(PLACES))
    seeds = rng.integers(0, 2**31, clips)
    frames = []
    pose = []
    flow = []
    valid = []
    chunks = [slice(start, start + chunk) for start in range(0, clips, chunk)]
    with renderers(len(chunks) > PARALLEL_FROM) as executor:
        columns = ([values[rows] for rows in chunks] for values in (people, actions, places, seeds))
        for rendered in (executor.map if executor else map)(render_clips, *columns):
            frames.append(rendered.frames)
            pose.append(rendered.pose)
            if with_flow:
                flow.append(rendered.flow.astype(np.float16))
                valid.append(rendered.flow_valid)
    empty = np.zeros((0, 0, 0, 0, 2), dtype=np.float16), np.zeros((0, 0, 0, 0), dtype=np.bool_)
    flows, valids = (np.concatenate(flow), np.concatenate(valid)) if with_flow else empty
    return ClipPool(np.concatenate(frames), actions, places, np.concatenate(pose), flows, valids)
