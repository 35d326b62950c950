"""A request that a limit rejects, or that repeats an accepted one, is not sent to the content moderation's classifier.

`Bench` is the HTTP API without a worker, so accepted videos stay queued. `bench.a` is the client of the tenant team-a,
and `bench.create` adds the identity "42" with three photos.
"""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from tests.serve.calls import error_of
from tests.serve.enrolment_bench import CONSENT, Bench, ok


@pytest.fixture
def classify():
    with mock.patch("serve.api.moderation._run", return_value=None) as run:
        yield run


def moderated(bench):
    context = bench.endpoint.app.state.context
    context.parts = replace(context.parts, moderation=mock.Mock())
    return bench


def request_video(bench, key):
    return bench.a.post("/v1/videos", json={"prompt": "a person nods"}, headers={"Idempotency-Key": key})


@pytest.mark.parametrize(
    ("code", "max_queued", "limits"),
    [
        ("queue_full", 1, {"max_open": 9}),
        ("quota_exceeded", 9, {"max_open": 1}),
        ("budget_spent", 9, {"gpu_seconds_per_month": 1}),
    ],
)
def test_only_the_accepted_video_is_classified(tmp_path, classify, code, max_queued, limits):
    bench = moderated(Bench(tmp_path, max_queued=max_queued))
    bench.endpoint.tenants.change("team-a", **limits)
    assert ok(request_video(bench, "first"))["id"] == ok(request_video(bench, "first"))["id"]
    assert error_of(request_video(bench, "second"), 429)["code"] == code
    assert classify.call_count == 1


def test_a_retry_succeeds_if_its_first_attempt_has_just_filled_the_queue(tmp_path, classify):
    bench = moderated(Bench(tmp_path, max_queued=1))
    first = ok(request_video(bench, "k"))
    jobs = bench.endpoint.jobs
    with mock.patch.object(jobs, "duplicate", wraps=jobs.duplicate, side_effect=[None, mock.DEFAULT]):
        assert ok(request_video(bench, "k"))["id"] == first["id"]


def test_an_identity_or_photo_beyond_its_limit_is_not_classified(tmp_path, classify):
    bench = Bench(tmp_path, max_identities=1)
    bench.endpoint.photos._max_photos = 3
    bench.create(bench.a, class_word="woman")
    moderated(bench)
    repeated, second = (
        bench.a.post("/v1/identities", json={"id": name, "class_word": "woman", **CONSENT}) for name in ("42", "43")
    )
    assert (ok(repeated)["id"], error_of(second, 429)["code"]) == ("42", "quota_exceeded")
    assert "at most 3 photos" in bench.a.put("/v1/identities/42/photos/4.jpg?caption=a", content="photo").text
    assert classify.call_count == 0
