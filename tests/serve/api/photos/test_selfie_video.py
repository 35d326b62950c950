"""PUT /v1/identities/{id}/video chooses frames (stills) from a selfie video and stores them as the person's photos.

The decoder runs in the test's process, and test_video_decoder.py tests its subprocess. The tenant `bench.a` owns the
person "42", who starts without photos and whose state `bench.get()` returns. Deleting a photo records a take-down,
which keeps that still from being added again. `Upload(size)` is a request body that counts the bytes that were read.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import math
import os
import tempfile
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import httpx
import numpy as np
import pytest

from magicid.people.video_stills._one_video import are_from_one_video
from magicid.videos._generation.policy_checks import PhotoFinding
from magicid.world.renderer import sample_people
from serve.api.photos import selfie_video
from serve.enrolment.photo_check import InProcessPhotoChecks, PhotoCheckUnavailable
from serve.enrolment.video_process import Extraction
from serve.enrolment.video_rules import MESSAGES
from serve.middleware import body_bounds, video_space
from tests.cached_face_models import cached_face_models  # noqa: F401  # Importing it applies the fixture.
from tests.selfie_videos import encode, render_selfie, selfie
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.slow_uploads import CHUNK, Upload, behind_proxy
from tests.serve.video_extraction import RECIPE, extract

PERSON = "/v1/identities/42"
ROUTE = f"{PERSON}/video"
LIMIT = 30_000_000
CHECKS = InProcessPhotoChecks(RECIPE)
cached_extract = functools.cache(extract)


@functools.cache
def video(person=0):
    """Return a six-frame video of cartoon person 0 or 1, whose head turns only a little."""
    return encode(selfie(person))


@functools.cache
def dark_video():
    return encode((0.29 * selfie()).astype(np.uint8))


@functools.cache
def turning_video():
    return encode(render_selfie(sample_people(2, seed=6)[0], 12, turn=0.9))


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
    """Return the error codes of the rejected stills."""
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
    assert (result["accepted"], result["message"]) == (True, MESSAGES["head_not_turned"])
    assert [each["code"] for each in result["advice"]] == ["head_not_turned", "stills_alike"]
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
    own = upload(bench)
    assert set(codes(own)) == {"duplicate_photo"}
    assert [each["code"] for each in own["advice"]] == ["head_not_turned", "little_room"]
    assert upload(bench)["accepted"]
    assert len(bench.get()["photos"]) == 3
    assert upload(bench, video().replace(b"VideoHandler", b"OtherHandler"))["code"] == "too_many_photos"


def test_a_repeated_upload_keeps_the_stills_that_an_earlier_version_chose(bench, monkeypatch):
    async def choose_other_frames(*_):
        return Extraction(stills={time + 1: jpeg for time, jpeg in cached_extract(video()).stills.items()})

    with monkeypatch.context() as earlier:
        earlier.setattr(selfie_video, "extract_stills", choose_other_frames)
        photos = upload(bench)["photos"]
    assert upload(bench)["photos"] == photos == bench.get()["photos"]


def test_a_retake_replaces_only_the_named_videos_stills(bench, tmp_path):
    ok(bench.a.put(f"{PERSON}/photos/own.jpg", content=stills()[0]))
    dark = upload(bench, dark_video())
    assert dark["code"] == "too_dark"
    bench.endpoint.photos._max_photos = len(bench.get()["photos"])
    retake = upload(bench, turning_video(), params={"replaces": dark["video"]})
    assert retake["replaced"] == [photo["name"] for photo in dark["photos"] if photo["accepted"]]
    assert {photo["video"] for photo in bench.get()["photos"]} == {None, retake["video"]}
    assert len(list((tmp_path / "run").rglob("uploads/*/*"))) == len(bench.get()["photos"]) > 3
    assert [each["code"] for each in retake["advice"]] == ["little_room"]
    assert upload(bench, turning_video(), params={"replaces": dark["video"]}) == retake | {"replaced": []}


def test_without_replaces_a_further_video_adds_both_sides_of_the_head_to_the_little_room(bench):
    earlier = upload(bench, dark_video())["photos"]
    bench.endpoint.photos._max_photos = len(earlier) + 3
    added = upload(bench, turning_video())["photos"]
    assert bench.get()["photos"] == earlier + added
    # These digits of a still's name are its time in seconds. The head's yaw follows one sine period in 12 s.
    turns = [math.sin(2 * math.pi * int(photo["name"][15:18]) / 12) for photo in added]
    assert min(turns) < -0.4
    assert max(turns) > 0.4


@pytest.mark.parametrize("code", ["no_face", "too_few_stills", "photo_taken_down", "moderation_blocked"])
def test_a_retake_that_does_not_pass_changes_nothing(bench, code):
    if code == "photo_taken_down":
        for photo in upload(bench)["photos"]:
            ok(bench.a.delete(f"{PERSON}/photos/{photo['name']}"))
    dark = upload(bench, dark_video())
    if code == "moderation_blocked":
        checks = SimpleNamespace(check_photo=lambda data: PhotoFinding(category="cats"))
        context = bench.endpoint.app.state.context
        context.parts = replace(context.parts, moderation=Mock(checks=checks))
    frames = {"no_face": np.full_like(selfie(), 150), "too_few_stills": selfie()[:2]}.get(code, selfie())
    retake = upload(bench, encode(frames), params={"replaces": dark["video"]})
    assert (retake["accepted"], retake["code"], retake["replaced"]) == (False, code, [])
    assert bench.get()["photos"] == dark["photos"]


def test_a_training_that_starts_during_a_retake_keeps_the_earlier_stills(bench, tmp_path, monkeypatch):
    dark = upload(bench, dark_video())
    exchange = bench.endpoint.photos.replace

    def train_and_exchange(*arguments):
        ok(bench.a.post(f"{PERSON}/train"))
        return exchange(*arguments)

    monkeypatch.setattr(bench.endpoint.photos, "replace", train_and_exchange)
    assert bench.a.put(ROUTE, content=video(), params={"replaces": dark["video"]}).status_code == 409
    assert bench.get()["photos"] == dark["photos"]
    assert len(list((tmp_path / "run").rglob("uploads/*/*"))) == len(dark["photos"])


def test_the_job_can_tell_that_all_photos_come_from_one_video(bench):
    def locations():
        return [photo.uri for photo in bench.endpoint.photos.of(bench.identity)]

    upload(bench)
    assert are_from_one_video(locations())
    assert "stills_alike" not in [each["code"] for each in upload(bench, dark_video())["advice"]]
    assert not are_from_one_video(locations())


def test_a_client_that_leaves_during_the_decoding_gets_no_stills(bench, monkeypatch):
    async def leave():
        messages = asyncio.Queue()
        messages.put_nowait({"type": "http.request", "body": video()})

        async def decode_slowly(*_):
            messages.put_nowait({"type": "http.disconnect"})
            await asyncio.sleep(5)
            return cached_extract(video())

        monkeypatch.setattr(selfie_video, "extract_stills", decode_slowly)
        headers = [(b"authorization", bench.a.headers["authorization"].encode())]
        scope = {"type": "http", "method": "PUT", "path": ROUTE, "query_string": b"", "headers": headers}
        await bench.endpoint.app(scope, messages.get, send := AsyncMock())
        return send.call_args_list[0].args[0]["status"]

    assert asyncio.run(leave()) == 400
    assert bench.get()["photos"] == []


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
    monkeypatch.setattr(video_space, limit, 1)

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


async def start_slow_uploads(bench, count, proceed, **options):
    """Start uploads that stall after their first chunk until `proceed` is set, and return their tasks."""
    arrived = asyncio.Semaphore(0)

    async def body():
        yield bytes(CHUNK)
        arrived.release()
        await proceed.wait()

    tasks = [asyncio.create_task(put(bench, body(), **options)) for _ in range(count)]
    for _ in tasks:
        await asyncio.wait_for(arrived.acquire(), 60)
    return tasks


def test_fifty_slow_uploads_do_not_lock_out_the_apps_next_user(bench):
    async def overlap():
        proceed = asyncio.Event()
        slow = await start_slow_uploads(bench, 50, proceed, **{"Content-Length": str(LIMIT)})
        assert ok(await put(bench, video()))["accepted"]
        proceed.set()
        return {response.status_code for response in await asyncio.gather(*slow)}

    assert asyncio.run(overlap()) == {200}


@pytest.mark.parametrize("is_proxied", [False, True])
def test_videos_in_flight_stay_within_the_disk_space_and_a_tenants_share(tmp_path, monkeypatch, is_proxied):
    monkeypatch.setattr(selfie_video, "extract_stills", AsyncMock(return_value=Extraction(code="no_face")))
    bench = Bench(tmp_path, video_disk_bytes=4 * CHUNK)
    bench.create(bench.a, photos=0)
    bench.create(bench.b, photos=0)
    send = functools.partial(put, bench, is_proxied=is_proxied)

    async def overlap():
        proceed = asyncio.Event()
        slow = await start_slow_uploads(bench, 3, proceed)
        declared = Upload(CHUNK)
        responses = [await send(declared, **{"Content-Length": str(CHUNK)}), await send(Upload(CHUNK))]
        assert declared.read == 0
        responses += [await send(Upload(size), key="team-b") for size in (CHUNK, 2 * CHUNK)]
        proceed.set()
        responses += [*await asyncio.gather(*slow), await send(Upload(5 * CHUNK))]
        return [response.status_code for response in responses]

    assert asyncio.run(overlap()) == [429, 429, 200, 503, 200, 200, 200, 200]
