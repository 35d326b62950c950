"""Tests of downloads: whole videos, byte ranges, preview images and provenance manifests.

`finished_job` stores a video of moving colours, with 13 frames of 48x48 pixels. Its provenance manifest is the signed
C2PA record that marks it as AI-generated.
"""

from __future__ import annotations

import io

import httpx
import numpy as np
import pytest
from PIL import Image

from magicid import storage
from magicid.adapters import provenance
from magicid.clips.mp4 import decode_mp4
from serve.api.schemas.videos import FAILURE_MESSAGES
from tests.serve.calls import error_of, finished_job, post
from tests.serve.endpoint import BASE, BASE_SHA256, Endpoint


def test_content_is_served_whole_in_ranges_and_as_images(endpoint: Endpoint, client: httpx.Client) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada", seed=5)
    data = storage.read_bytes(endpoint.file(job))
    url = f"/v1/videos/{job.id}/content"
    whole = client.get(url)
    assert whole.content == data
    assert storage.sha256_bytes(whole.content) == job.video_sha256
    assert (whole.headers["content-type"], whole.headers["accept-ranges"]) == ("video/mp4", "bytes")
    etag = whole.headers["etag"]
    size = len(data)

    def ranged(value: str, **headers: str) -> httpx.Response:
        return client.get(url, headers={"Range": value, **headers})

    for value, start, stop in (("bytes=0-99", 0, 100), ("bytes=100-", 100, size), ("bytes=-7", size - 7, size)):
        response = ranged(value)
        assert (response.status_code, response.content) == (206, data[start:stop])
        assert response.headers["content-range"] == f"bytes {start}-{stop - 1}/{size}"
    assert ranged(f"bytes={size - 1}-{size + 10}").content == data[-1:]
    assert ranged("bytes=0-9", **{"If-Range": etag}).status_code == 206
    for value in ("bytes=0-1,4-5", "items=0-1", "bytes=5-2", "bytes=a-b", "bytes=-"):
        assert (ranged(value).status_code, ranged(value).content) == (200, data)
    assert ranged("bytes=0-9", **{"If-Range": '"other"'}).content == data
    out_of_range = ranged(f"bytes={size}-")
    assert error_of(out_of_range, 416)["code"] == "invalid_range"
    assert out_of_range.headers["content-range"] == f"bytes */{size}"
    not_modified = client.get(url, headers={"If-None-Match": etag})
    assert (not_modified.status_code, not_modified.content) == (304, b"")

    for headers in ({}, {"Range": "bytes=0-9"}, {"Range": f"bytes={size}-"}):  # HEAD ignores Range
        head = client.head(url, headers=headers)
        assert (head.status_code, head.content) == (200, b"")
        assert head.headers["content-length"] == f"{size}"
        assert set(head.headers.items()) - set(whole.headers.items()) <= {
            (name, value)
            for name, value in head.headers.items()
            if name in ("date", "x-request-id") or name.startswith("x-ratelimit-")
        }

    frames, _ = decode_mp4(data)
    thumbnail = client.get(url, params={"variant": "thumbnail"})
    pixels = np.asarray(Image.open(io.BytesIO(thumbnail.content)).convert("RGB")).astype(float)
    assert (thumbnail.headers["content-type"], pixels.shape) == ("image/webp", (48, 48, 3))
    assert np.abs(pixels - frames[6]).mean() < 8  # the middle of 13
    assert np.abs(pixels - frames[0]).mean() > 20
    sheet = client.get(url, params={"variant": "spritesheet"})
    tiles = np.asarray(Image.open(io.BytesIO(sheet.content))).astype(float)
    assert (sheet.headers["content-type"], tiles.shape) == ("image/jpeg", (4 * 48, 4 * 48, 3))
    assert np.abs(tiles[48:96, 96:144] - frames[6]).mean() < 8  # row 1, column 2
    assert tiles[144:, 48:].mean() < 2  # 13 frames leave three tiles empty
    assert error_of(client.get(url, params={"variant": "audio"}), 400)["param"] == "variant"


@pytest.mark.parametrize("variant", ["video", "thumbnail", "spritesheet"])
def test_every_variant_has_a_provenance_manifest(endpoint: Endpoint, client: httpx.Client, variant: str) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada", seed=5)
    response = client.get(f"/v1/videos/{job.id}/content", params={"variant": variant})
    manifest = provenance.read(response.content)
    assert (manifest.state, manifest.ai_generated) == ("valid", True)
    assert manifest.claim is not None
    assert (manifest.claim.base_sha256, manifest.claim.adapter_version) == (BASE_SHA256, endpoint.ada.version)
    assert manifest.claim == provenance.read(storage.read_bytes(endpoint.file(job))).claim
    url = str(response.url)
    tag = response.headers["etag"]
    assert client.get(url, headers={"If-None-Match": tag}).status_code == 304
    part = client.get(url, headers={"Range": "bytes=0-9"})
    assert part.status_code == (206 if variant == "video" else 200), "images ignore Range"


def test_missing_content_returns_409_with_the_reason(endpoint: Endpoint, client: httpx.Client) -> None:
    video = post(client)
    url = f"/v1/videos/{video['id']}/content"
    assert error_of(client.get(url), 409)["code"] == "video_not_ready"
    job = endpoint.claim()
    assert endpoint.jobs.leases.fail(job.id, job.fence, "generation_failed")
    assert error_of(client.get(url), 409)["code"] == "video_failed"
    failed = client.get(f"/v1/videos/{video['id']}").json()
    assert failed["error"] == {"code": "generation_failed", "message": FAILURE_MESSAGES["generation_failed"]}
