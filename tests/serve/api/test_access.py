"""Tests of API keys: authentication, isolation between tenants, and rate and queue limits.

`client` has the key of the tenant team-a, which owns the person ada. team-b is another tenant, and root is an admin.
"""

from __future__ import annotations

from pathlib import Path

import httpx

from magicid import storage
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server


def test_requests_without_a_valid_key_return_401(endpoint: Endpoint, server: Server) -> None:
    headers: list[dict[str, str]] = [{}, {"Authorization": "Bearer no"}, {"Authorization": f"Basic {'x' * 40}"}]
    headers.append({"Authorization": "Bearer"})
    with httpx.Client(base_url=server.address, trust_env=False) as client:
        for request_headers in headers:
            for method, url in (("POST", "/v1/videos"), ("GET", "/v1/videos/x"), ("GET", "/v1/models")):
                response = client.request(method, url, headers=request_headers)
                assert error_of(response, 401)["code"] == "invalid_api_key"
                assert response.headers["www-authenticate"] == "Bearer"


def test_another_tenants_video_looks_like_a_missing_video(
    endpoint: Endpoint, client: httpx.Client, server: Server
) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada")
    with as_tenant(server, endpoint, "team-b") as other, as_tenant(server, endpoint, "root") as admin:
        for method, suffix in (("GET", ""), ("GET", "/content"), ("POST", "/cancel"), ("DELETE", "")):
            responses = [other.request(method, f"/v1/videos/{name}{suffix}") for name in (job.id, "video_0", "a%00b")]
            assert {response.status_code for response in responses} == {404}
            assert len({response.content for response in responses}) == 1
            skipped = ("x-request-id", "date", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests")
            stable_headers = [{k: v for k, v in response.headers.items() if k not in skipped} for response in responses]
            assert stable_headers[0] == stable_headers[1] == stable_headers[2]
        assert other.get("/v1/videos", params={"after": job.id}).status_code == 404
        assert other.get("/v1/videos").json()["data"] == []
        assert admin.get(f"/v1/videos/{job.id}").json()["id"] == job.id
    assert storage.exists(endpoint.file(job))


def test_exceeded_limits_return_429_with_retry_after(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, max_queued=3)
    endpoint.keys["small"] = endpoint.tenants.add("small", max_open=1)
    endpoint.keys["slow"] = endpoint.tenants.add("slow", requests_per_minute=2)
    with Server(endpoint.app) as server:
        with as_tenant(server, endpoint, "small") as client:
            first = post(client, seed=1)
            over_quota = client.post("/v1/videos", json={"prompt": "a person nods", "seed": 2})
            assert error_of(over_quota, 429)["code"] == "quota_exceeded"
            assert int(over_quota.headers["retry-after"]) >= 1
            retry = {"json": {"prompt": "a person nods", "seed": 1}, "headers": {"x-stainless-retry-count": "1"}}
            retried = client.post("/v1/videos", **retry)
            assert retried.json()["id"] == first["id"], "a retry returns the existing video even at the limit"
        with as_tenant(server, endpoint, "team-a") as client:
            assert {post(client, seed=seed)["status"] for seed in (1, 2)} == {"queued"}
            full = client.post("/v1/videos", json={"prompt": "a person nods", "seed": 3})
            assert error_of(full, 429)["code"] == "queue_full"
            assert int(full.headers["retry-after"]) >= 1
        with as_tenant(server, endpoint, "slow") as client:
            responses = [client.get("/v1/models") for _ in range(3)]
            assert [response.status_code for response in responses] == [200, 200, 429]
            assert {response.headers["x-ratelimit-limit-requests"] for response in responses} == {"2"}
            assert [response.headers["x-ratelimit-remaining-requests"] for response in responses] == ["1", "0", "0"]
            assert [response.headers["x-ratelimit-reset-requests"] for response in responses] == ["30s", "60s", "60s"]
            rate_limited = client.get("/v1/models")
            assert error_of(rate_limited, 429)["code"] == "rate_limit_exceeded"
            assert 1 <= int(rate_limited.headers["retry-after"]) <= 30
