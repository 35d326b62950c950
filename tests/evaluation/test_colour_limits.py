"""Tests how far skin and hair in generated clips may differ from a person's photos before the adapter is flagged.

Colours are CIELAB, and clips and photos have the same light. A code that ends in `_colour` flags the adapter, whereas a
code that ends in `_light` is only a hint. "hpo" is the final adapter, and "sft" that of the earlier training stage.
Evaluation stops after four clips if they pass clearly, and `clips_needed` otherwise asks for more.
"""

from dataclasses import replace

import pytest

from magicid import recipe
from magicid.evaluation._colour_error import colour_error
from magicid.evaluation._criteria import measure
from magicid.evaluation._early_stop import clips_needed
from magicid.schema import MetricRow

SETTINGS = recipe.load("wan-480p").evaluation
GREY = [50, 0, 0]
GOOD = MetricRow("c", "ada", "hpo", "p", 0, 0.6, 1, None, None, 8, 1, 9, 9, None, light=GREY, photo_light=GREY)


def clips(part, photo, clip, method="hpo"):
    """Return four verified clips with the colour `clip`, and three photos around the colour `photo`."""
    photos = [[photo[0] + step, *photo[1:]] for step in (-2, 0, 2)]
    row = replace(GOOD, method=method, colours={part: clip}, photo_colours={part: photos})
    return [replace(row, seed=SETTINGS.seed + number) for number in range(4)]


def codes(rows, sft_rows=()):
    found = measure(SETTINGS, rows, [], sft_rows)
    return [each.code for each in (*found.problems, *found.hints)]


def with_luminance(lightness, factor):
    """Return clips whose skin has `factor` times the luminance of photos with this CIELAB lightness."""
    return clips("skin", [lightness, 15, 17], [(lightness + 16) * factor ** (1 / 3) - 16, 15, 17])


@pytest.mark.parametrize(
    ("photo", "clip", "expected"),
    [
        pytest.param([20, 1, 1], [8, 1, 1], [], id="similar"),
        pytest.param([36, -1, -3], [6, 1, -1], ["hair_light"], id="black under the sky"),
        pytest.param([70, 7, 10], [40, 8, 13], ["hair_light"], id="brown in the sun"),
        pytest.param([8, 1, 1], [65, 6, 28], ["hair_colour"], id="black turned blond"),
    ],
)
def test_only_a_gross_difference_of_the_hair_is_flagged(photo, clip, expected):
    rows = clips("hair", photo, clip)
    assert codes(rows) == expected
    assert codes([replace(row, light=None, photo_light=None) for row in rows]) == expected


@pytest.mark.parametrize("lightness", [20, 30, 40, 55, 70])
def test_every_skin_tone_may_change_by_the_same_factor_of_luminance(lightness):
    flagged = [factor for factor in (0.5, 0.6, 1.2, 1.55, 1.7, 2) if codes(with_luminance(lightness, factor))]
    assert flagged == [0.5, 1.7, 2]


@pytest.mark.parametrize("chroma", [8, 16, 30])
def test_every_skin_tone_may_change_by_the_same_factor_of_chroma(chroma):
    def skin(factor):
        return [55, 0.6 * chroma * factor, 0.8 * chroma * factor]

    assert [factor for factor in (0.35, 0.5, 1.7, 2) if codes(clips("skin", skin(1), skin(factor)))] == [0.35, 2]


@pytest.mark.parametrize(("lightness", "expected", "needed"), [(54, [], 4), (50, [], 8), (40, ["skin_colour"], 8)])
def test_the_clips_of_sft_change_neither_the_verdict_nor_the_early_stop(lightness, expected, needed):
    photo = [60, 15, 18]
    own = clips("skin", photo, [lightness, 15, 18])
    base = clips("skin", photo, photo, "base")
    for sft in ([], clips("skin", photo, photo, "sft")):
        assert codes(own, sft) == expected
        assert clips_needed(SETTINGS, base + sft + own, own) == needed


def test_hpo_is_blamed_only_if_sft_had_the_right_colour():
    right, wrong = (with_luminance(50, factor) for factor in (1, 2))
    assert [measure(SETTINGS, wrong, [], sft).problems[0].cause for sft in (right, wrong, [])] == ["hpo_colour", "", ""]


def test_the_colour_error_is_relative_for_skin_and_absolute_for_hair():
    assert [colour_error(with_luminance(level, 2)[0]) for level in (30, 70)] == pytest.approx([22.35] * 2, abs=0.01)
    assert colour_error(clips("hair", [10, 0, 0], [13, 4, 0])[0]) == 5
    assert colour_error(GOOD) is None
