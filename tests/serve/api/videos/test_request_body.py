"""Tests of request bodies: multipart and JSON, and bodies that are malformed, too large or too slow."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any, Literal

import httpx
import pytest
from pydantic import StrictBool, ValidationError, create_model

from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.request_body import MAX_FIELDS
from serve.middleware import body_bounds
from tests.serve.calls import error_of
from tests.serve.endpoint import BASE, Endpoint, Server


def test_multipart_and_json_bodies_are_equivalent(endpoint: Endpoint, client: httpx.Client) -> None:
    fields = {"prompt": "a dög jumps", "model": BASE, "seconds": "1.125", "fps": 8, "size": "32x64", "seed": 3}
    first = client.post("/v1/videos", json={**fields, "lora": {"name": "ada", "scale": 0.5}}).json()
    for lora in ({"lora[name]": "ada", "lora[scale]": "0.5"}, {"lora": json.dumps({"name": "ada", "scale": 0.5})}):
        parts = [(name, (None, str(value))) for name, value in {**fields, **lora}.items()]
        retried = client.post("/v1/videos", files=parts, headers={"x-stainless-retry-count": "1"})
        assert retried.json() == first
    request = endpoint.jobs.get(first["id"], None).request
    assert (request.frames, request.width, request.height, request.lora_scale) == (9, 32, 64, 0.5)
    assert request.prompt == "a dög jumps"


def test_malformed_body_is_rejected(endpoint: Endpoint, client: httpx.Client) -> None:
    url = "/v1/videos"
    as_json = {"Content-Type": "application/json"}
    assert error_of(client.post(url, content=b"{", headers=as_json), 400)["code"] == "invalid_json"
    assert error_of(client.post(url, content=b'{"prompt": "\xff"}', headers=as_json), 400)["code"] == "invalid_json"
    assert error_of(client.post(url, content=b'{"prompt": "\\ud800"}', headers=as_json), 400)["param"] == "prompt"
    assert error_of(client.post(url, content=b"[1]", headers=as_json), 400)["message"].endswith("a JSON object")
    assert error_of(client.post(url, json={"model": BASE}), 400)["code"] == "missing_required_parameter"
    assert error_of(client.post(url, data={"prompt": "a"}), 415)["code"] == "unsupported_media_type"
    assert error_of(client.post(url), 415)["code"] == "unsupported_media_type"
    zipped = {**as_json, "Content-Encoding": "gzip"}
    assert error_of(client.post(url, content=b"{}", headers=zipped), 415)["code"] == "unsupported_encoding"
    bad_form = {"Content-Type": "multipart/form-data"}
    assert "boundary" in error_of(client.post(url, content=b"x", headers=bad_form), 400)["message"]
    upload: dict[str, Any] = {"prompt": (None, "a"), "input_reference": ("face.png", b"PNG")}
    assert error_of(client.post(url, files=upload), 400)["param"] == "input_reference"
    twice = [("prompt", (None, "a")), ("prompt", (None, "b"))]
    assert error_of(client.post(url, files=twice), 400)["message"] == "prompt: was sent twice"
    many = [(f"field{n}", (None, "")) for n in range(MAX_FIELDS + 1)]
    assert "Too many fields" in error_of(client.post(url, files=many), 400)["message"]
    assert endpoint.jobs.open_work().queued == 0


def send_raw(server: Server, data: bytes, timeout: float = 10) -> bytes:
    """Send raw bytes and return everything that the server sends until it closes the connection."""
    with socket.create_connection(("127.0.0.1", server.port), timeout) as connection:
        connection.sendall(data)
        response = b""
        while chunk := connection.recv(65536):
            response += chunk
        return response


def request_head(endpoint: Endpoint, *lines: str) -> bytes:
    key = endpoint.keys["team-a"]
    start = ["POST /v1/videos HTTP/1.1", "Host: x", f"Authorization: Bearer {key}", "Content-Type: application/json"]
    return "\r\n".join([*start, *lines, "", ""]).encode()


def test_body_size_is_enforced_while_the_body_arrives(endpoint: Endpoint, server: Server, client: httpx.Client) -> None:
    limit = endpoint.settings.max_body_bytes
    assert error_of(client.post("/v1/videos", json={"prompt": "x" * limit}), 413)["code"] == "body_too_large"
    # A declared length above the limit is rejected before any of the body is sent.
    response = send_raw(server, request_head(endpoint, f"Content-Length: {10 * limit}"))
    assert response.startswith(b"HTTP/1.1 413")
    # An unfinished chunked body is rejected as soon as it exceeds the limit.
    chunk = b"%x\r\n%s\r\n" % (4096, b" " * 4096)
    response = send_raw(server, request_head(endpoint, "Transfer-Encoding: chunked") + chunk * (limit // 4096 + 1))
    assert response.startswith(b"HTTP/1.1 413")
    assert b"body_too_large" in response


def test_slow_body_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body_bounds, "BODY_S", 0.2)
    endpoint = Endpoint(tmp_path)
    with Server(endpoint.app) as server:
        response = send_raw(server, request_head(endpoint, "Content-Length: 100") + b'{"prompt"')
    assert response.startswith(b"HTTP/1.1 408")
    assert b"request_timeout" in response


@pytest.mark.parametrize("annotation", [bool, bool | None, StrictBool | None, Literal["auto", True, False]])
@pytest.mark.parametrize("value", [True, False])
def test_a_new_boolean_field_accepts_booleans_and_numbers_still_reject_them(annotation, value):
    body = create_model("WithFlag", __base__=CreateVideo, loop=(annotation, False))
    assert body(prompt="a person nods", loop=value).loop is value
    for name in ("seed", "seconds", "steering", "candidates"):
        with pytest.raises(ValidationError, match=f"{name} must not be"):
            body(prompt="a person nods", **{name: value})
