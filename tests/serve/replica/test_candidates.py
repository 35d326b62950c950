"""A worker generates up to `candidates` clips for one video, until a face recogniser verifies the person in one.

`bench` has a real worker, database and tiny model. `bench.take()` lets the worker run the next job, whose row then
holds the result in `made`. `FakeJudge` returns the given likeness scores in turn, and verifies those above 0.5. A score
of None means that the person has no photos.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from magicid.models.backbones.people import PeopleNotFound
from magicid.videos._generation.sampler import Sample
from serve.schema import (
    FAILED,
    LIKENESS_UNKNOWN,
    MAX_TAKES,
    NOT_VERIFIED,
    PEOPLE_NOT_FOUND,
    GenerationResult,
    Likeness,
)
from tests.serve.fake_judge import FakeJudge
from tests.serve.worker_bench import Bench, JudgeWithoutPhotos, bench, models, until

__all__ = ["bench", "models"]

# One request can ask for `MAX_TAKES` videos with consecutive seeds, so a further candidate skips all of those seeds.
SEED_STRIDE = MAX_TAKES


@pytest.mark.parametrize(
    ("scores", "fields", "delivered", "generated"),
    [
        ([0.3], {}, 0, 1),
        ([0.3, 0.6], {"candidates": 4}, 1, 2),
        ([0.2, 0.4, 0.3], {"candidates": 3}, 1, 3),
        ([None], {"candidates": 3}, 0, 1),
        ([0.3, 0.6], {"candidates": 2, "require_verified": True}, 1, 2),
    ],
)
def test_candidates_are_generated_until_one_is_verified(
    bench: Bench, scores: list[float | None], fields: dict[str, Any], delivered: int, generated: int
) -> None:
    bench.restart(judge=FakeJudge(*scores))
    job = bench.create_job(person=1, **fields)
    assert bench.take().result(30) == "completed"
    record = bench.job_row(job)
    seed = job.request.seed + SEED_STRIDE * delivered
    assert record.made is not None
    assert (record.made.seed, record.made.candidates, record.made.likeness) == (seed, generated, scores[delivered])
    assert len(bench.metrics.batches) == generated * job.request.steps
    again = bench.create_job(person=1, seed=seed)
    bench.restart()
    assert bench.take().result(30) == "completed"
    clips = [bench.clips.kept[str(bench.job_row(item).video_uri)] for item in (job, again)]
    assert np.array_equal(*clips), "the reported seed reproduces the clip"


def test_a_verified_candidate_without_a_duplicate_face_is_preferred(bench: Bench) -> None:
    duplicated = Likeness(0.9, verified=True, duplicate_face=True)
    single = Likeness(0.6, verified=True, duplicate_face=False)
    unlike = Likeness(0.3, verified=False, duplicate_face=False)
    ratings = iter([duplicated, single, unlike, duplicated, unlike])
    bench.restart(judge=JudgeWithoutPhotos(rate=lambda job, frames: (next(ratings),)))
    for delivered, candidates in ((single, 2), (duplicated, 3)):
        job = bench.create_job(person=1, steps=1, candidates=3, require_verified=True)
        assert bench.take().result(30) == "completed"
        result = bench.job_row(job).made
        assert (result.people, result.candidates) == ((delivered,), candidates)


@pytest.mark.parametrize(("score", "code"), [(0.3, NOT_VERIFIED), (None, LIKENESS_UNKNOWN)])
def test_require_verified_fails_a_video_without_a_verified_candidate(
    bench: Bench, score: float | None, code: str
) -> None:
    bench.restart(judge=FakeJudge(score, score))
    job = bench.create_job(person=1, candidates=2, require_verified=True)
    assert bench.take().result(30) == code
    record = bench.job_row(job)
    assert (record.status, record.error_code, bench.clips.kept) == (FAILED, code, {})
    assert record.made is not None
    assert record.made.candidates == (1 if score is None else 2)


def test_require_verified_fails_at_once_without_a_judge(bench: Bench) -> None:
    bench.create_job(person=1, require_verified=True)
    steps = len(bench.metrics.batches)
    assert bench.take().result(30) == LIKENESS_UNKNOWN
    assert len(bench.metrics.batches) == steps, "a video that cannot be verified is not generated"


def test_a_candidate_without_its_people_is_followed_by_another(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    step = bench.sampler.step
    failing = [True, False, True, True]

    def without_people() -> list[Sample]:
        return [
            replace(sample, latents=None, error=PeopleNotFound("one", "two")) if failing.pop(0) else sample
            for sample in step()
        ]

    monkeypatch.setattr(bench.sampler, "step", without_people)
    bench.restart(judge=FakeJudge(0.3))
    job = bench.create_job(person=1, candidates=3)
    assert bench.take().result(30) == "completed"
    result = bench.job_row(job).made
    assert result is not None
    assert (result.seed, result.candidates) == (job.request.seed + SEED_STRIDE, 3)
    empty_clip = bench.create_job(person=1)
    assert bench.take().result(30) == PEOPLE_NOT_FOUND
    assert bench.job_row(empty_clip).made == GenerationResult(seed=empty_clip.request.seed, candidates=1, people=()), (
        "its candidates count too"
    )


@pytest.mark.process_timing
def test_a_requeued_video_restarts_with_its_first_candidate(bench: Bench) -> None:
    bench.restart(judge=(judge := FakeJudge(0.3, 0.6)))
    bench.sampler.unpaused.clear()
    job = bench.create_job(person=1, candidates=2)
    bench.take()
    for _ in range(job.request.steps + 1):
        bench.sampler.step_permits.release()
    until(lambda: bench.job_row(job).progress > 50)
    bench.reassign(job)
    bench.jobs.leases.release(job.id, bench.job_row(job).fence)
    bench.sampler.unpaused.set()
    judge.left = [0.6]
    assert bench.take().result(30) == "completed"
    result = bench.job_row(job).made
    assert result is not None
    assert (result.seed, result.candidates) == (job.request.seed, 1)
