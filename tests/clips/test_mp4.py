"""MP4 round trips keep frames and frame rate, photos become clips, and errors name the broken file."""

from __future__ import annotations

import platform
import subprocess
import sys
from pathlib import Path

import cv2
import numpy as np
import pytest

from magicid.clips import mp4
from magicid.clips._h264 import X264
from magicid.clips.mp4 import decode_mp4, encode_mp4, inflate_photo, pan_photo, read_clip
from magicid.errors import StorageError
from magicid.evaluation.report.media import preview
from magicid.storage import sha256_bytes, write_bytes
from tests.real_faces import photo as real_photo


def moving_square(frames: int = 13, size: int = 48) -> np.ndarray:
    """Return a clip of an orange square that moves 2 px per frame over a smooth background."""
    y, x = np.mgrid[:size, :size] / size
    background = np.stack([80 + 90 * x, 90 + 100 * y, 160 - 60 * x], -1)
    clip = np.repeat(background[None], frames, axis=0)
    for t in range(frames):
        clip[t, 16:32, 2 * t : 2 * t + 16] = (230, 140, 40)
    return clip.astype(np.uint8)


@pytest.mark.parametrize("fps", [8, 24])
def test_a_small_clip_round_trips(fps: int) -> None:
    frames = moving_square()
    decoded, decoded_fps = decode_mp4(encode_mp4(frames, fps))
    assert decoded_fps == fps
    assert decoded.shape == frames.shape
    assert decoded.dtype == np.uint8
    error = np.abs(decoded.astype(int) - frames)
    assert error.mean() < 2.0
    assert np.abs(decoded.mean((0, 1, 2)) - frames.mean((0, 1, 2))).max() < 1.0  # no colour shift


def test_flat_colours_round_trip_within_three_levels() -> None:
    for colour in [(255, 0, 0), (0, 255, 0), (0, 0, 255), (250, 250, 250), (12, 12, 12)]:
        frames = np.full((5, 32, 32, 3), colour, np.uint8)
        decoded, _ = decode_mp4(encode_mp4(frames, 8))
        assert np.abs(decoded.astype(int) - frames).max() <= 3


@pytest.mark.parametrize("name", ["a1", "c"])
def test_the_quick_setting_for_large_frames_loses_less_than_half_a_decibel(monkeypatch, name) -> None:
    frames = pan_photo(real_photo(name), 33, 256, 320, seed=0)[:9]
    quick = encode_mp4(frames, 16)
    monkeypatch.setattr(mp4, "QUICK_X264", X264)
    slow = encode_mp4(frames, 16)
    assert quick != slow
    assert cv2.PSNR(frames, decode_mp4(quick)[0]) > cv2.PSNR(frames, decode_mp4(slow)[0]) - 0.5


def round_trip_hashes() -> list[str]:
    """Return the hashes of four encoded clips and a report's preview, and of their decoded frames."""
    encoded = [encode_mp4(moving_square(13, size), 8) for size in (48, 64, 96, 264)]
    encoded.append(preview(moving_square(13, 400), 8))
    return [sha256_bytes(content) for data in encoded for content in (data, decode_mp4(data)[0].tobytes())]


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can fill fresh memory with a pattern")
def test_encoding_and_decoding_are_deterministic_across_processes() -> None:
    """glibc's option M_PERTURB (-6) varies fresh memory, which exposes an encoder's reads of uninitialized memory."""
    code = (
        "import ctypes; from tests.clips.test_mp4 import round_trip_hashes\n"
        "for pattern in (85, 170, 255):\n"
        "    assert ctypes.CDLL(None).mallopt(-6, pattern) == 1\n"
        "    print(*round_trip_hashes())"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parents[2], text=True)
    assert printed.split() == round_trip_hashes() * 3


def test_one_frame_is_a_clip() -> None:
    decoded, fps = decode_mp4(encode_mp4(moving_square(1), 24))
    assert (len(decoded), fps) == (1, 24)


@pytest.mark.parametrize("shape", [(0, 16, 16, 3), (5, 15, 16, 3), (5, 16, 16, 4), (16, 16, 3)])
def test_invalid_frames_are_rejected(shape: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="must be"):
        encode_mp4(np.zeros(shape, np.uint8), 8)


@pytest.mark.parametrize("keep", [0, 100, 1500])
def test_a_truncated_clip_is_an_error_that_names_the_file(tmp_path, keep: int) -> None:
    data = encode_mp4(moving_square(), 8)
    assert len(data) > 2000
    write_bytes(tmp_path / "clip.mp4", data[:keep])
    with pytest.raises(StorageError, match=r"clip\.mp4"):
        read_clip(str(tmp_path / "clip.mp4"))


def test_text_is_not_a_clip() -> None:
    with pytest.raises(StorageError, match="cannot decode"):
        decode_mp4(b"this is a text" * 100)


def test_read_clip_reads_what_was_written(tmp_path) -> None:
    write_bytes(tmp_path / "clip.mp4", encode_mp4(moving_square(), 8))
    frames, fps = read_clip(str(tmp_path / "clip.mp4"))
    assert frames.shape == (13, 48, 48, 3)
    assert fps == 8


def test_a_photo_is_cropped_at_the_centre_and_repeated() -> None:
    photo = np.zeros((40, 80, 3), np.uint8)
    photo[:, 20:60] = (10, 200, 30)  # the centre square
    clip = inflate_photo(photo, 5, 40, 40)
    assert clip.shape == (5, 40, 40, 3)
    assert (clip == (10, 200, 30)).all()


def test_resizing_is_antialiased() -> None:
    checkerboard = (np.indices((64, 64)).sum(0) % 2 * 255).astype(np.uint8)
    clip = inflate_photo(np.repeat(checkerboard[..., None], 3, -1), 1, 16, 16)
    assert np.abs(clip.astype(int) - 127).max() <= 24


def test_a_panned_photo_moves_smoothly_and_depends_on_its_seed() -> None:
    photo = np.zeros((96, 96, 3), np.uint8)
    photo[40:56, 40:56] = (250, 120, 30)  # 8 px of 48, in the middle
    clip = pan_photo(photo, 25, 48, 48, seed=3)
    assert clip.shape == (25, 48, 48, 3)
    assert clip.dtype == np.uint8
    weight = clip[..., 0].astype(float)
    y, x = np.mgrid[:48, :48]
    centres = np.array([[(w * x).sum(), (w * y).sum()] / w.sum() for w in weight])
    away = np.abs(centres - 23.5)
    assert away.max(0) == pytest.approx([0.1 * 48, 0.083 * 48], abs=0.8), "by up to a tenth to each side, and no more"
    steps = np.linalg.norm(np.diff(centres, axis=0), axis=1)
    assert 0 < steps.max() < 3 * 0.15 * 48 / 8, "no jumps"
    assert np.array_equal(clip, pan_photo(photo, 25, 48, 48, seed=3))
    assert not np.array_equal(clip, pan_photo(photo, 25, 48, 48, seed=4))
