"""Tests of the headers and limits that apply to every request, and of the routes that need no API key.

`endpoint.engine` is the simulated status of the video model's replicas. It starts with one replica and no queued video.
"""

from __future__ import annotations

import httpx
import pytest

from magicid import version
from serve.readiness import EngineStatus
from tests.serve.calls import error_of, post
from tests.serve.endpoint import Endpoint, Server
from tests.serve.sign_on import status_with_large_headers


def test_readyz_reports_whether_videos_are_generated(endpoint: Endpoint, client: httpx.Client) -> None:
    assert client.get("/readyz").json() == {"status": "ready", "replicas": 1, "detail": None}
    endpoint.engine = EngineStatus(0)
    idle = client.get("/readyz").json()
    assert (idle["status"], idle["replicas"]) == ("ready", 0)
    assert "scaled to zero" in idle["detail"]
    post(client)
    not_ready = client.get("/readyz")
    error = error_of(not_ready, 503)
    assert (error["code"], not_ready.headers["retry-after"]) == ("no_replica", "10")
    assert error["message"].endswith("unfinished videos: 1")
    assert "magicid_replicas 0.0\n" in client.get("/metrics").text


def test_oversized_headers_are_rejected(endpoint: Endpoint, server: Server, client: httpx.Client) -> None:
    many = {f"X-Header-{n}": "1" for n in range(101)}
    assert error_of(client.get("/v1/videos", headers=many), 431)["code"] == "headers_too_large"
    assert error_of(client.get("/v1/videos", headers={"X-Long": "x" * (64 << 10)}), 431)["code"] == "headers_too_large"


def test_headers_of_64_kib_pass(endpoint: Endpoint, server: Server) -> None:
    for path in ("/review", "/v1/reviews"):
        assert status_with_large_headers(server.address, path, endpoint.keys["root"]) == 200


def test_every_response_has_security_headers_and_a_server_generated_id(client: httpx.Client) -> None:
    responses = [client.get(url, headers={"x-request-id": "mine"}) for url in ("/v1/videos", "/healthz", "/x", "/")]
    ids = [response.headers.get_list("x-request-id") for response in responses]
    assert all(len(values) == 1 and values[0].startswith("req_") for values in ids)
    assert len({values[0] for values in ids}) == len(ids)
    assert responses[0].headers["cache-control"] == "no-store"
    for response in responses:
        assert response.headers["x-content-type-options"] == "nosniff"
        assert not [name for name in response.headers if name.startswith("access-control")]


@pytest.mark.parametrize("header", ["X-Forwarded-For", "Forwarded"])
def test_private_metrics_need_a_key_only_through_a_reverse_proxy(
    endpoint: Endpoint, server: Server, header: str
) -> None:
    forwarded = {header: "192.0.2.7"}
    with httpx.Client(base_url=server.address, trust_env=False) as client:
        assert client.get("/metrics", headers=forwarded).status_code == 200
        endpoint.app.state.context.settings = endpoint.settings.model_copy(update={"public_metrics": False})
        for path in ("/metrics", "/metrics/", "/%6detrics"):
            assert error_of(client.get(path, headers=forwarded), 401)["code"] == "invalid_api_key"
        with_key = forwarded | {"Authorization": f"Bearer {endpoint.keys['team-a']}"}
        assert [client.get("/metrics", headers=headers).status_code for headers in (with_key, {})] == [200, 200]


def test_health_metrics_and_openapi_need_no_key(endpoint: Endpoint, server: Server) -> None:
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


def test_every_route_parameter_and_field_has_an_openapi_description(endpoint: Endpoint) -> None:
    document = endpoint.app.openapi()
    described = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            described[f"{method} {path}"] = operation
            described |= {f"{method} {path} {entry['name']}": entry for entry in operation.get("parameters", [])}
    for name, schema in document["components"]["schemas"].items():
        described[name] = schema
        described |= {f"{name}.{field}": entry for field, entry in schema["properties"].items()}
    assert {"post /v1/videos", "get /v1/videos limit", "Video.status"} <= set(described)
    assert [name for name, entry in described.items() if not entry.get("description")] == []


def test_the_endpoint_reports_its_version_and_commit(client: httpx.Client) -> None:
    assert client.get("/healthz").headers["x-magicid-version"] == version.describe(version.VERSION, version.commit())
    assert client.get("/openapi.json").json()["info"]["version"] == version.VERSION
