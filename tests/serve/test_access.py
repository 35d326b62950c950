"""Keys: nothing without one, nothing of other tenants, and so much at once."""

from __future__ import annotations

from pathlib import Path

import httpx

from magicid import storage
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server


def test_without_a_key_nothing_is_told(endpoint: Endpoint, server: Server) -> None:
    headers: list[dict[str, str]] = [{}, {"Authorization": "Bearer no"}, {"Authorization": f"Basic {'x' * 40}"}]
    headers.append({"Authorization": "Bearer"})
    with httpx.Client(base_url=server.address, trust_env=False) as client:
        for given in headers:
            for method, url in (("POST", "/v1/videos"), ("GET", "/v1/videos/x"), ("GET", "/v1/models")):
                answer = client.request(method, url, headers=given)
                assert error_of(answer, 401)["code"] == "invalid_api_key"
                assert answer.headers["www-authenticate"] == "Bearer"


def test_anothers_video_is_answered_exactly_as_one_that_is_not(
    endpoint: Endpoint, client: httpx.Client, server: Server
) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada")
    with as_tenant(server, endpoint, "team-b") as other, as_tenant(server, endpoint, "root") as admin:
        for method, suffix in (("GET", ""), ("GET", "/content"), ("POST", "/cancel"), ("DELETE", "")):
            answers = [other.request(method, f"/v1/videos/{name}{suffix}") for name in (job.id, "video_0", "a%00b")]
            assert {answer.status_code for answer in answers} == {404}
            assert len({answer.content for answer in answers}) == 1
            skipped = ("x-request-id", "date", "x-ratelimit-remaining-requests", "x-ratelimit-reset-requests")
            seen = [{k: v for k, v in answer.headers.items() if k not in skipped} for answer in answers]
            assert seen[0] == seen[1] == seen[2]
        assert other.get("/v1/videos", params={"after": job.id}).status_code == 404
        assert other.get("/v1/videos").json()["data"] == []
        assert admin.get(f"/v1/videos/{job.id}").json()["id"] == job.id
    assert storage.exists(endpoint.file(job))


def test_too_much_is_answered_with_a_time_to_come_back(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, max_queued=3)
    endpoint.keys["small"] = endpoint.tenants.add("small", max_open=1)
    endpoint.keys["slow"] = endpoint.tenants.add("slow", requests_per_minute=2)
    with Server(endpoint.app) as server:
        with as_tenant(server, endpoint, "small") as client:
            first = post(client, seed=1)
            over = client.post("/v1/videos", json={"prompt": "a person nods", "seed": 2})
            assert error_of(over, 429)["code"] == "quota_exceeded"
            assert int(over.headers["retry-after"]) >= 1
            retry = {"json": {"prompt": "a person nods", "seed": 1}, "headers": {"x-stainless-retry-count": "1"}}
            again = client.post("/v1/videos", **retry)
            assert again.json()["id"] == first["id"], "what is there already is answered all the same"
        with as_tenant(server, endpoint, "team-a") as client:
            assert {post(client, seed=seed)["status"] for seed in (1, 2)} == {"queued"}
            full = client.post("/v1/videos", json={"prompt": "a person nods", "seed": 3})
            assert error_of(full, 429)["code"] == "queue_full"
            assert int(full.headers["retry-after"]) >= 1
        with as_tenant(server, endpoint, "slow") as client:
            answers = [client.get("/v1/models") for _ in range(3)]
            assert [answer.status_code for answer in answers] == [200, 200, 429]
            assert {answer.headers["x-ratelimit-limit-requests"] for answer in answers} == {"2"}
            assert [answer.headers["x-ratelimit-remaining-requests"] for answer in answers] == ["1", "0", "0"]
            assert [answer.headers["x-ratelimit-reset-requests"] for answer in answers] == ["30s", "60s", "60s"]
            wait = client.get("/v1/models")
            assert error_of(wait, 429)["code"] == "rate_limit_exceeded"
            assert 1 <= int(wait.headers["retry-after"]) <= 30
