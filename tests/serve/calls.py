"""What tests ask of the API by plain HTTP."""

from __future__ import annotations

from typing import Any

import httpx

from serve.schema import Job
from tests.serve.endpoint import Endpoint, Server


def as_tenant(server: Server, endpoint: Endpoint, name: str) -> httpx.Client:
    headers = {"Authorization": f"Bearer {endpoint.keys[name]}"}
    return httpx.Client(base_url=server.address, headers=headers, trust_env=False, timeout=20)


def error_of(answer: httpx.Response, status: int) -> dict[str, Any]:
    """The error of an answer, which has the one form of all errors."""
    assert answer.status_code == status, answer.text
    assert list(answer.json()) == ["error"]
    error = answer.json()["error"]
    assert set(error) == {"message", "type", "param", "code"}
    assert answer.headers["x-request-id"].startswith("req_")
    if 400 <= status < 500 and status not in (408, 429):
        assert answer.headers["x-should-retry"] == "false"
    return dict(error)


def post(client: httpx.Client, **fields: Any) -> dict[str, Any]:
    answer = client.post("/v1/videos", json={"prompt": "a person nods", **fields})
    assert answer.status_code == 200, answer.text
    return dict(answer.json())


def finished_job(endpoint: Endpoint, client: httpx.Client, **fields: Any) -> Job:
    video = post(client, **fields)
    job = endpoint.finish(endpoint.claim())
    assert job.id == video["id"]
    return job
