"""The watermark is faint, survives common edits, stays readable across releases, and can be replaced."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import cv2
import numpy as np
import pytest
from typer.testing import CliRunner

from magicid.adapters.provenance import Claim
from magicid.cli import app
from magicid.clips._tile_watermark import TileWatermarker, _lead, _with_check_symbol
from magicid.errors import MagicIDError
from magicid.videos._watermarks import Mark, Marking, find_marks, locate_marks, marking_from
from magicid.videos.encoding import encode_for_delivery
from tests.clips.video_edits import COMMON_EDITS, FPS, FURTHER_EDITS, SCREEN_EDITS, edited, scene
from tests.clips.watermarkers import CORNER, image_file

DIGITS = "3f9a1c0b7d2e"
NUMBER = int(DIGITS, 16)
CLAIM = Claim("base", "b" * 64, "28ae72f7565f+0123456789ab", "", video_id=f"video_{DIGITS}{'7' * 20}")
OWN = "tests.clips.watermarkers"
BUILT_IN = TileWatermarker()
PINNED = Path(__file__).parent / "watermark_version_1.png"


@pytest.fixture(scope="module")
def marked_video():
    return encode_for_delivery(BUILT_IN.embed(scene(38), NUMBER), FPS)


@pytest.mark.slow
@pytest.mark.parametrize("edit", [*COMMON_EDITS, *SCREEN_EDITS, "mirrored", "portrait with bars"])
def test_the_mark_survives_an_edit(marked_video, edit):
    assert find_marks(edited(marked_video, *(COMMON_EDITS | SCREEN_EDITS | FURTHER_EDITS)[edit])) == [DIGITS]


def test_version_1_of_the_pattern_stays_readable():
    """Published videos carry this pattern. Never replace the file."""
    assert find_marks(PINNED.read_bytes()) == [DIGITS]


@pytest.mark.parametrize(("height", "width"), [(256, 256), (832, 480), (480, 1664), (704, 1280)])
@pytest.mark.parametrize("number", [0, 2**48 - 1])
def test_any_number_is_read_from_frames_of_any_size_and_from_their_mirror_image(height, width, number):
    marked = BUILT_IN.embed(scene(1, height, width), number)
    assert BUILT_IN.read(marked) == BUILT_IN.read(marked[:, :, ::-1]) == number


def test_the_mark_keeps_the_brightness_and_is_faintest_on_plain_areas():
    noise = np.random.default_rng(0).integers(20, 235, (1, 480, 832, 3), np.uint8)
    noise[0] = cv2.resize(noise[0, :60, :104], (832, 480))
    wall = np.full_like(noise, 150)
    for frames, least_psnr in ((noise, 44), (scene(1), 44), (wall, 50)):
        original = frames.copy()
        marked = BUILT_IN.embed(frames, NUMBER)
        np.testing.assert_array_equal(frames, original)
        assert cv2.PSNR(frames[0], marked[0]) > least_psnr
        assert ((marked.astype(float) - frames) @ (0.2126, 0.7152, 0.0722)).std() < 0.25


def test_the_mark_is_stronger_in_a_shadow_and_weaker_on_textured_skin():
    def strength(colour, texture=0):
        stripes = texture * (np.arange(448)[:, None] // 4 % 2)
        frames = np.broadcast_to(np.add(colour, stripes), (1, 256, 448, 3)).astype(np.uint8)
        return (BUILT_IN.embed(frames, NUMBER).astype(float) - frames).std()

    assert strength((20, 20, 20)) > 1.5 * strength((150, 150, 150))
    assert strength((180, 130, 110), texture=40) < 0.95 * strength((150, 150, 150), texture=40)


@pytest.mark.parametrize("seed", range(4))
def test_the_pattern_is_placed_where_the_frames_own_colours_resemble_it(seed):
    frame = cv2.resize(np.random.default_rng(seed).integers(140, 160, (30, 52, 3), np.uint8), (832, 480))
    change = BUILT_IN.embed(frame[None], NUMBER)[0].astype(float) - frame
    assert np.corrcoef(change.ravel(), frame.ravel())[0, 1] > 0.03


def test_unmarked_small_and_unreadable_files_have_no_mark(tmp_path):
    small = scene(1, 254, 832)
    np.testing.assert_array_equal(BUILT_IN.embed(small, NUMBER), small)
    frames = [scene(1)[0], small[0], np.zeros((480, 832, 3), np.uint8), np.zeros((8, 9000, 3), np.uint8)]
    for data in (*map(image_file, frames), b"", b"text", encode_for_delivery(scene(2), FPS)[:900]):
        assert find_marks(data) == []


def test_a_playlist_does_not_lead_to_other_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("marked.png").write_bytes(PINNED.read_bytes())
    assert find_marks(b"ffconcat version 1.0\nfile marked.png\n") == []


@pytest.mark.parametrize("image_format", ["jpeg", "webp"])
def test_a_compressed_image_keeps_the_mark(image_format):
    assert find_marks(image_file(BUILT_IN.embed(scene(1), NUMBER)[0], image_format)) == [DIGITS]


def test_a_joined_video_gives_each_parts_number_and_no_mixture():
    frames = scene(9, 256, 448)
    first = encode_for_delivery(BUILT_IN.embed(frames[:5], NUMBER), 4)
    joined = encode_for_delivery(BUILT_IN.embed(frames[4:], 0xABCDEF012345), 4, after=first)
    assert find_marks(edited(joined, [], 23)) == [DIGITS, "abcdef012345"]


def test_a_mark_is_reported_for_the_seconds_that_carry_it(tmp_path):
    frames = np.array(scene(14, 256, 448))
    for part in (slice(0, 2), slice(8, 12)):
        frames[part] = BUILT_IN.embed(frames[part], NUMBER)
    (tmp_path / "video.mp4").write_bytes(encode_for_delivery(frames, 4))
    arguments = ["provenance", str(tmp_path / "video.mp4")]
    text = CliRunner().invoke(app, arguments).output
    assert "  found in 0 to 1 s, 2 to 3 s\n  not found in 1 to 2 s, 3 to 3.5 s\n" in text
    (mark,) = json.loads(CliRunner().invoke(app, [*arguments, "--json"]).stdout)["watermarks"]
    assert (mark["found_in"], mark["not_found_in"]) == ([[0, 1], [2, 3]], [[1, 2], [3, 3.5]])
    assert locate_marks(PINNED.read_bytes()) == [Mark(DIGITS)], "an image has no seconds"


@pytest.mark.parametrize(("needed_frames", "end"), [(2, 2), (4, 4)])
def test_a_weak_mark_is_not_attributed_to_each_second_of_its_stretch(monkeypatch, needed_frames, end):
    monkeypatch.setattr(
        CORNER, "read", lambda frames: NUMBER if len(frames) == needed_frames and frames[0].max() > 99 else None
    )
    frames = np.zeros((6, 32, 32, 3), np.uint8)
    frames[0] = 255
    expected = Mark(DIGITS, somewhere_in=((0, end),), not_found_in=((end, 6),))
    assert locate_marks(encode_for_delivery(frames, 1), f"{OWN}:CORNER") == [expected]


@pytest.mark.parametrize(("height", "width", "axis"), [(480, 832, 0), (480, 832, 1), (832, 480, 1)])
def test_two_videos_side_by_side_are_both_named(height, width, axis):
    frames = scene(1, height, width)
    pair = [BUILT_IN.embed(frames, NUMBER)[0], BUILT_IN.embed(frames[:, ::-1].copy(), 0xABCDEF012345)[0]]
    assert sorted(find_marks(image_file(np.concatenate(pair, axis)))) == [DIGITS, "abcdef012345"]


@pytest.mark.parametrize("background", ["page with text", "wallpaper"])
def test_a_small_video_is_found_on_a_screen(background):
    marked = [
        cv2.resize(frame, (416, 240), interpolation=cv2.INTER_AREA) for frame in BUILT_IN.embed(scene(9), NUMBER)[::8]
    ]
    screen = np.full((900, 1200, 3), 250, np.uint8)
    if background == "wallpaper":
        screen = cv2.resize(np.random.default_rng(0).integers(0, 255, (9, 12, 3), np.uint8), (1200, 900))
    for row in range(560, 900, 24):
        cv2.putText(screen, "Comments on the video " * 5, (10, row), cv2.FONT_HERSHEY_SIMPLEX, 0.7, (0, 0, 0))
    frames = np.stack([screen] * 2)
    frames[:, 300:540, 700:1116] = marked
    assert BUILT_IN.read(frames) is None
    data = encode_for_delivery(frames, 2) if background == "wallpaper" else image_file(frames[0])
    assert find_marks(data) == [DIGITS]


@pytest.mark.parametrize("changed", list(itertools.combinations(range(5), 2)), ids=str)
def test_every_number_that_shares_three_symbols_is_a_rival(changed):
    """The search skips a value that is not among a symbol's best, so its result may be a near miss."""
    found = _with_check_symbol([5, 600, 70, 4000])
    first, second = changed
    for first_change in (2, 1001, 4095):
        data = [np.full(4096, value) for value in found[:4]]
        data[first] = (data[first] + first_change) % 4096
        if second < 4:  # Try every value of the second symbol, and keep the one that restores the check symbol.
            data[second] = np.arange(4096)
        words = np.stack(_with_check_symbol(data), axis=1)
        rival = next(word for word in words if tuple(np.flatnonzero(word != found)) == changed)
        matches = np.zeros((5, 4096))
        matches[range(5), found] = 2
        assert _lead(matches, found) == 4
        matches[changed, np.take(rival, changed)] = (3.5, 1)
        assert _lead(matches, found) == -0.5


def test_a_number_is_not_reported_if_another_matches_almost_as_well():
    """These numbers share three symbols, so each of them explains most of a mixture."""
    wall = np.full((1, 480, 832, 3), 150, np.uint8)
    first, second = (BUILT_IN.embed(wall, number) for number in (NUMBER, NUMBER + 1))
    assert BUILT_IN.read(np.concatenate([first, second])) is None
    assert BUILT_IN.read(np.concatenate([first, first, second])) == NUMBER


def test_a_mark_is_removed_from_the_frame_that_starts_a_continuation():
    (frame,) = scene(1)
    assert Marking().remove(frame) is frame
    cleaned = Marking().remove(BUILT_IN.embed(frame[None], NUMBER)[0])
    assert BUILT_IN.read(cleaned[None]) is None
    assert cv2.PSNR(frame, cleaned) > 50


def test_the_rest_of_a_mark_is_removed_too():
    marked_twice = BUILT_IN.embed(BUILT_IN.embed(scene(1), NUMBER), NUMBER)
    too_strong = ((marked_twice.astype(int) + BUILT_IN.embed(scene(1), NUMBER)) // 2).astype(np.uint8)
    assert BUILT_IN.read(Marking().remove(too_strong[0])[None]) is None


@pytest.mark.parametrize(("readable_passes", "removed"), [(1, 10), (2, 14), (9, 18)])
def test_removal_subtracts_the_whole_mark_and_then_40_percent_at_most_twice(monkeypatch, readable_passes, removed):
    readings = iter([NUMBER] * readable_passes + [None, NUMBER])
    monkeypatch.setattr(CORNER, "read", lambda _: next(readings))
    monkeypatch.setattr(CORNER, "embed", lambda frames, _: frames + np.array([10, -10, 10]))
    cleaned = Marking(f"{OWN}:CORNER").remove(np.array([[[100, 250, 3]]], np.uint8))
    assert cleaned.tolist() == [[[100 - removed, 255, 0]]]


@pytest.mark.parametrize(
    ("seconds", "marked", "expected"),
    [
        (2, "", "a b ab"),
        (3, "", "a b ab c bc abc abc abc"),
        (4, "", "a b ab c bc d cd abcd abcd abcd"),
        (5, "", "a b ab c bc d cd abcd abcd abcd e de bcde bcde bcde"),
        (3, "a", "a a a b c bc abc abc abc"),
    ],
)
def test_seconds_pairs_and_longer_stretches_are_read(monkeypatch, seconds, marked, expected):
    """Each letter is one second, and each word is one call of `read`.

    A stretch appears three times if the whole picture and its left and right halves are read.
    """
    stretches = []

    def read(frames):
        stretches.append("".join("abcde"[round(frame.mean() / 50)] for frame in frames))
        return NUMBER if stretches[-1] == marked else None

    monkeypatch.setattr(CORNER, "read", read)
    monkeypatch.setattr(TileWatermarker, "read", lambda *_: None)
    frames = np.stack([np.full((128, 256, 3), 50 * second, np.uint8) for second in range(seconds)])
    locate_marks(encode_for_delivery(frames, 1), f"{OWN}:CORNER")
    assert " ".join(stretches) == expected


def test_an_own_watermarker_gets_the_id_or_else_the_version_or_else_the_base_model():
    marking = marking_from(True, f"{OWN}:CORNER")
    black = np.zeros((1, 8, 8, 3), np.uint8)
    without_id = Claim(CLAIM.base, CLAIM.base_sha256, CLAIM.adapter_version, "")
    without_adapter = Claim(CLAIM.base, CLAIM.base_sha256, None, "")
    for claim, digits in ((CLAIM, DIGITS), (without_id, "28ae72f7565f"), (without_adapter, "b" * 12)):
        file = image_file(marking.apply(black, claim)[0])
        assert (find_marks(file, marking.path), find_marks(file)) == ([digits], [])
    assert DIGITS in find_marks(PINNED.read_bytes(), marking.path), "earlier videos have the built-in mark"


def test_a_bad_watermarker_is_named():
    assert marking_from(False, "") is None
    for is_on, path, problem in (
        (False, f"{OWN}:CORNER", "the watermark is off"),
        (True, "marker.py", "not an import path"),
        (True, "missing_package:MARKER", "cannot import"),
        (True, f"{OWN}:CornerWatermarker", "not a watermarker"),
        (True, f"{OWN}:image_file", "not a watermarker"),
    ):
        with pytest.raises(MagicIDError, match=problem):
            marking_from(is_on, path)
    with pytest.raises(MagicIDError, match="shape or dtype"):
        Marking(f"{OWN}:SHORTENING").apply(scene(2), CLAIM)


def test_the_provenance_command_shows_a_mark_as_a_hint(tmp_path):
    result = CliRunner().invoke(app, ["provenance", str(PINNED)])
    assert result.exit_code == 3
    assert f"watermark {DIGITS}" in result.output
    assert "a hint and no proof" in result.output
    (tmp_path / "own.png").write_bytes(image_file(CORNER.embed(scene(1), NUMBER)[0]))
    arguments = ["provenance", str(tmp_path / "own.png")]
    assert CliRunner().invoke(app, arguments).output == "none\n"
    assert DIGITS in CliRunner().invoke(app, [*arguments, "--watermarker", f"{OWN}:CORNER"]).output
