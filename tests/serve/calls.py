"""Helpers that call the API over plain HTTP."""

from __future__ import annotations

from typing import Any

import httpx

from serve.schema import Job
from tests.serve.endpoint import Endpoint, Server


def as_tenant(server: Server, endpoint: Endpoint, name: str) -> httpx.Client:
    headers = {"Authorization": f"Bearer {endpoint.keys[name]}"}
    # The server speaks plain HTTP. With `verify`, every client would still load all root certificates.
    return httpx.Client(base_url=server.address, headers=headers, trust_env=False, timeout=20, verify=False)


def error_of(response: httpx.Response, status: int) -> dict[str, Any]:
    """Check a response's status and the common error format, and return its error object."""
    assert response.status_code == status, response.text
    assert list(response.json()) == ["error"]
    error = response.json()["error"]
    assert set(error) == {"message", "type", "param", "code"}
    assert response.headers["x-request-id"].startswith("req_")
    if 400 <= status < 500 and status not in (408, 429):
        assert response.headers["x-should-retry"] == "false"
    return dict(error)


def post(client: httpx.Client, **fields: Any) -> dict[str, Any]:
    response = client.post("/v1/videos", json={"prompt": "a person nods", **fields})
    assert response.status_code == 200, response.text
    return dict(response.json())


def finished_job(endpoint: Endpoint, client: httpx.Client, **fields: Any) -> Job:
    video = post(client, **fields)
    job = endpoint.finish(endpoint.claim())
    assert job.id == video["id"]
    return job
