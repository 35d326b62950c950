"""Sampled frames look as they do in a player, whatever the file's format, flags and damage."""

from __future__ import annotations

import av
import cv2
import numpy as np
import pytest

from magicid.errors import MagicIDError
from magicid.people.video_stills import _video_files
from magicid.people.video_stills._video_files import sample_frames
from magicid.people.video_stills.video_display import without_black_bars
from tests.people.video_stills.damaged_videos import zero_packet

RATE = 25
INTERLACED = {"flags": "+ildct+ilme", "x264-params": "bff=1"}
TEXTURE = cv2.resize(np.random.default_rng(0).integers(40, 220, (8, 32), np.uint8), (256, 64))[..., None].repeat(3, 2)
PAN = np.stack([np.roll(TEXTURE, 2 * index, axis=1)[:, :96] for index in range(121)])  # Every frame is different.


def write(path, frames=PAN, codec="libx264", *, prepare=lambda stream: None, muxer=None, first=0, **options):
    """Write RGB arrays or video frames. `prepare` changes the stream, and `first` is the first frame's timestamp."""
    with av.open(path, "w", container_options=muxer) as container:
        quality = {"crf": "4"} if codec.startswith("lib") else {}  # FFmpeg's own encoders have no such option.
        stream = container.add_stream(codec, rate=RATE, options={**quality, "qmax": "4", "g": "20", **options})
        frames = [av.VideoFrame.from_ndarray(each) if isinstance(each, np.ndarray) else each for each in frames]
        stream.codec_context.height = frames[0].height
        stream.codec_context.width = frames[0].width
        prepare(stream)
        for timestamp, frame in enumerate(frames, first):
            frame.pts = timestamp
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def shown(frames):
    """Return each frame's index in `PAN`, after checking that it is undamaged."""
    errors = [np.abs(PAN[..., 1] - pixels[..., 1].astype(np.int16)).mean((1, 2)) for pixels in frames.values()]
    assert max(map(min, errors)) < 3
    return [int(each.argmin()) for each in errors]


@pytest.mark.parametrize(
    ("name", "codec", "options"),
    [
        ("a.MTS", "libx264", {"muxer": {"mpegts_m2ts_mode": "1"}, "first": 900, **INTERLACED}),
        ("a.m2ts", "libx264", {"x264-params": "open-gop=1:b-adapt=0", "g": "7"}),
        ("a.mov", "libx265", {"x265-params": "log-level=none", "preset": "ultrafast", "g": "7"}),
        ("a.mpg", "mpeg2video", {"bf": "2", "g": "7"}),
        ("a.webm", "libvpx-vp9", {"deadline": "realtime", "muxer": {"live": "1"}}),
        ("a.avi", "mpeg4", {"bf": "2"}),
        ("a.wmv", "wmv2", {}),
        ("a.flv", "flv", {}),
    ],
)
def test_samples_are_evenly_spaced_in_every_format(tmp_path, name, codec, options):
    video = write(tmp_path / name, PAN, codec, **options)
    for step in (6, 40):
        frames = sample_frames(video, 120 // step + 1, pytest.fail)
        np.testing.assert_allclose(shown(frames), range(0, 121, step), atol=2)
        np.testing.assert_allclose(RATE * np.array(list(frames)), range(0, 121, step), atol=2)


def test_joined_recordings_are_sampled_in_their_order(tmp_path):
    video = tmp_path / "a.mts"
    video.write_bytes(b"".join(write(video, part).read_bytes() for part in (PAN[:50], PAN[50:])))
    assert shown(sample_frames(video, 5)) == [0, 30, 60, 90, 120]


def test_a_trimmed_video_hides_its_first_frames(tmp_path):
    assert shown(sample_frames(write(tmp_path / "a.mov", first=-10), 3, pytest.fail)) == [10, 65, 120]


def test_metadata_need_not_be_utf8(tmp_path):
    video = write(tmp_path / "a.mov", prepare=lambda stream: stream.metadata.update(handler_name="Piste vid_o"))
    before, after = video.read_bytes().split(b"vid_o")
    video.write_bytes(before + "vidéo".encode("mac_roman") + after)
    assert shown(sample_frames(video, 2)) == [0, 120]


@pytest.mark.parametrize(("packet", "next_keyframe"), [(0, 20), (65, 80), (119, 120)])
def test_damage_is_skipped_up_to_the_next_keyframe(tmp_path, packet, next_keyframe):
    video = write(tmp_path / "a.mp4", bf="0")
    warnings = []
    zero_packet(video, packet)
    assert shown(sample_frames(video, 121, warnings.append)) == [*range(packet), *range(next_keyframe, 121)]
    assert "damaged and were skipped" in warnings[0]


def test_damaged_frames_are_used_if_there_are_hardly_any_others(tmp_path):
    video = write(tmp_path / "a.mp4", g="250", bf="0")
    warnings = []
    zero_packet(video, 3)
    assert len(sample_frames(video, 12, warnings.append)) == 12
    assert "most of the video is damaged" in warnings[0]


@pytest.mark.parametrize(("name", "muxer"), [("a.mp4", {"movflags": "faststart"}), ("a.mkv", None)])
def test_an_incomplete_copy_gives_its_first_part(tmp_path, name, muxer):
    video = write(tmp_path / name, muxer=muxer)
    warnings = []
    video.write_bytes(video.read_bytes()[: video.stat().st_size // 2])
    assert len(shown(sample_frames(video, 12, warnings.append))) >= 11
    assert "ends after 2 of its 5 seconds" in warnings[0]


def test_a_lost_middle_part_is_reported(tmp_path):
    video = write(tmp_path / "a.mkv", bf="0")
    warnings = []
    zero_packet(video, 40)
    assert shown(sample_frames(video, 121, warnings.append)) == [*range(40), *range(60, 121)]
    assert "no frames for 0.8 seconds" in warnings[0]


def test_a_stream_without_its_start_begins_at_a_keyframe(tmp_path):
    video = write(tmp_path / "a.mts")
    video.write_bytes(video.read_bytes()[video.stat().st_size // 10 :])
    warnings = []
    assert shown(sample_frames(video, 121, warnings.append)) == list(range(20, 121))
    assert "damaged and were skipped" in warnings[0]


def test_the_decoded_frames_are_limited_in_number_and_size(tmp_path, monkeypatch):
    video = write(tmp_path / "a.mp4", g="250", bf="0")
    warnings = []
    monkeypatch.setattr(_video_files, "_MAX_DECODED", 30)
    assert shown(sample_frames(video, 3, warnings.append)) == [0, 15, 30]
    assert "90 of its 121 frames were skipped" in warnings[0]
    monkeypatch.setitem(_video_files._DECODER_OPTIONS, "max_pixels", "1000")
    with pytest.raises(MagicIDError, match="no video frames"):
        sample_frames(video, 3)


@pytest.mark.parametrize("turns", range(4))
def test_the_mirror_flag_applies_after_the_rotation(tmp_path, turns):
    video = write(tmp_path / "a.mov", PAN[:1], prepare=lambda each: each.set_display_rotation(90 * turns, hflip=True))
    np.testing.assert_allclose(sample_frames(video, 1)[0], np.fliplr(np.rot90(PAN[0], turns)), atol=8)


def test_an_interlaced_video_has_no_combs(tmp_path):
    fields = PAN[:40:8].copy()
    fields[:, ::2] = PAN[4:40:8, ::2]
    assert shown(sample_frames(write(tmp_path / "a.mov", fields, **INTERLACED), 5)) == [0, 8, 16, 24, 32]


@pytest.mark.parametrize(
    ("size", "ycbcr", "options"),
    [
        ((720, 1280), (51, 109, 212), {}),  # The red of 75% colour bars in BT.709
        ((720, 1280), (51, 109, 212), INTERLACED),
        ((576, 720), (65, 100, 212), {}),  # The same in BT.601
        ((720, 1280), (65, 100, 212), {"colorspace": "smpte170m", **INTERLACED}),
        ((64, 64), (41, 106, 224), {"colorspace": "bt709", "color_range": "pc", **INTERLACED}),
    ],
)
def test_colours_follow_the_tags_or_else_the_size(tmp_path, size, ycbcr, options):
    planes = np.full((3, *size), np.uint8(ycbcr)[:, None, None])
    video = write(tmp_path / "a.mp4", [av.VideoFrame.from_ndarray(planes, "yuv444p")], **options)
    np.testing.assert_allclose(sample_frames(video, 1)[0].mean((0, 1)), (191, 0, 0), atol=3)


def test_hlg_is_shown_with_its_system_gamma(tmp_path):
    """In BT.2408, a grey card is at 38% of the signal and shows 26 of 203 cd/m2, which is 100 in sRGB."""
    card = np.full((1, 32, 32, 3), 97, np.uint8)
    video = write(tmp_path / "a.mov", card, color_trc="arib-std-b67", color_primaries="bt2020")
    assert sample_frames(video, 1)[0].mean() == pytest.approx(100, abs=3)


@pytest.mark.parametrize(("rows", "columns", "black"), [((0, 0), (101, 101), 0), ((9, 13), (7, 7), 16)])
def test_black_bars_are_removed_despite_compression(tmp_path, rows, columns, black):
    boxed = np.pad(PAN, ((0, 0), rows, columns, (0, 0)), constant_values=black)
    frames = without_black_bars(sample_frames(write(tmp_path / "a.mp4", boxed, crf="30", qmax="51"), 48))
    assert {pixels.shape for pixels in frames.values()} == {PAN[0].shape}


def test_a_dark_background_and_a_passing_shadow_are_no_bars():
    head = cv2.circle(np.zeros((200, 200, 3), np.uint8), (100, 100), 60, (200, 160, 140), -1)
    shadow = PAN[0] * (np.arange(96) > 20)[:, None]
    frames = {0: head, 1: shadow, 2: PAN[0], 3: np.zeros((8, 8, 3), np.uint8)}
    np.testing.assert_equal(without_black_bars(frames), frames)
