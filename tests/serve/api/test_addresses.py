"""Pages and routes with a trailing slash, also below a prefix, and HEAD on the health checks."""

from __future__ import annotations

import re
from urllib.parse import urljoin

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from serve.readiness import EngineStatus


@pytest.mark.parametrize("prefix", ["", "/tools/magicid"])
def test_every_page_finds_its_files_with_a_trailing_slash(endpoint, prefix):
    client = TestClient(Starlette(routes=[Mount(prefix, endpoint.app)]), base_url="https://example.com")
    for path in ("/", "/review", "/docs", "/signed-in"):
        for requested in (path, f"{path.rstrip('/')}/"):
            response = client.get(f"https://example.com{prefix}{requested}?from=mail")
            assert str(response.url) == f"https://example.com{prefix}{path}?from=mail"
            assert all(step.headers["location"].startswith("../") for step in response.history)
            style = re.search(r'href="([^"]+\.css)"', response.text)[1]
            assert client.get(urljoin(str(response.url), style)).status_code == 200
    assert client.get(f"{prefix}/healthz/", follow_redirects=False).status_code == 200


def test_a_prefix_without_a_slash_leads_to_the_first_page(endpoint):
    response = TestClient(endpoint.app, root_path="/tools/magicid").get("/tools/magicid")
    assert (response.status_code, response.url.path) == (200, "/tools/magicid/")


def test_head_gives_the_status_of_get(endpoint, client):
    for replicas, expected in ((1, [200, 200, 200]), (0, [200, 200, 503])):
        endpoint.engine = EngineStatus(replicas)
        client.post("/v1/videos", json={"prompt": "a person nods"})
        responses = [client.head(path) for path in ("/", "/healthz", "/readyz")]
        assert [response.status_code for response in responses] == expected
        assert "x-magicid-version" in responses[1].headers
