"""Continuing a video keeps its frames, and repeats none."""

from __future__ import annotations

import numpy as np
import pytest

from magicid.clips import mp4
from magicid.clips.mp4 import decode_mp4, encode_mp4
from magicid.errors import MagicIDError, StorageError
from magicid.videos.joining import MAX_JOINED_FRAMES, check_length, join, read_tail


def brightening(count, side=32):
    """Return textured frames whose mean brightness gives their number."""
    texture = np.random.default_rng(0).integers(0, 41, (side, side, 1)).repeat(3, 2)
    return np.stack([np.roll(texture, number, 0) + 4 * number for number in range(count)]).astype(np.uint8)


def numbers(frames):
    return np.round((frames.mean((1, 2, 3)) - 20) / 4).tolist()


@pytest.mark.parametrize("side", [32, 256])
def test_a_chain_has_each_frame_once_and_never_changes_the_earlier_frames(side):
    frames = brightening(17, side)
    video = encode_mp4(frames[:5], 24)
    for start in (4, 8, 12):
        before = decode_mp4(video)[0]
        tail = read_tail(video)
        assert (tail.frames, tail.fps) == (start + 1, 24)
        np.testing.assert_array_equal(tail.last_frame, before[-1])
        video = join(video, frames[start : start + 5], 24)
        np.testing.assert_array_equal(decode_mp4(video)[0][: start + 1], before)
    assert numbers(decode_mp4(video)[0]) == list(range(17))


def test_a_video_with_other_encoder_settings_is_reencoded_only_once(monkeypatch):
    frames = brightening(41)
    with monkeypatch.context() as earlier:
        earlier.setattr(mp4, "X264", {"crf": "12"})
        video = encode_mp4(frames[:33], 8)
    once = join(video, frames[32:37], 8)
    twice, fps = decode_mp4(join(once, frames[36:], 8))
    assert (numbers(twice), fps) == (list(range(41)), 8)
    np.testing.assert_array_equal(twice[:37], decode_mp4(once)[0])


def test_bad_input_is_rejected():
    check_length(MAX_JOINED_FRAMES - 4, 5)
    with pytest.raises(MagicIDError, match="the limit is"):
        check_length(MAX_JOINED_FRAMES - 3, 5)
    with pytest.raises(StorageError, match="cannot decode"):
        read_tail(b"text")
    with pytest.raises(ValueError, match="the clip is 48x48"):
        join(encode_mp4(brightening(5), 8), brightening(5, 48), 8)
