"""Answers that are not a success: one form, and nothing of the inside."""

from __future__ import annotations

import logging
import sqlite3

import httpx
import psycopg
import pytest
from sqlalchemy import exc

from magicid import storage
from serve.api.errors import from_exception
from tests.serve.calls import error_of, finished_job
from tests.serve.endpoint import Endpoint


def test_every_error_has_the_one_form(client: httpx.Client) -> None:
    assert error_of(client.get("/nothing/here"), 404)["code"] == "not_found"
    assert error_of(client.get("/v1/videos/a/b/c"), 404)["code"] == "not_found"
    wrong = client.put("/v1/videos")
    assert error_of(wrong, 405)["code"] == "method_not_allowed"
    assert "POST" in wrong.headers["allow"]


def test_a_failure_inside_tells_nothing_and_logs_no_prompt(
    endpoint: Endpoint, client: httpx.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    prompt = "a very particular prompt"

    def broken(*_: object, **__: object) -> None:
        raise ValueError(prompt)

    monkeypatch.setattr(endpoint.jobs, "create", broken)
    with caplog.at_level(logging.INFO):
        answer = client.post("/v1/videos", json={"prompt": prompt})
    assert error_of(answer, 500)["code"] == "internal_error"
    ours = "\n".join(r.getMessage() for r in caplog.records if r.name == "magicid.serve")
    assert answer.headers["x-request-id"] in ours
    assert "ValueError" in ours
    assert "/v1/videos 500" in ours
    assert prompt not in answer.text + caplog.text
    assert endpoint.keys["team-a"] not in caplog.text


def test_storage_that_is_away_is_told_as_such(endpoint: Endpoint, client: httpx.Client) -> None:
    job = finished_job(endpoint, client)
    storage.remove(endpoint.file(job))
    for variant in ("video", "thumbnail"):
        answer = client.get(f"/v1/videos/{job.id}/content", params={"variant": variant})
        assert error_of(answer, 503)["code"] == "unavailable"
        assert int(answer.headers["retry-after"]) >= 1
        assert endpoint.settings.data not in answer.text


@pytest.mark.parametrize(
    "error",
    [
        exc.TimeoutError("QueuePool limit reached"),  # all connections of this process are in use
        exc.OperationalError("insert", {}, sqlite3.OperationalError("database or disk is full")),
        exc.InternalError("insert", {}, psycopg.errors.ReadOnlySqlTransaction("cannot execute INSERT")),  # a standby
    ],
)
def test_a_database_that_cannot_now_may_be_asked_again(error: Exception) -> None:
    answer = from_exception(error)
    assert (answer.status, "Retry-After" in answer.headers) == (503, True)
    assert from_exception(exc.ProgrammingError("insert", {}, sqlite3.ProgrammingError("a bug"))).status == 500
