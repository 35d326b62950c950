"""Tests of error responses: their format, their documented codes, and that they leak no internals."""

from __future__ import annotations

import ast
import logging
import sqlite3
from itertools import pairwise
from pathlib import Path

import httpx
import psycopg
import pytest
from sqlalchemy import exc
from starlette.exceptions import HTTPException

import serve
from magicid import storage
from magicid.adapters._decisions import DecisionRefused, NotApproved
from serve.api.errors import ERROR_CODES, field_error, from_exception
from serve.readiness import FAILURE_DESCRIPTIONS
from serve.records.enrolment_rows import EnrolmentError
from serve.records.job_limits import CapacityError
from tests.serve.calls import error_of, finished_job
from tests.serve.endpoint import Endpoint


def status_and_code_literals() -> set[tuple[int, str]]:
    """Find every call under serve/ that passes an HTTP error status followed by a literal code."""
    pairs = set()
    for file in Path(serve.__file__).parent.rglob("*.py"):
        for call in (node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Call)):
            values = [argument.value if isinstance(argument, ast.Constant) else None for argument in call.args]
            for status, code in pairwise(values):
                if isinstance(status, int) and 400 <= status < 600 and isinstance(code, str):
                    pairs.add((status, code))
    return pairs


def test_error_codes_list_exactly_the_codes_and_statuses_in_the_source() -> None:
    # These codes reach `ApiError` through variables, so the search for literals cannot find them.
    converted = [from_exception(HTTPException(status)) for status in (400, 404, 405)]
    converted.append(field_error({"loc": ("prompt",), "msg": "Field required", "type": "missing"}))
    converted += [from_exception(kind("problem", "action")) for kind in (NotApproved, DecisionRefused)]
    indirect = {(error.status, error.code) for error in converted}
    indirect |= {(429, kind.code) for kind in CapacityError.__subclasses__()}
    indirect |= {(ERROR_CODES[kind.code][0], kind.code) for kind in EnrolmentError.__subclasses__()}
    indirect |= {(503, failure) for failure in FAILURE_DESCRIPTIONS}
    assert {(status, code) for code, (status, _) in ERROR_CODES.items()} == status_and_code_literals() | indirect


def test_routing_errors_use_the_standard_format(client: httpx.Client) -> None:
    assert error_of(client.get("/nothing/here"), 404)["code"] == "not_found"
    assert error_of(client.get("/v1/videos/a/b/c"), 404)["code"] == "not_found"
    wrong = client.put("/v1/videos")
    assert error_of(wrong, 405)["code"] == "method_not_allowed"
    assert "POST" in wrong.headers["allow"]


def test_internal_error_leaks_nothing_and_logs_no_prompt(
    endpoint: Endpoint, client: httpx.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    prompt = "a very particular prompt"

    def broken(*_: object, **__: object) -> None:
        raise ValueError(prompt)

    monkeypatch.setattr(endpoint.jobs, "create", broken)
    with caplog.at_level(logging.INFO):
        response = client.post("/v1/videos", json={"prompt": prompt})
    assert error_of(response, 500)["code"] == "internal_error"
    log_text = "\n".join(r.getMessage() for r in caplog.records if r.name == "magicid.serve")
    assert response.headers["x-request-id"] in log_text
    assert "ValueError" in log_text
    assert "/v1/videos 500" in log_text
    assert prompt not in response.text + caplog.text
    assert endpoint.keys["team-a"] not in caplog.text


def test_unavailable_storage_returns_503(endpoint: Endpoint, client: httpx.Client) -> None:
    job = finished_job(endpoint, client)
    storage.remove(endpoint.file(job))
    for variant in ("video", "thumbnail"):
        response = client.get(f"/v1/videos/{job.id}/content", params={"variant": variant})
        assert error_of(response, 503)["code"] == "unavailable"
        assert int(response.headers["retry-after"]) >= 1
        assert endpoint.settings.data not in response.text


@pytest.mark.parametrize(
    "error",
    [
        exc.TimeoutError("QueuePool limit reached"),  # all connections of this process are in use
        exc.OperationalError("insert", {}, sqlite3.OperationalError("database or disk is full")),
        exc.InternalError("insert", {}, psycopg.errors.ReadOnlySqlTransaction("cannot execute INSERT")),  # a standby
    ],
)
def test_transient_database_errors_return_503(error: Exception) -> None:
    response = from_exception(error)
    assert (response.status, "Retry-After" in response.headers) == (503, True)
    assert from_exception(exc.ProgrammingError("insert", {}, sqlite3.ProgrammingError("a bug"))).status == 500
