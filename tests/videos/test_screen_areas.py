"""The search for videos on a screen returns the rectangles that were drawn there."""

import numpy as np
import pytest

from magicid.videos._screen_areas import Area, video_areas

HEIGHT, WIDTH = 800, 1200  # Every fourth pixel of this screen is searched.
LARGE = Area(40, 60, 400, 300)
MEDIUM = Area(700, 80, 320, 200)
SMALL = Area(520, 520, 200, 160)


def noise(height, width):
    """Return a picture in which no colour prevails, and which has none of a page's colours."""
    return np.random.default_rng(0).integers(40, 200, (height, width, 3), np.uint8)


def part(picture, area):
    return picture[area.top : area.top + area.height, area.left : area.left + area.width]


def columns(colour_by_left_edge):
    background = np.empty((HEIGHT, WIDTH, 3), np.uint8)
    for left, colour in colour_by_left_edge.items():
        background[:, left:] = colour
    return background


def screen(*, still=(), moving=(), background=250):
    """Return three frames of a screen. Its moving areas change only in the last frame."""
    frames = np.empty((3, HEIGHT, WIDTH, 3), np.uint8)
    frames[:] = background
    for frame in frames:
        for area in (*still, *moving):
            part(frame, area)[:] = noise(area.height, area.width)
    for area in moving:
        part(frames[-1], area)[:] = noise(area.height, area.width) + 30
    return frames


def test_a_crop_has_the_areas_pixels():
    frames = np.arange(2 * 20 * 30 * 3).reshape(2, 20, 30, 3)
    area = Area(left=7, top=3, width=11, height=5)
    assert area.pixels == 55
    np.testing.assert_array_equal(area.crop(frames), frames[:, 3:8, 7:18])


@pytest.mark.parametrize(
    ("area", "halves"),
    [
        (Area(13, 7, 301, 140), [Area(13, 7, 150, 140), Area(163, 7, 150, 140)]),
        (Area(13, 7, 140, 301), [Area(13, 7, 140, 150), Area(13, 157, 140, 150)]),
        (Area(13, 7, 256, 256), [Area(13, 7, 256, 128), Area(13, 135, 256, 128)]),
        (Area(13, 7, 255, 200), []),
        (Area(13, 7, 600, 127), []),
    ],
)
def test_an_area_is_halved_along_its_longer_side_if_the_halves_can_hold_a_mark(area, halves):
    assert area.halves() == halves


@pytest.mark.parametrize(
    ("other", "overlap"),
    [
        (Area(13, 7, 30, 22), 1),
        (Area(21, 12, 50, 40), 22 * 17 / (660 + 2000 - 22 * 17)),
        (Area(15, 10, 6, 5), 30 / 660),
        (Area(43, 7, 30, 22), 0),
        (Area(13, 29, 30, 22), 0),
        (Area(90, 90, 5, 5), 0),
    ],
)
def test_the_overlap_is_the_intersection_over_the_union(other, overlap):
    area = Area(13, 7, 30, 22)
    assert area.overlap(other) == other.overlap(area) == pytest.approx(overlap)


@pytest.mark.parametrize(
    ("still", "moving", "expected"),
    [
        ([], [], []),
        ([SMALL, LARGE, MEDIUM], [], [LARGE, MEDIUM]),
        ([LARGE, MEDIUM], [SMALL], [LARGE, SMALL]),
        ([LARGE], [SMALL, MEDIUM], [LARGE, MEDIUM]),
        ([SMALL], [LARGE], [LARGE, SMALL]),
        ([Area(40, 60, 128, 128), Area(400, 60, 600, 124)], [], [Area(40, 60, 128, 128)]),
        ([Area(40, 40, 800, 716)], [], [Area(40, 40, 800, 716)]),
        ([Area(40, 40, 800, 720)], [], []),  # It fills 60% of the screen, so it is read with the whole picture.
    ],
)
def test_the_largest_picture_comes_first_and_then_the_largest_that_moves(still, moving, expected):
    assert video_areas(screen(still=still, moving=moving)) == expected


@pytest.mark.parametrize(("width", "is_another_video"), [(200, False), (196, True)])
def test_a_moving_part_of_a_picture_counts_separately_if_it_fills_less_than_half(width, is_another_video):
    inner = LARGE._replace(width=width)
    frames = screen(still=[LARGE])
    part(frames[-1], inner)[:] += 30
    assert video_areas(frames) == ([LARGE, inner] if is_another_video else [LARGE])


@pytest.mark.parametrize("channel", range(3))
@pytest.mark.parametrize(("change", "expected"), [(4, []), (-4, []), (5, [MEDIUM]), (-5, [MEDIUM])])
def test_on_a_wallpaper_only_a_change_above_the_compression_noise_is_motion(channel, change, expected):
    frames = screen(background=noise(HEIGHT, WIDTH))
    moving = part(frames[-1], MEDIUM)[..., channel]
    moving[:] = moving.astype(int) + change
    assert video_areas(frames) == expected


@pytest.mark.parametrize(("bar_px", "is_joined"), [(16, False), (20, True)])
def test_only_a_bar_of_at_least_20_pixels_joins_two_pictures(bar_px, is_joined):
    frames = screen(still=[LARGE, MEDIUM, Area(440, 100, 260, bar_px)])
    assert video_areas(frames) == ([Area(40, 60, 980, 300)] if is_joined else [LARGE, MEDIUM])


@pytest.mark.parametrize("colours", [[(0, 0, 30), (0, 30, 0), (30, 0, 0)], [(250, 0, 0), (0, 250, 250), (0, 0, 250)]])
def test_a_page_may_have_three_background_colours(colours):
    background = columns(dict(zip((0, 600, 900), colours, strict=True)))
    assert video_areas(screen(still=[LARGE, MEDIUM], background=background)) == [LARGE, MEDIUM]


@pytest.mark.parametrize(("height", "is_page"), [(188, False), (196, True)])
def test_a_plain_area_is_part_of_the_page_from_eight_percent_of_the_screen(height, is_page):
    plain = Area(40, 60, 400, height)
    frames = screen()
    for frame in frames:
        part(frame, plain)[:] = 10
    assert video_areas(frames) == ([] if is_page else [plain])


def test_a_fourth_background_colour_counts_as_a_picture():
    background = columns({0: 250, 480: 200, 800: 150, 1040: 100})
    assert video_areas(screen(background=background)) == [Area(1040, 0, 160, HEIGHT)]
