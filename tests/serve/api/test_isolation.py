"""Tests that, on every route, another tenant's ids get the same response as ids that never existed.

The tenant team-a sends the probes. team-b owns the trained person bruno from the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from serve.schema import COMPLETED, FAILED, IN_PROGRESS, QUEUED
from tests.serve.endpoint import BASE, Endpoint, Server

MISSING_VIDEO = f"video_{'0123456789abcdef' * 2}"
PERSON, MISSING_PERSON = "bruno", "nobod"  # equally long, because a response may quote the requested name
VARYING_HEADERS = {"date", "x-request-id", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests"}
PUBLIC_PATHS = {"/healthz", "/metrics", "/readyz", "/"}  # these take no id


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Endpoint:
    return Endpoint(tmp_path_factory.mktemp("isolation"), enrolment=True)


@pytest.fixture(scope="module")
def clients(endpoint: Endpoint) -> Iterator[dict[str, httpx.Client]]:
    with Server(endpoint.app) as server:
        by_tenant = {
            name: httpx.Client(base_url=server.address, headers={"Authorization": f"Bearer {key}"}, trust_env=False)
            for name, key in endpoint.keys.items()
        }
        yield by_tenant
        for client in by_tenant.values():
            client.close()


@pytest.fixture(scope="module")
def foreign_videos(endpoint: Endpoint, clients: dict[str, httpx.Client]) -> dict[str, str]:
    """Create one video of team-b in each status, and return their ids by status."""
    ids = {}
    for number, state in enumerate((COMPLETED, FAILED, IN_PROGRESS, QUEUED)):
        body = {"prompt": "theirs", "model": f"{BASE}:{PERSON}", "seed": number}
        video = clients["team-b"].post("/v1/videos", json=body, headers={"Idempotency-Key": f"key {number}"}).json()
        ids[state] = video["id"]
        if state != QUEUED:
            job = endpoint.claim()
            assert job.id == video["id"]
            if state == COMPLETED:
                endpoint.finish(job)
            elif state == FAILED:
                endpoint.jobs.leases.fail(job.id, job.fence, "generation_failed")
    return ids


def operations(clients: dict[str, httpx.Client]) -> list[tuple[str, str]]:
    document = clients["team-a"].get("/openapi.json").json()
    return [(method.upper(), path) for path, methods in document["paths"].items() for method in methods]


def comparable(response: httpx.Response, requested_id: str) -> tuple[int, dict[str, str], bytes]:
    """Return a response's status, headers and body, without the per-request headers and the requested id."""
    headers = {name: value for name, value in response.headers.items() if name not in VARYING_HEADERS}
    return response.status_code, headers, response.content.replace(requested_id.encode(), b"<asked>")


def test_no_route_reveals_another_tenants_videos(
    clients: dict[str, httpx.Client], foreign_videos: dict[str, str]
) -> None:
    tried = []
    for method, path in operations(clients):
        if "{video_id}" not in path:
            continue
        for query in ({}, {"variant": "thumbnail"}, {"variant": "spritesheet"}) if "content" in path else ({},):
            for state, video_id in foreign_videos.items():
                responses = [
                    comparable(
                        clients["team-a"].request(method, path.format(video_id=requested), params=query), requested
                    )
                    for requested in (video_id, MISSING_VIDEO)
                ]
                assert responses[0][0] == 404, (method, path, state)
                assert responses[0] == responses[1], (method, path, state)
                tried.append((method, path))
    assert len(set(tried)) == 4, "retrieve, cancel, delete, content"
    for state, video_id in foreign_videos.items():  # the videos are unchanged
        assert clients["team-b"].get(f"/v1/videos/{video_id}").json()["status"] == state


def test_no_route_reveals_another_tenants_identity(endpoint: Endpoint, clients: dict[str, httpx.Client]) -> None:
    new = {"id": "their-customer", "consent_status": "granted", "consent": "form-1"}
    enrolled = clients["team-b"].post("/v1/identities", json=new).json()
    tried = 0
    for method, path in operations(clients):
        if "{identity_id}" in path:
            body = {"consent_status": "withdrawn"} if path.endswith("/consent") else None
            missing, *foreign = (
                comparable(clients["team-a"].request(method, path.format(identity_id=name, name="1"), json=body), name)
                for name in (MISSING_PERSON, PERSON, enrolled["id"], enrolled["identity"])
            )
            assert missing[0] == 404, (method, path)
            assert foreign == [missing] * 3, (method, path)
            tried += 1
    # This is the number of operations whose path has an identity id.
    assert tried == 16
    assert clients["team-a"].get("/v1/identities").json()["data"] == []
    assert clients["team-b"].get("/v1/identities/their-customer").json() == enrolled
    models = clients["team-a"].get("/v1/models").text
    assert PERSON not in models
    assert "team-b" not in models
    version = endpoint.bruno.version
    for suffix in ("", f"@{version}", "@latest", "@prod"):
        for form in (lambda name: {"model": f"{BASE}:{name}"}, lambda name: {"lora": {"name": name}}):
            responses = []
            for name in (PERSON, MISSING_PERSON):
                body: dict[str, Any] = {"prompt": "p", **form(name + suffix)}
                responses.append(comparable(clients["team-a"].post("/v1/videos", json=body), name))
            assert responses[0][0] == 404
            assert responses[0] == responses[1]


def test_lists_contain_only_the_tenants_own_videos(
    clients: dict[str, httpx.Client], foreign_videos: dict[str, str]
) -> None:
    own_video = clients["team-a"].post("/v1/videos", json={"prompt": "mine", "seed": 1}).json()
    listed = clients["team-a"].get("/v1/videos", params={"limit": 100}).json()
    assert [video["id"] for video in listed["data"]] == [own_video["id"]]
    for video_id in foreign_videos.values():
        pages = [
            comparable(clients["team-a"].get("/v1/videos", params={"after": requested}), requested)
            for requested in (video_id, MISSING_VIDEO)
        ]
        assert pages[0][0] == 404
        assert pages[0] == pages[1]


def test_idempotency_keys_are_scoped_to_the_tenant(
    clients: dict[str, httpx.Client], foreign_videos: dict[str, str]
) -> None:
    for number in range(len(foreign_videos)):
        headers = {"Idempotency-Key": f"key {number}"}
        response = clients["team-a"].post("/v1/videos", json={"prompt": "mine", "seed": 100 + number}, headers=headers)
        assert response.status_code == 200
        assert response.json()["id"] not in foreign_videos.values()
        assert response.json()["prompt"] == "mine"


def test_public_routes_name_no_tenant_person_or_video(
    clients: dict[str, httpx.Client], foreign_videos: dict[str, str]
) -> None:
    for method, path in operations(clients):
        if "{" in path or path.startswith("/v1/"):
            continue
        assert path in PUBLIC_PATHS
        text = clients["team-a"].request(method, path).text
        assert not [name for name in (PERSON, "team-b", *foreign_videos.values()) if name in text]
