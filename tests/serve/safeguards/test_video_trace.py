"""`magicid admin trace` finds the request behind a video file, and a video can carry a visible label.

The trace reads the video's id from the signed provenance record (C2PA) in the file. `user` is the tenant's name for its
own end user. `bench.a` is the HTTP client of the tenant team-a, which owns the person "ada".
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from typer.testing import CliRunner

from magicid.adapters import provenance
from magicid.clips.label import with_label
from magicid.clips.mp4 import decode_mp4, encode_mp4
from serve import admin
from serve.replica.clip_writer import ClipWriter
from tests.serve.calls import error_of, finished_job, post
from tests.serve.endpoint import BASE, BASE_SHA256
from tests.serve.enrolment_bench import HOOK, ok

GREY = np.full((5, 48, 48, 3), 128, np.uint8)


def generate(bench, *, visible_label=False, **fields):
    """Request a video, store a grey clip for it as a replica does, and return its id and its file."""
    endpoint = bench.endpoint
    video = post(bench.a, model=f"{BASE}:ada", **fields)
    job = endpoint.claim()
    writer = ClipWriter(endpoint.settings.clips_location, BASE_SHA256, endpoint.signer, visible_label=visible_label)
    uri, digest = writer.write(job, GREY)
    endpoint.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest)
    return video["id"], bench.a.get(f"/v1/videos/{job.id}/content").content


def trace(bench, tmp_path, data):
    (tmp_path / "file").write_bytes(data)
    result = CliRunner().invoke(admin.app, ["trace", str(tmp_path / "file"), f"data={bench.endpoint.settings.data}"])
    return result.exit_code, {line[:14].strip(): line[14:] for line in result.stdout.splitlines()}


def test_a_video_returns_its_user_and_includes_it_in_its_webhook(bench):
    video_id, _ = generate(bench, user="user-7", webhook_url=HOOK)
    assert ok(bench.a.get(f"/v1/videos/{video_id}"))["user"] == "user-7"
    assert [event["data"] for event in bench.events()] == [{"id": video_id, "user": "user-7"}]
    assert post(bench.a)["user"] is None
    for user in ("", "x" * 257, "\x1b[2K", 7):
        assert error_of(bench.a.post("/v1/videos", json={"prompt": "a", "user": user}), 400)["param"] == "user"
    retries = [
        bench.a.post("/v1/videos", json={"prompt": "a", "user": user}, headers={"Idempotency-Key": "k"})
        for user in ("one", "one", "two")
    ]
    assert [response.status_code for response in retries] == [200, 200, 422]


def test_a_file_leads_to_its_request_even_after_the_person_is_deleted(bench, tmp_path):
    video_id, video = generate(bench, user="user-7\nforged")
    thumbnail = bench.a.get(f"/v1/videos/{video_id}/content?variant=thumbnail").content
    assert not [name for name in (b"team-a", b"user-7") if name in video]
    expected = {"video": video_id, "tenant": "team-a", "user": r"user-7\nforged"}
    expected["models"] = f"{BASE}:ada@{bench.endpoint.ada.version}"
    for stored in ("yes", "no"):
        for file in (video, thumbnail):
            code, shown = trace(bench, tmp_path, file)
            assert (code, shown["still stored"]) == (0, stored)
            assert shown.items() >= expected.items()
        bench.a.delete("/v1/identities/ada")


def test_a_copied_id_proves_nothing_and_a_reencoded_file_has_none(bench, tmp_path):
    _, video = generate(bench)
    claim = provenance.read(video).claim
    other_clip = encode_mp4(GREY // 2, 8)
    stranger = provenance.Signer.self_made(tmp_path / "stranger")
    code, shown = trace(bench, tmp_path, provenance.sign(other_clip, claim, stranger))
    assert (code, shown["authentic"]) == (1, "not proven")
    assert trace(bench, tmp_path, provenance.sign(other_clip, replace(claim, video_id="x"), stranger)) == (1, {})
    assert trace(bench, tmp_path, encode_mp4(*decode_mp4(video))) == (1, {})


def test_a_file_of_an_earlier_version_is_found_by_its_hash(bench, tmp_path):
    job = finished_job(bench.endpoint, bench.a)
    video = bench.a.get(f"/v1/videos/{job.id}/content").content
    assert provenance.read(video).claim.video_id is None
    code, shown = trace(bench, tmp_path, video)
    assert (code, shown["video"]) == (0, job.id)


@pytest.mark.parametrize("visible_label", [False, True])
def test_the_label_is_in_the_stored_file_only_if_it_is_enabled(bench, visible_label):
    frames, _ = decode_mp4(generate(bench, visible_label=visible_label)[1])
    assert np.abs(frames.astype(int) - (with_label(GREY) if visible_label else GREY)).max() < 30


@pytest.mark.parametrize("size", [(8, 8), (48, 96), (832, 480)])
def test_the_label_covers_a_small_part_of_every_frame(size):
    frames = np.full((2, *size, 3), 128, np.uint8)
    labelled = with_label(frames)
    assert [set(np.unique(frame)) for frame in labelled] == [{0, 128, 255}] * 2
    assert (frames == 128).all()
    assert size == (8, 8) or 0.002 < (labelled != 128).mean() < 0.03
