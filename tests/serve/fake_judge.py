"""A stand-in for the face recogniser of a replica, and jobs for it."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from magicid import recipe
from serve.schema import (
    Job,
    Likeness,
    ScaledTarget,
    Target,
)
from tests.serve.endpoint import BASE
from tests.serve.job_records import REQUEST
from tests.serve.worker_bench import JudgeWithoutPhotos

RECIPE = recipe.load("face-world")


def job_of(*names: str, side_by_side: bool = False) -> Job:
    first, *more = (Target(f"{BASE}:{name}@v", identity_id=name, version="v") for name in names)
    request = replace(REQUEST, people=len(names) if side_by_side else 0)
    return Job(
        "video",
        "t",
        "r",
        first,
        request,
        "in_progress",
        0,
        1,
        1,
        0.0,
        further=tuple(ScaledTarget(t, 1.0) for t in more),
    )


class FakeJudge(JudgeWithoutPhotos):
    """A fake `Judge` that returns the given likeness scores in turn. None means that the person has no photos."""

    def __init__(self, *likenesses: float | None) -> None:
        self.left = list(likenesses)

    def rate(self, job: Job, frames: np.ndarray) -> tuple[Likeness | None, ...]:
        score = self.left.pop(0)
        return (None if score is None else Likeness(score, score > 0.5),)
