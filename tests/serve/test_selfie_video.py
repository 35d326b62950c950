"""PUT /v1/identities/{id}/video. The decoder runs in the test's process, and test_video_decoder.py tests its own."""

from __future__ import annotations

import asyncio
import errno
import functools
import os
import tempfile
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest

from magicid.videos._generation.policy_checks import PhotoFinding
from serve.api import selfie_video
from serve.enrolment.photo_check import InProcessPhotoChecks, PhotoCheckUnavailable
from serve.enrolment.video_process import Extraction
from serve.enrolment.video_rules import MESSAGES
from serve.middleware import body_bounds, uploads
from tests.selfie_videos import encode, selfie
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.test_uploads import CHUNK, Upload, behind_proxy
from tests.serve.test_video_decoder import RECIPE, extract

PERSON = "/v1/identities/42"
ROUTE = f"{PERSON}/video"
LIMIT = 30_000_000
CHECKS = InProcessPhotoChecks(RECIPE)
cached_extract = functools.cache(extract)


@functools.cache
def video(person=0):
    return encode(selfie(person))


def stills(person=0):
    return list(cached_extract(video(person)).stills.values())


@pytest.fixture
def bench(tmp_path, monkeypatch):
    async def extract_here(file, _recipe):
        assert os.fstat(file.fileno()).st_nlink == 0, "a file with a name would survive a crash"
        bench.files.append(file)
        bench.while_decoding()
        file.seek(0)
        return cached_extract(file.read(CHUNK))

    monkeypatch.setattr(selfie_video, "extract_stills", extract_here)
    bench = Bench(tmp_path, CHECKS, max_video_bytes=LIMIT)
    bench.files = []
    bench.while_decoding = lambda: None
    bench.identity = bench.create(bench.a, photos=0)
    yield bench
    assert all(file.closed for file in bench.files)


def upload(bench, data=None, **options):
    return ok(bench.a.put(ROUTE, content=data or video(), **options))


def codes(result):
    return [photo["code"] for photo in result["photos"] if not photo["accepted"]]


async def put(bench, body, *, is_proxied=False, key="team-a", **headers):
    app = behind_proxy(bench.endpoint.app) if is_proxied else bench.endpoint.app
    headers["Authorization"] = f"Bearer {bench.endpoint.keys.get(key)}"
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        return await client.put(ROUTE, content=body, headers=headers)


def test_stills_are_ordinary_photos_and_nothing_else_is_kept(bench, tmp_path):
    def is_stored(data):
        return any(data[-1500:] in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())

    result = ok(bench.a.put(ROUTE, files={"file": ("me.mp4", video())}, data={"caption": "a person in the office"}))
    assert (result["accepted"], result["message"]) == (True, MESSAGES["stills_alike"])
    assert result["photos"] == bench.get()["photos"]
    assert {photo["caption"] for photo in result["photos"]} == {"a person in the office"}
    assert bench.a.get(result["photos"][0]["thumbnail_url"]).status_code == 200
    assert all(map(is_stored, stills()))
    assert not is_stored(video())
    ok(bench.a.post(f"{PERSON}/train"))
    assert bench.a.put(ROUTE, content=video()).json()["error"]["code"] == "training_in_progress"
    assert bench.a.delete(PERSON).is_success
    assert not any(map(is_stored, stills()))


def test_a_repeated_upload_adds_nothing_and_lifts_no_take_down(bench):
    first = upload(bench)
    assert upload(bench) == first
    removed, *kept = first["photos"]
    ok(bench.a.delete(f"{PERSON}/photos/{removed['name']}"))
    assert codes(upload(bench)) == ["photo_taken_down"]
    with_other_metadata = upload(bench, video().replace(b"VideoHandler", b"OtherHandler"))
    assert codes(with_other_metadata) == ["photo_taken_down", *["duplicate_photo"] * len(kept)]
    assert bench.get()["photos"] == kept
    ok(bench.a.delete(f"{PERSON}/photos/{removed['name']}/take-down"))
    assert upload(bench) == first


def test_a_take_down_holds_if_a_later_version_encodes_the_still_differently(bench, monkeypatch):
    async def extract_differently(*_):
        return Extraction(stills={time: jpeg + b"\0" for time, jpeg in cached_extract(video()).stills.items()})

    removed, *kept = upload(bench)["photos"]
    ok(bench.a.delete(f"{PERSON}/photos/{removed['name']}"))
    monkeypatch.setattr(selfie_video, "extract_stills", extract_differently)
    assert codes(upload(bench)) == ["photo_taken_down"]
    assert bench.get()["photos"] == kept


def test_stills_are_compared_with_the_photos_and_share_their_limit(bench):
    bench.endpoint.photos._max_photos = 3
    for number in range(2):
        ok(bench.a.put(f"{PERSON}/photos/{number}.jpg", content=stills()[number]))
    stranger = upload(bench, video(1))
    assert (stranger["accepted"], stranger["message"]) == (False, MESSAGES["different_person"])
    assert set(codes(upload(bench))) == {"duplicate_photo", "too_many_photos"}
    assert upload(bench)["accepted"]
    assert len(bench.get()["photos"]) == 3


def test_every_still_and_the_caption_are_moderated(bench):
    checks = SimpleNamespace(
        check_text=lambda text: "gloom",
        check_photo=lambda data: PhotoFinding(category="cats") if data == stills()[1] else PhotoFinding(),
    )
    moderation = Mock(checks=checks)
    context = bench.endpoint.app.state.context
    context.parts = replace(context.parts, moderation=moderation)
    assert upload(bench, params={"caption": "an awful person"})["code"] == "moderation_blocked"
    assert moderation.rejections.record.call_count == 1
    assert codes(upload(bench)) == ["moderation_blocked"]
    assert len(bench.get()["photos"]) == len(stills()) - 1


def test_a_blocked_persons_video_does_not_enrol_them_again(bench):
    upload(bench)
    ok(bench.root.put(f"/v1/identities/{bench.identity}/block", json={"reference": "a complaint"}))
    bench.create(bench.a, "43", photos=0)
    assert bench.a.put("/v1/identities/43/video", content=video()).json()["error"]["code"] == "identity_blocked"
    assert bench.get("43")["photos"] == []


def test_a_withdrawal_during_the_decoding_stores_no_still(bench):
    bench.while_decoding = lambda: ok(bench.a.put(f"{PERSON}/consent", json={"consent_status": "withdrawn"}))
    assert bench.a.put(ROUTE, content=video()).status_code == 403
    assert bench.get()["photos"] == []


def test_a_photo_check_that_starts_slowly_costs_no_second_upload(bench, monkeypatch):
    check = CHECKS.check

    async def fail_once(*_):
        monkeypatch.setattr(CHECKS, "check", check)
        raise PhotoCheckUnavailable("it is starting", "retry")

    monkeypatch.setattr(CHECKS, "check", fail_once)
    upload(bench)
    assert len(bench.get()["photos"]) == len(stills())


def test_errors_release_the_video(bench, monkeypatch):
    bench.while_decoding = Mock(side_effect=RuntimeError)
    assert bench.a.put(ROUTE, content=video()).status_code == 500
    assert bench.files[0].closed
    monkeypatch.setattr(tempfile, "TemporaryFile", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert bench.a.put(ROUTE, content=video()).status_code == 503


@pytest.mark.parametrize("is_proxied", [False, True])
def test_the_key_the_size_and_the_setting_are_checked_before_reading(bench, is_proxied):
    body = Upload(CHUNK)
    for status, options in [(401, {"key": ""}), (404, {"key": "team-b"}), (413, {"Content-Length": f"{LIMIT + 1}"})]:
        assert asyncio.run(put(bench, body, is_proxied=is_proxied, **options)).status_code == status
    context = bench.endpoint.app.state.context
    context.settings = context.settings.model_copy(update={"video_enrolment": False})
    assert asyncio.run(put(bench, body, is_proxied=is_proxied)).json()["error"]["code"] == "video_enrolment_disabled"
    assert not ok(bench.a.get("/v1/enrolment"))["video_enabled"]
    assert body.read == 0


@pytest.mark.parametrize("is_proxied", [False, True])
def test_an_endless_or_stalled_body_is_cut_off(bench, is_proxied, monkeypatch):
    endless = Upload(2 * LIMIT)
    assert asyncio.run(put(bench, endless, is_proxied=is_proxied)).status_code == 413
    assert endless.read == LIMIT + CHUNK
    monkeypatch.setattr(body_bounds, "SILENCE_S", 0.01)
    assert asyncio.run(put(bench, Upload(CHUNK, asyncio.Event()), is_proxied=is_proxied)).status_code == 408
    assert bench.files == []


def test_the_api_does_not_hold_the_video_in_memory(bench):
    asyncio.run(put(bench, Upload(CHUNK)))
    tracemalloc.start()
    try:
        assert ok(asyncio.run(put(bench, Upload(LIMIT))))["code"] == "unsupported_format"
        assert tracemalloc.get_traced_memory()[1] < LIMIT / 10
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("limit", "status"), [("VIDEOS_PER_TENANT", 429), ("MAX_VIDEOS", 503)])
def test_videos_in_flight_are_limited(bench, limit, status, monkeypatch):
    monkeypatch.setattr(uploads, limit, 1)

    async def overlap():
        proceed = asyncio.Event()
        body = Upload(CHUNK, proceed)
        first = asyncio.create_task(put(bench, body))
        while not (body.read or first.done()):
            await asyncio.sleep(0.005)
        second = await put(bench, b"x")
        proceed.set()
        return [response.status_code for response in (await first, second, await put(bench, b"x"))]

    assert asyncio.run(overlap()) == [200, status, 200]
