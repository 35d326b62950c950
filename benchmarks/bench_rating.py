"""Measures how long a replica rates one 480p video with YuNet and SFace, the GPU recipes' face models.

    python -m benchmarks.bench_rating

The video shows one face. The time outside onnxruntime counts as serial, because that code may hold Python's global
lock. `magicid/operations/planning/video_time.py` uses the first row. Wall times are meaningful only on an idle machine.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
from onnxruntime import InferenceSession

from magicid import recipe
from magicid.clips.mp4 import inflate_photo
from magicid.rewards.identity import references_of
from magicid.rewards.verification import RATED_FRAMES, evaluation_recogniser, rate_each
from tests.real_faces import identity_folder, photo

REPEATS = 5


def measure(work: Callable[[], object]) -> tuple[float, float, float]:
    """Return a call's CPU seconds inside and outside onnxruntime, and its wall seconds."""
    run = InferenceSession.run
    inside = []

    def timed_run(*arguments: Any) -> Any:
        began = time.thread_time()
        outputs = run(*arguments)
        inside.append(time.thread_time() - began)
        return outputs

    with mock.patch.object(InferenceSession, "run", timed_run):
        cpu = time.process_time()
        wall = time.perf_counter()
        work()
        return sum(inside), time.process_time() - cpu - sum(inside), time.perf_counter() - wall


def main() -> None:
    """Print the medians for each number of cores that this machine has, and for the photos that a replica caches."""
    cv2.setNumThreads(1)
    with tempfile.TemporaryDirectory() as folder:
        settings = recipe.load("wan-480p", {"evaluation.identity": str(identity_folder(Path(folder, "sface")))})
        models = {n: evaluation_recogniser(settings, n) for n in (1, 2, 4, 8) if n <= (os.cpu_count() or 1)}
        size = settings.sampling.height, settings.sampling.width
        embed = partial(references_of, list(inflate_photo(photo("a2"), 10, *size)), models[1])
        video = inflate_photo(photo("a1"), RATED_FRAMES, *size), [embed()], settings.rewards.definition, None
        rows: dict[str, Callable[[], object]] = {
            f"{RATED_FRAMES} frames | {cores}": partial(rate_each, faces, *video) for cores, faces in models.items()
        }
        rows["10 photos | 1"] = embed
        medians = np.median([[measure(work) for work in rows.values()] for _ in range(REPEATS)], axis=0)
    print("| Work | Cores | Face models, CPU s | Other code, CPU s | Wall, s |")
    print("|---|---:|---:|---:|---:|")
    for name, (inside, outside, wall) in zip(rows, medians):
        print(f"| {name} | {inside:.2f} | {outside:.2f} | {wall:.2f} |")


if __name__ == "__main__":
    main()
