"""A replica stores a signed MP4 that can be played while it is downloaded."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from magicid import storage
from magicid.adapters import provenance
from magicid.clips.mp4 import decode_mp4, encode_mp4
from serve.parts import open_signer
from serve.replica.clip_writer import ClipWriter
from serve.schema import Job, Target, VideoRequest
from serve.settings import ServeSettings
from tests.serve.endpoint import BASE, BASE_SHA256, FPS, FRAMES, SIDE, colour_clip


def test_a_stored_clip_has_its_index_first_and_keeps_every_frame(tmp_path: Path) -> None:
    settings = ServeSettings(data=str(tmp_path))
    request = VideoRequest("a person nods", FRAMES, SIDE, SIDE, FPS, 4, 1.0, 7)
    job = Job("video_1", "team-a", "req_1", Target(BASE), request, "in_progress", 99, attempt=1, fence=1, created_at=0)
    frames, _ = decode_mp4(colour_clip(3))
    uri, digest = ClipWriter(settings.clips_location, BASE_SHA256, open_signer(settings)).write(job, frames)
    video = storage.read_bytes(storage.join(settings.clips_location, uri))
    assert storage.sha256_bytes(video) == digest
    boxes = []
    at = 0
    while at < len(video):
        boxes.append(video[at + 4 : at + 8])
        at += int.from_bytes(video[at : at + 4], "big")
    assert boxes.index(b"moov") < boxes.index(b"mdat")
    assert provenance.read(video).state == provenance.VALID
    stored, fps = decode_mp4(video)
    assert fps == FPS
    np.testing.assert_array_equal(stored, decode_mp4(encode_mp4(frames, FPS))[0])
