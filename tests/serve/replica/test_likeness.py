"""Likeness scores: how they are measured, how they select among candidates, and how they are reported."""

from __future__ import annotations

import json
import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import sqlalchemy as sa

from magicid import storage
from magicid.laboratory.people import Person, people, render_true_clips
from magicid.models.backbones.people import PeopleNotFound
from magicid.operations.deletion.sweep import erase_person
from magicid.runs.directory import Run
from magicid.videos._generation.likeness import Judge
from magicid.videos._generation.sampler import Sample
from serve.database import Database
from serve.dispatcher import Dispatcher
from serve.records.jobs import JobStore
from serve.schema import (
    COMPLETED,
    FAILED,
    LIKENESS_UNKNOWN,
    MAX_TAKES,
    NOT_VERIFIED,
    PEOPLE_NOT_FOUND,
    GenerationResult,
    Likeness,
    ScaledTarget,
)
from serve.tables import outbox, shares
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import BASE, Endpoint, Server, publish, store_identity
from tests.serve.fake_judge import RECIPE, FakeJudge, job_of
from tests.serve.job_records import ADA, REQUEST, Clock, claim, make_job
from tests.serve.worker_bench import Bench, JudgeWithoutPhotos, bench, models, until

__all__ = ["bench", "models"]


# ---- the judge -----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def subjects() -> list[Person]:
    return people("test", 2)


def test_a_clip_is_compared_with_the_photos_of_the_run_until_the_person_is_deleted(
    tmp_path: Path, subjects: list[Person]
) -> None:
    run = str(tmp_path)
    prompt = ["a person nods in the kitchen"]
    for name, subject in zip(("ada", "bruno"), subjects):
        store_identity(run, name, subject.photos)
    judge = Judge.from_recipe(RECIPE, run)
    assert judge is not None
    ada, bruno = (render_true_clips(subject, prompt, [3])[0] for subject in subjects)

    (ada_score, style) = judge.rate(job_of("ada", "ink"), ada)
    (other,) = judge.rate(job_of("bruno"), ada)
    assert style is None, "it has no photos"
    assert ada_score is not None
    assert other is not None
    assert ada_score.likeness > 0.7 > 0.4 > other.likeness
    assert (ada_score.verified, other.verified) == (True, False)
    assert judge.rate(job_of("ada"), np.zeros_like(ada)) == (Likeness(0.0, False, False),), "the clip shows no face"

    both = np.concatenate([bruno, ada], axis=2)
    score = judge.rate(job_of("ada", "bruno", side_by_side=True), both)
    assert [item and item.verified for item in score] == [True, True], "each person is matched in any position"
    alone = judge.rate(job_of("ada", "bruno", side_by_side=True), ada)
    assert [item and item.verified for item in alone] == [True, False]
    assert judge.rate(job_of("ada", "ink", side_by_side=True), both) == (None, None)

    on_three_cores = Judge.from_recipe(RECIPE, run, cores=3)
    assert on_three_cores.rate(job_of("ada"), ada) == (ada_score,)
    assert on_three_cores.rate(job_of("ada", "bruno", side_by_side=True), both) == score

    erase_person(run, "ada")
    assert judge.rate(job_of("ada"), ada) == (None,)


def test_a_missing_recogniser_is_logged_and_is_not_an_error(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    absent = RECIPE.with_overrides({"evaluation.identity": str(tmp_path / "sface")})
    assert absent.evaluation.same_person == 0.363
    assert Judge.from_recipe(absent, str(tmp_path)) is None
    assert Judge.from_recipe(RECIPE.with_overrides({"evaluation.identity": "world:identity"}), str(tmp_path)) is None
    assert [f"{tmp_path}/sface" in line for line in caplog.messages] == [True, False]


# ---- candidates ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("verdicts", "fields", "delivered", "made"),
    [
        ([0.3], {}, 0, 1),
        ([0.3, 0.6], {"candidates": 4}, 1, 2),
        ([0.2, 0.4, 0.3], {"candidates": 3}, 1, 3),
        ([None], {"candidates": 3}, 0, 1),
        ([0.3, 0.6], {"candidates": 2, "require_verified": True}, 1, 2),
    ],
)
def test_candidates_are_generated_until_one_is_verified(
    bench: Bench, verdicts: list[float | None], fields: dict[str, Any], delivered: int, made: int
) -> None:
    bench.restart(judge=FakeJudge(*verdicts))
    job = bench.create_job(1, **fields)
    assert bench.take().result(30) == "completed"
    record = bench.job_row(job)
    seed = job.request.seed + MAX_TAKES * delivered
    assert record.made is not None
    assert (record.made.seed, record.made.candidates, record.made.likeness) == (seed, made, verdicts[delivered])
    assert len(bench.metrics.batches) == made * job.request.steps
    again = bench.create_job(1, seed=seed)
    bench.restart()
    assert bench.take().result(30) == "completed"
    clips = [bench.clips.kept[str(bench.job_row(item).video_uri)] for item in (job, again)]
    assert np.array_equal(*clips), "the reported seed reproduces the clip"


def test_a_verified_candidate_without_a_copy_is_preferred(bench: Bench) -> None:
    copied = Likeness(0.9, True, True)
    single = Likeness(0.6, True, False)
    unlike = Likeness(0.3, False, False)
    ratings = iter([copied, single, unlike, copied, unlike])
    bench.restart(judge=JudgeWithoutPhotos(rate=lambda job, frames: (next(ratings),)))
    for delivered, candidates in ((single, 2), (copied, 3)):
        job = bench.create_job(1, steps=1, candidates=3, require_verified=True)
        assert bench.take().result(30) == "completed"
        made = bench.job_row(job).made
        assert (made.people, made.candidates) == ((delivered,), candidates)


@pytest.mark.parametrize(("verdict", "code"), [(0.3, NOT_VERIFIED), (None, LIKENESS_UNKNOWN)])
def test_require_verified_fails_a_video_without_a_verified_candidate(
    bench: Bench, verdict: float | None, code: str
) -> None:
    bench.restart(judge=FakeJudge(verdict, verdict))
    job = bench.create_job(1, candidates=2, require_verified=True)
    assert bench.take().result(30) == code
    record = bench.job_row(job)
    assert (record.status, record.error_code, bench.clips.kept) == (FAILED, code, {})
    assert record.made is not None
    assert record.made.candidates == (1 if verdict is None else 2)

    bench.restart()
    bench.create_job(1, require_verified=True)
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
    job = bench.create_job(1, candidates=3)
    assert bench.take().result(30) == "completed"
    made = bench.job_row(job).made
    assert made is not None
    assert (made.seed, made.candidates) == (job.request.seed + MAX_TAKES, 3)
    empty_clip = bench.create_job(1)
    assert bench.take().result(30) == PEOPLE_NOT_FOUND
    assert bench.job_row(empty_clip).made == GenerationResult(empty_clip.request.seed, 1, ()), (
        "its candidates count too"
    )


@pytest.mark.process_timing
def test_a_requeued_video_restarts_with_its_first_candidate(bench: Bench) -> None:
    bench.restart(judge=(judge := FakeJudge(0.3, 0.6)))
    bench.sampler.unpaused.clear()
    job = bench.create_job(1, candidates=2)
    bench.take()
    for _ in range(job.request.steps + 1):
        bench.sampler.step_permits.release()
    until(lambda: bench.job_row(job).progress > 50)
    bench.reassign(job)
    bench.jobs.leases.release(job.id, bench.job_row(job).fence)
    bench.sampler.unpaused.set()
    judge.left = [0.6]
    assert bench.take().result(30) == "completed"
    made = bench.job_row(job).made
    assert made is not None
    assert (made.seed, made.candidates) == (job.request.seed, 1)


# ---- the database --------------------------------------------------------------------------------------------------


def test_extra_candidates_are_charged_to_the_tenants_share(store: JobStore, database: Database) -> None:
    def tag() -> float:
        with database.reading() as connection:
            return float(connection.execute(sa.select(shares.c.finish_tag)).scalar_one())

    make_job(store)
    job = claim(store)
    before = tag()
    made = GenerationResult(7, 3, (Likeness(0.6, True),))
    assert store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", made=made)
    assert tag() - before == 2 * job.request.steps
    assert store.get(job.id, None).made == made


def test_candidates_do_not_give_a_tenant_more_than_its_share(store: JobStore, clock: Clock) -> None:
    def serve(clips: int) -> dict[str, int]:
        clips_by_tenant = {"a": 0, "b": 0}
        while sum(clips_by_tenant.values()) < clips:
            job = claim(store)
            clips_by_tenant[job.tenant] += job.request.candidates
            made = GenerationResult(7, job.request.candidates, (Likeness(0.1, False),))
            store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", made=made)
        return clips_by_tenant

    for tenant, candidates in (("a", 4), ("a", 4), ("a", 4), ("b", 1), ("b", 1), ("b", 1), ("b", 1)):
        clock.now += 1
        make_job(store, tenant, candidates=candidates)
    assert serve(12) == {"a": 8, "b": 4}
    serve(4)
    for tenant in ("b",) * 8 + ("a",):
        clock.now += 1
        last = make_job(store, tenant)
    assert store.queue_position(last) == 5, "only the last video's clips count, not earlier uncontested work"


@pytest.mark.parametrize(("side_by_side", "counted"), [(2, ["ada", "bruno"]), (0, [])])
def test_a_blend_of_people_does_not_count_for_any_of_them(
    store: JobStore, side_by_side: int, counted: list[str]
) -> None:
    bruno = ScaledTarget(replace(ADA, identity_id="bruno"), 1.0)
    call: dict[str, Any] = {"request_id": "r", "dedupe_key": "k", "dedupe_s": 0.0}
    store.create("t", ADA, replace(REQUEST, people=side_by_side), further=[bruno], **call)
    job = claim(store)
    made = GenerationResult(7, 1, (Likeness(0.3, False), Likeness(0.2, False)))
    store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", made=made)
    assert [item.identity_id for item in store.verified(None)] == counted


def test_people_who_are_rarely_verified_are_logged_once(
    endpoint: Endpoint, store: JobStore, caplog: pytest.LogCaptureFixture
) -> None:
    dispatcher = Dispatcher(endpoint.settings, store, lambda: None, lambda: None)
    for name, good in (("ada", 1), ("bruno", 5)):
        for number in range(10):
            make_job(store, target=replace(ADA, identity_id=name))
            job = claim(store)
            made = GenerationResult(7, 1, (Likeness(0.4, number < good),))
            store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", made=made)
    with caplog.at_level(logging.WARNING):
        dispatcher.warn_of_low_likeness()
        dispatcher.warn_of_low_likeness()
    (line,) = caplog.messages
    assert line.startswith("ada@v1: only 1 of 10 videos")


# ---- the API -------------------------------------------------------------------------------------------------------


@pytest.fixture
def trained(endpoint: Endpoint) -> Endpoint:
    store_identity(endpoint.run, "ada")
    return endpoint


def test_the_api_reports_likeness_per_video_and_per_model(
    trained: Endpoint, server: Server, client: httpx.Client
) -> None:
    made = post(client, model=f"{BASE}:ada", candidates=3, seed=7)
    assert (made["candidates"], made["candidates_made"], made["likeness"], made["verified"]) == (3, None, None, None)
    job = trained.claim()
    assert job.request.candidates == 3
    trained.finish(job, GenerationResult(57, 2, (Likeness(0.61, True, True),)))
    video = client.get(f"/v1/videos/{job.id}").json()
    name = f"ada@{trained.ada.version}"
    assert video["likenesses"] == [{"name": name, "likeness": 0.61, "verified": True, "duplicate_face": True}]
    assert video["duplicate_face"] is True
    reported = ("seed", "candidates", "candidates_made", "likeness", "verified")
    assert [video[field] for field in reported] == [57, 3, 2, 0.61, True]

    with as_tenant(server, trained, "root") as admin, as_tenant(server, trained, "team-b") as guest:
        trained.tenants.grant("team-b", "ada")
        post(guest, model=f"{BASE}:ada")
        trained.finish(trained.claim(), GenerationResult(7, 1, (Likeness(0.2, False),)))
        for key, counts in ((client, (1, 1)), (guest, (1, 0)), (admin, (2, 1))):
            model = key.get(f"/v1/models/{BASE}:ada").json()
            assert (model["videos"], model["verified"]) == counts
        assert client.delete("/v1/identities/ada").json()["videos"] == 2
        assert trained.jobs.verified(None) == []


def test_the_webhook_reports_the_lowest_likeness(store: JobStore, database: Database) -> None:
    make_job(store, webhook_url="https://example.com")
    job = claim(store)
    made = GenerationResult(7, 1, (Likeness(0.61, True, True), None, Likeness(0.5, False, False)))
    store.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", made=made)
    with database.reading() as connection:
        body = json.loads(connection.execute(sa.select(outbox.c.body)).scalar_one())
    assert body["data"] == {"id": job.id, "likeness": 0.5, "verified": False, "duplicate_face": True}


def test_require_verified_needs_one_person_with_photos(trained: Endpoint, client: httpx.Client) -> None:
    strict = {"prompt": "a person nods", "require_verified": True}
    assert post(client, model=f"{BASE}:ada", **strict)["require_verified"] is True
    form = {name: (None, str(value).lower()) for name, value in {"model": f"{BASE}:ada", **strict}.items()}
    assert client.post("/v1/videos", files=form).json()["require_verified"] is True
    for fields, param in (({}, "require_verified"), ({"candidates": 9}, "candidates")):
        assert error_of(client.post("/v1/videos", json=strict | fields), 400)["param"] == param
    publish(trained.run, "eve", "team-a")
    store_identity(trained.run, "eve")
    blend = {"lora": [{"name": "ada"}, {"name": "eve"}]}
    assert "a blend" in error_of(client.post("/v1/videos", json=strict | blend), 400)["message"]
    storage.remove(Run(trained.run).path("identities", "ada"))
    reported = error_of(client.post("/v1/videos", json={"model": f"{BASE}:ada", **strict}), 400)
    assert "trained here" in reported["message"]
    assert trained.jobs.list(None)[0][0].status != COMPLETED
