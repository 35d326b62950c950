"""The bytes of finished videos: whole, in parts, as pictures, and marked as made by AI."""

from __future__ import annotations

import io

import httpx
import numpy as np
import pytest
from PIL import Image

from magicid import storage
from magicid.adapters import provenance
from magicid.clips.mp4 import decode_mp4
from serve.api.models import REASONS
from tests.serve.calls import error_of, finished_job, post
from tests.serve.endpoint import BASE, BASE_SHA256, Endpoint


def test_content_comes_whole_in_parts_and_as_pictures(endpoint: Endpoint, client: httpx.Client) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada", seed=5)
    data, url = storage.read_bytes(endpoint.file(job)), f"/v1/videos/{job.id}/content"
    whole = client.get(url)
    assert whole.content == data
    assert storage.sha256_bytes(whole.content) == job.video_sha256
    assert (whole.headers["content-type"], whole.headers["accept-ranges"]) == ("video/mp4", "bytes")
    etag, size = whole.headers["etag"], len(data)

    def ranged(value: str, **headers: str) -> httpx.Response:
        return client.get(url, headers={"Range": value, **headers})

    for value, start, stop in (("bytes=0-99", 0, 100), ("bytes=100-", 100, size), ("bytes=-7", size - 7, size)):
        answer = ranged(value)
        assert (answer.status_code, answer.content) == (206, data[start:stop])
        assert answer.headers["content-range"] == f"bytes {start}-{stop - 1}/{size}"
    assert ranged(f"bytes={size - 1}-{size + 10}").content == data[-1:]
    assert ranged("bytes=0-9", **{"If-Range": etag}).status_code == 206
    for value in ("bytes=0-1,4-5", "items=0-1", "bytes=5-2", "bytes=a-b", "bytes=-"):
        assert (ranged(value).status_code, ranged(value).content) == (200, data)
    assert ranged("bytes=0-9", **{"If-Range": '"other"'}).content == data
    beyond = ranged(f"bytes={size}-")
    assert error_of(beyond, 416)["code"] == "invalid_range"
    assert beyond.headers["content-range"] == f"bytes */{size}"
    same = client.get(url, headers={"If-None-Match": etag})
    assert (same.status_code, same.content) == (304, b"")

    for asked in ({}, {"Range": "bytes=0-9"}, {"Range": f"bytes={size}-"}):  # a range is for GET alone
        head = client.head(url, headers=asked)
        assert (head.status_code, head.content) == (200, b"")
        assert head.headers["content-length"] == f"{size}"
        assert set(head.headers.items()) - set(whole.headers.items()) <= {
            (name, value)
            for name, value in head.headers.items()
            if name in ("date", "x-request-id") or name.startswith("x-ratelimit-")
        }

    frames, _ = decode_mp4(data)
    thumbnail = client.get(url, params={"variant": "thumbnail"})
    shown = np.asarray(Image.open(io.BytesIO(thumbnail.content)).convert("RGB")).astype(float)
    assert (thumbnail.headers["content-type"], shown.shape) == ("image/webp", (48, 48, 3))
    assert np.abs(shown - frames[6]).mean() < 8  # the middle of 13
    assert np.abs(shown - frames[0]).mean() > 20
    sheet = client.get(url, params={"variant": "spritesheet"})
    tiles = np.asarray(Image.open(io.BytesIO(sheet.content))).astype(float)
    assert (sheet.headers["content-type"], tiles.shape) == ("image/jpeg", (4 * 48, 4 * 48, 3))
    assert np.abs(tiles[48:96, 96:144] - frames[6]).mean() < 8  # row 1, column 2
    assert tiles[144:, 48:].mean() < 2  # 13 frames leave three places empty
    assert error_of(client.get(url, params={"variant": "audio"}), 400)["param"] == "variant"


@pytest.mark.parametrize("variant", ["video", "thumbnail", "spritesheet"])
def test_everything_served_says_that_it_is_made_by_ai(endpoint: Endpoint, client: httpx.Client, variant: str) -> None:
    job = finished_job(endpoint, client, model=f"{BASE}:ada", seed=5)
    answer = client.get(f"/v1/videos/{job.id}/content", params={"variant": variant})
    found = provenance.read(answer.content)
    assert (found.state, found.ai_generated) == ("valid", True)
    assert found.claim is not None
    assert (found.claim.base_sha256, found.claim.adapter_version) == (BASE_SHA256, endpoint.ada.version)
    assert found.claim == provenance.read(storage.read_bytes(endpoint.file(job))).claim
    url, tag = str(answer.url), answer.headers["etag"]
    assert client.get(url, headers={"If-None-Match": tag}).status_code == 304
    part = client.get(url, headers={"Range": "bytes=0-9"})
    assert part.status_code == (206 if variant == "video" else 200), "pictures come whole: they are signed each time"


def test_a_video_without_content_says_why(endpoint: Endpoint, client: httpx.Client) -> None:
    video = post(client)
    url = f"/v1/videos/{video['id']}/content"
    assert error_of(client.get(url), 409)["code"] == "video_not_ready"
    job = endpoint.claim()
    assert endpoint.jobs.fail(job.id, job.fence, "generation_failed")
    assert error_of(client.get(url), 409)["code"] == "video_failed"
    failed = client.get(f"/v1/videos/{video['id']}").json()
    assert failed["error"] == {"code": "generation_failed", "message": REASONS["generation_failed"]}
