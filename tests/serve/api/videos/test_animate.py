"""Animating a photo and continuing a video, through the API and a real worker with the demo's video model.

`bench.a`, `bench.b` and `bench.root` are the clients of team-a (ada's owner), team-b (bruno's owner) and an admin.
`ADA` and `BRUNO` hold three photos each, but only ada's are stored, as photo-0.png to photo-2.png. `animate` uses the
first by default. `enrol` adds team-a's person "42", who has ada's face, and uploads the given photos.

`finished` returns the id of a completed video, by default of ada, with 13 frames and a verified face. A continuation
starts from its source's last frame, so a clip of n frames adds n - 1.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import openai
import pytest

from magicid import recipe, storage
from magicid.adapters import provenance
from magicid.clips.mp4 import decode_mp4, inflate_photo
from magicid.people.privacy import blocks
from magicid.videos import joining
from serve.api.videos.sources import _size_for
from serve.schema import GenerationResult, Likeness, Source
from tests.serve.animation_bench import (
    ADA,
    BRUNO,
    QUICK,
    VERIFIED,
    animate,
    bench,
    distance,
    enrol,
    extend,
    finished,
    models,
    replica,
)
from tests.serve.calls import error_of
from tests.serve.endpoint import BASE, SIDE, Server, publish, store_identity
from tests.serve.enrolment_bench import ok
from tests.serve.openai_client import connect

__all__ = ["bench", "models", "replica"]

pytestmark = pytest.mark.filterwarnings("ignore:The Sora API:DeprecationWarning")


def test_the_openai_client_animates_a_photo_and_continues_the_video(bench, replica):
    replica.judge.same_person = -1  # The adapter is untrained.
    with Server(bench.endpoint.app) as server, connect(server, bench.endpoint.keys["team-a"]) as client:
        videos = client.videos
        call = {"prompt": "a person nods"}
        extra = QUICK | {"seed": 1}
        # The client's types allow objects as `input_reference` and `video`, but it then insists on files.
        photo = {"input_reference": {"file_id": "photo-1.png"}}
        video = videos.create(model=f"{BASE}:ada", extra_body=extra | photo, **call)
        assert (video.input_reference, replica.run_next()) == ({"file_id": "photo-1.png"}, "completed")
        frames, _ = decode_mp4(videos.download_content(video.id).content)
        distances = [distance(frames[0], inflate_photo(photo, 1, SIDE, SIDE)) for photo in ADA]
        assert distances[1] < min(distances[0], distances[2]) / 3
        for total in (17, 21):
            earlier = video
            before = frames
            source = {"video": {"id": earlier.id}}
            video = videos.extend(video=openai.omit, seconds="0.6", extra_body=extra | source, **call)
            assert replica.run_next() == "completed"
            videos.delete(earlier.id)
            data = videos.download_content(video.id).content
            frames, fps = decode_mp4(data)
            assert (len(frames), video.num_frames, float(video.seconds)) == (total, total, total / fps)
            assert video.extended_from == {"id": earlier.id, "num_frames": len(before)}
            np.testing.assert_array_equal(frames[: len(before)], before)
            assert distance(frames[len(before)], before[-1]) < distances[0] / 2
            assert (provenance.read(data).state, provenance.read(data).claim.video_id) == ("valid", video.id)
        for upload in (
            lambda: videos.create(input_reference=b"PNG", **call),
            lambda: videos.create(extra_body={"input_reference": {"image_url": "data:image/png;base64,AA=="}}, **call),
            lambda: videos.extend(video=b"mp4", seconds="4", **call),
        ):
            with pytest.raises(openai.BadRequestError, match=r"uploads are not supported|no image or URL"):
                upload()
    assert ok(bench.a.delete("/v1/identities/ada"))["videos"] == 1
    assert not list(Path(bench.endpoint.settings.clips_location).rglob("*.mp4"))


def test_a_photo_is_rejected_if_its_crop_shows_anyone_else(bench, replica):
    side = len(ADA[0])
    smaller = np.pad(inflate_photo(BRUNO[0], 1, side - 16, side - 16)[0], ((8, 8), (8, 8), (0, 0)), "edge")
    enrol(bench, stranger=BRUNO[0], empty=np.zeros_like(ADA[0]), pair=np.hstack([ADA[0], smaller]))
    for name, size in (("stranger", "48x48"), ("empty", "48x48"), ("pair", "64x32")):
        video = ok(animate(bench.a, name, "42", size=size))
        assert replica.run_next() == "photo_rejected", name
    assert "another face" in ok(bench.a.get(f"/v1/videos/{video['id']}"))["error"]["message"]
    assert not replica.metrics.batches, "no GPU time was used"
    ok(animate(bench.a, "pair", "42", size="48x48", num_frames=5))
    assert replica.run_next() == "completed", "this crop leaves the second person out"


def test_moderation_sees_the_photo(bench, replica):
    photo = inflate_photo(ADA[0], 1, SIDE, SIDE)
    replica.checks.check_frames = lambda frames: "snow" if distance(frames[0], photo) < 10 else None
    for name, outcome in (("photo-0.png", "moderation_blocked"), ("photo-1.png", "completed")):
        ok(animate(bench.a, name, num_frames=5))
        assert replica.run_next() == outcome


def test_the_given_frame_does_not_count_towards_likeness(bench, replica):
    job = bench.endpoint.jobs.get(ok(animate(bench.a))["id"], None)
    from_text = replace(job, request=replace(job.request, source=None))
    clip = np.stack([ADA[0], BRUNO[0], BRUNO[0]])
    assert replica.judge.rate(job, clip) == replica.judge.rate(from_text, clip[1:])
    assert replica.judge.rate(job, clip) != replica.judge.rate(from_text, clip)


def test_a_source_that_is_deleted_or_replaced_in_the_meantime_is_not_used(bench, replica):
    enrol(bench, new=ADA[0])
    video_id = finished(bench, bench.a)
    for response in (extend(bench.a, video_id), animate(bench.a, "new", "42"), animate(bench.a)):
        ok(response)
    ok(bench.a.delete(f"/v1/videos/{video_id}"))
    ok(bench.a.delete("/v1/identities/42/photos/new"))
    store_identity(bench.endpoint.run, "ada", ADA[::-1])
    assert [replica.run_next() for _ in range(3)] == ["source_unavailable"] * 3
    for name in ("new", "photo-0.png"):  # The job's copy must not stand in for a deleted upload.
        assert error_of(animate(bench.a, name, "42"), 404)["code"] == "photo_not_found"


@pytest.mark.parametrize(("setting", "flag"), [("moderation", "moderated"), ("visible_label", "labelled")])
def test_a_source_video_needs_the_enabled_safeguards_and_the_same_tenant(bench, monkeypatch, setting, flag):
    before = finished(bench, bench.a)
    after = finished(bench, bench.a, replace(VERIFIED, **{flag: True}))
    monkeypatch.setitem(vars(bench.endpoint.settings), setting, True)
    assert "no record of" in error_of(extend(bench.a, before), 400)["message"]
    ok(extend(bench.a, after))
    error_of(extend(bench.b, after), 404)
    assert "belongs to the tenant team-a" in error_of(extend(bench.root, after), 400)["message"]


def test_delivery_records_the_safeguards_and_checks_the_photo_again(bench, replica):
    video = ok(animate(bench.a, num_frames=5))
    assert replica.run_next() == "completed"
    made = bench.endpoint.jobs.get(video["id"], None).made
    assert (made.moderated, made.labelled) == (True, False)
    claim = provenance.read(bench.a.get(f"/v1/videos/{video['id']}/content").content).claim
    photo = storage.read_bytes(bench.run.path("identities/ada/photo-0.png"))
    assert (claim.source_kind, claim.source_sha256) == ("photo", storage.sha256_bytes(photo))
    replica.checks.check_frames = lambda _: storage.remove(bench.run.path("identities/ada/photo-0.png"))
    ok(animate(bench.a, num_frames=5))
    assert replica.run_next() == "source_unavailable"


def test_queued_videos_find_their_sources_after_a_restore(bench, replica):
    replica.judge.same_person = -1  # The adapter is untrained.
    first = ok(animate(bench.a, num_frames=5))
    assert replica.run_next() == "completed"
    queued = [ok(extend(bench.a, first["id"], num_frames=5)), ok(animate(bench.a, "photo-1.png", num_frames=5))]
    bench.back_up()
    bench.lose("run", "data")
    bench.restore()
    assert [replica.run_next() for _ in queued] == ["completed"] * 2
    files = [bench.a.get(f"/v1/videos/{video['id']}/content").content for video in queued]
    assert [len(decode_mp4(file)[0]) for file in files] == [9, 5]


def test_a_block_stops_queued_and_new_requests(bench, replica):
    video_id = finished(bench, bench.a)
    for response in (extend(bench.a, video_id), animate(bench.a)):
        ok(response)
    blocks.block(bench.endpoint.run, "ada")
    assert [replica.run_next() for _ in range(2)] == ["not_consented"] * 2
    for response in (extend(bench.a, video_id), animate(bench.a), bench.a.get(f"/v1/models/{BASE}:ada/photos")):
        assert error_of(response, 403)["code"] == "identity_blocked"


def test_only_the_owner_sees_and_animates_photos_and_a_grant_allows_continuing(bench):
    def offers(client):
        return [(model["can_animate"], model["can_extend"]) for model in ok(client.get("/v1/models"))["data"]]

    def requests(client):
        return client.get(route), client.get(photo["thumbnail_url"]), animate(client, photo["file_id"])

    route = f"/v1/models/{BASE}:ada/photos"
    theirs = finished(bench, bench.a)
    photo = ok(bench.a.get(route))["data"][2]
    assert {error_of(response, 404)["code"] for response in requests(bench.b)} == {"model_not_found"}
    bench.endpoint.tenants.grant("team-b", "ada")
    assert {error_of(response, 403)["code"] for response in requests(bench.b)} == {"not_the_owner"}
    assert offers(bench.a) == [(False, False), (True, True)]
    assert offers(bench.b) == [(False, False), (False, True), (False, False)], "the run has no photos of bruno"
    assert error_of(extend(bench.b, theirs), 404) == error_of(extend(bench.b, f"video_{'0' * 32}"), 404)
    own = finished(bench, bench.b)
    ok(extend(bench.b, own))
    bench.endpoint.tenants.revoke("team-b", "ada")
    assert error_of(extend(bench.b, own), 404)["code"] == "model_not_found"
    assert {response.status_code for client in (bench.a, bench.root) for response in requests(client)} == {200}
    assert error_of(animate(bench.a, "../ada/photo-0.png"), 404)["code"] == "photo_not_found"


def test_a_tenant_that_requires_verification_animates_only_attested_photos(bench):
    enrol(bench, new=ADA[0])
    assert ok(bench.a.get(f"/v1/models/{BASE}:42/photos"))["data"][-1]["file_id"] == "new"
    bench.endpoint.tenants.change("team-a", requires_verification=True)
    assert "attested selfie" in error_of(animate(bench.a, "new", "42"), 400)["message"]


def test_a_continuation_needs_a_verified_video_of_the_same_people_within_the_limit(bench, monkeypatch):
    unverified = [finished(bench, bench.root, made) for made in (None, GenerationResult(1, 1, (Likeness(0.1, False),)))]
    for video_id in unverified:
        assert "face verification" in error_of(extend(bench.root, video_id), 400)["message"]
    single = finished(bench, bench.root)
    pair = finished(bench, bench.root, people=["ada", "bruno"])
    with_stranger = finished(bench, bench.root, people=[None, "ada"])
    for video_id, fields, param in (
        (with_stranger, {"people": ["ada", None]}, "model"),
        (single, {"model": f"{BASE}:bruno"}, "model"),
        (single, {"model": BASE}, "model"),
        (single, {"prompt": "a person nods <lora:bruno:1>"}, "model"),
        (pair, {"model": f"{BASE}:ada"}, "model"),
        (pair, {"people": ["bruno", "ada"]}, "model"),
        (single, {"fps": 9}, "fps"),
        (single, {"size": "32x32"}, "size"),
        (single, {"input_reference": {"file_id": "photo-0.png"}}, "input_reference"),
    ):
        assert error_of(extend(bench.root, video_id, **fields), 400)["param"] == param
    newer = publish(bench.endpoint.run, "ada", "team-a", 2.0)
    assert ok(extend(bench.root, with_stranger))["people"] == [None, f"ada@{bench.endpoint.ada.version}"]
    queued = ok(extend(bench.root, pair))
    assert queued["people"] == ok(bench.root.get(f"/v1/videos/{pair}"))["people"]
    assert ok(extend(bench.root, single, model=f"{BASE}:ada"))["lora_version"] == newer.version
    assert error_of(extend(bench.root, queued["id"]), 409)["code"] == "video_not_ready"
    monkeypatch.setattr(joining, "MAX_JOINED_FRAMES", 21)
    assert ok(extend(bench.root, single, num_frames=9))["num_frames"] == 21
    assert "the limit is 21" in error_of(extend(bench.root, single), 400)["message"]


def test_these_requests_are_deduplicated_audited_and_budgeted_like_others(bench):
    first = finished(bench, bench.a)
    second = finished(bench, bench.a)
    key = {"Idempotency-Key": "k"}
    (video_id,) = {ok(extend(bench.a, first, key))["id"] for _ in range(2)}
    assert error_of(extend(bench.a, second, key), 422)["code"] == "idempotency_key_reused"
    animated = bench.endpoint.jobs.get(ok(animate(bench.a))["id"], None)
    uri = "identities/ada/photo-0.png"
    sha256 = storage.sha256_bytes(storage.read_bytes(bench.run.path(uri)))
    assert animated.request.source == Source("photo", "photo-0.png", uri, sha256)
    details = {entry.subject: entry.detail for entry in bench.endpoint.audit.read()}
    assert (details[video_id]["extended_from"], details[animated.id]["photo_sha256"]) == (first, sha256)
    assert bench.endpoint.jobs.get(video_id, None).request.work == animated.request.work, "only the new clip costs"
    bench.endpoint.tenants.change("team-a", gpu_seconds_per_month=1)
    bench.endpoint.jobs.leases.record_gpu_time({(first, "team-a"): 2})
    assert {error_of(each, 429)["code"] for each in (extend(bench.a, first), animate(bench.a))} == {"budget_spent"}


def test_other_recipes_reject_both_with_the_reason(endpoint, client):
    store_identity(endpoint.run, "ada", ADA)
    assert not any(model["can_animate"] or model["can_extend"] for model in ok(client.get("/v1/models"))["data"])
    for response in (animate(client), extend(client, "video_1")):
        assert "cannot start from a photo" in error_of(response, 400)["message"]


def test_a_portrait_photo_gives_a_portrait_video():
    assert _size_for(recipe.load("wan22-5b"), 704 / 1280) == "704x1280"
