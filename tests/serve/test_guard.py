"""What every request passes and every answer carries, and what is open to all."""

from __future__ import annotations

import httpx

from serve.readiness import EngineStatus
from tests.serve.calls import error_of, post
from tests.serve.endpoint import Endpoint, Server


def test_ready_says_whether_videos_are_made(endpoint: Endpoint, client: httpx.Client) -> None:
    assert client.get("/readyz").json() == {"status": "ready", "replicas": 1, "detail": None}
    endpoint.engine = EngineStatus(0)
    idle = client.get("/readyz").json()
    assert (idle["status"], idle["replicas"]) == ("ready", 0)
    assert "scaled to zero" in idle["detail"]
    post(client)
    waiting = client.get("/readyz")
    error = error_of(waiting, 503)
    assert (error["code"], waiting.headers["retry-after"]) == ("no_replica", "10")
    assert error["message"].endswith("videos that wait: 1")
    assert "magicid_replicas 0.0\n" in client.get("/metrics").text


def test_headers_beyond_all_use_are_refused(endpoint: Endpoint, server: Server, client: httpx.Client) -> None:
    many = {f"X-Header-{n}": "1" for n in range(101)}
    assert error_of(client.get("/v1/videos", headers=many), 431)["code"] == "headers_too_large"
    assert error_of(client.get("/v1/videos", headers={"X-Long": "x" * 17000}), 431)["code"] == "headers_too_large"


def test_every_answer_is_private_and_has_an_id_of_the_servers_own(client: httpx.Client) -> None:
    answers = [client.get(url, headers={"x-request-id": "mine"}) for url in ("/v1/videos", "/healthz", "/x", "/")]
    ids = [answer.headers.get_list("x-request-id") for answer in answers]
    assert all(len(given) == 1 and given[0].startswith("req_") for given in ids)
    assert len({given[0] for given in ids}) == len(ids)
    assert answers[0].headers["cache-control"] == "no-store"
    for answer in answers:
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert not [name for name in answer.headers if name.startswith("access-control")]


def test_health_metrics_and_the_document(endpoint: Endpoint, server: Server) -> None:
    with httpx.Client(base_url=server.address, trust_env=False) as client:
        assert client.get("/healthz").json() == {"status": "ok"}
        metrics = client.get("/metrics")
        assert "magicid_queue_jobs 0.0\n" in metrics.text
        assert metrics.headers["content-type"].startswith("text/plain; version=0.0.4")
        document = client.get("/openapi.json").json()
    content = document["paths"]["/v1/videos"]["post"]["requestBody"]["content"]
    assert set(content) == {"application/json", "multipart/form-data"}
    fields = document["components"]["schemas"]["CreateVideo"]["properties"]
    assert {"prompt", "model", "seconds", "size", "num_frames", "lora", "seed"} <= set(fields)
    assert "422" not in document["paths"]["/v1/videos"]["get"]["responses"]
