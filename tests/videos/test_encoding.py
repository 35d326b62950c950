"""Delivered MP4s are small, stay within their H.264 level, and can be continued without visible loss.

`encode_for_delivery` encodes the videos that users receive, and `encode_mp4` is the nearly lossless encoder of a
training job's clips. In a chain, each clip starts from the last frame of the one before, so appending five frames adds
four.
"""

from __future__ import annotations

import cv2
import numpy as np
import pytest

from benchmarks.bench_delivery import chain_psnr, with_grain
from magicid.clips.mp4 import decode_mp4, encode_mp4, open_mp4, pan_photo
from magicid.videos.encoding import encode_for_delivery
from tests.real_faces import photo

# The High profile's limits from tables of H.264, by `level_idc`.
MAX_MBITS = {10: 0.08, 11: 0.24, 12: 0.48, 13: 0.96, 20: 2.5, 21: 5, 22: 5, 30: 12.5, 31: 17.5, 32: 25, 40: 25}


def checked_level(video, fps):
    """Return a video's level as the decoder reads it, after checking that it allows the video's bit rate."""
    with open_mp4(video) as container:
        codec = container.streams.video[0].codec_context
        sizes = [packet.size for packet in container.demux(video=0) if packet.size]
        assert (codec.profile, codec.level) == ("High", codec.extradata[3])
        assert 8 * np.mean(sizes) * fps / 1e6 <= MAX_MBITS[codec.level]
        return codec.level


@pytest.mark.slow
@pytest.mark.parametrize(("grain", "min_psnr"), [(0, 40), (4, 34)])
def test_a_704p_video_takes_a_fifth_of_the_bytes_of_a_jobs_clip(grain, min_psnr):
    frames = with_grain(pan_photo(photo("c"), 61, 704, 1280, seed=0)[:25], grain)
    video = encode_for_delivery(frames, 24)
    assert len(video) <= len(encode_mp4(frames, 24)) / 5
    assert cv2.PSNR(frames, decode_mp4(video)[0]) > min_psnr
    assert checked_level(video, 24) == 31
    assert video.index(b"moov") < video.index(b"mdat")


@pytest.mark.parametrize("side", [48, 256])
def test_the_level_rises_with_a_chain_of_noise_whose_earlier_frames_never_change(side):
    noise = np.random.default_rng(0).integers(0, 256, (3, 5, side, side, 3), np.uint8)
    video = encode_for_delivery(np.zeros_like(noise[0]), 24)
    first_level = checked_level(video, 24)
    for clip in noise:
        before = decode_mp4(video)[0]
        video = encode_for_delivery(clip, 24, after=video)
        np.testing.assert_array_equal(decode_mp4(video)[0][:-4], before)
    assert checked_level(video, 24) > first_level


def test_a_video_of_an_earlier_version_is_continued_at_the_smaller_size():
    frames = pan_photo(photo("c"), 41, 256, 448, seed=0)
    stored = encode_mp4(frames[:37], 24)
    joined = encode_for_delivery(frames[36:], 24, after=stored)
    assert len(joined) < len(stored) / 3
    assert cv2.PSNR(frames, decode_mp4(joined)[0]) > 38


@pytest.mark.slow
def test_a_chain_loses_less_than_with_the_nearly_lossless_encoder():
    frame = cv2.resize(photo("c"), (448, 448))
    assert chain_psnr(frame, 24, encode_for_delivery) > max(35, chain_psnr(frame, 24, encode_mp4))
