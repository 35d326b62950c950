"""Tests when evaluation clips flag an adapter, and when a few pass so clearly that evaluation can stop early.

`measure` takes the adapter's clips and then the base model's. The adapter is flagged if it clearly keeps less than 70%
of the base model's motion (`dynamic_magnitude`) or 80% of its prompt score. By default, a clip here has a face
similarity of 0.6, a motion of 10 and the photos' skin colour.
"""

from dataclasses import replace

import pytest

from magicid import recipe
from magicid.evaluation._criteria import measure, passes_clearly
from magicid.schema import MetricRow

SETTINGS = recipe.load("wan-480p").evaluation
COLOURS = {"colours": {"skin": [70, 15, 20]}, "photo_colours": {"skin": [[70, 15, 20]]}}


def clips(count=12, **columns):
    """Return good clips. Each of `columns` lists values, which repeat."""
    good = MetricRow("c", "ada", "hpo", "p", 0, 0.6, 1, 10, None, 8, 1, 9, 9, None, **COLOURS)
    return [
        replace(good, seed=seed, **{name: values[seed % len(values)] for name, values in columns.items()})
        for seed in range(count)
    ]


@pytest.mark.parametrize(
    ("metric", "values", "codes"),
    [
        ("dynamic_magnitude", [0.3], ["low_motion"]),
        ("dynamic_magnitude", [4, 8], ["low_motion"]),
        ("dynamic_magnitude", [9], []),
        ("dynamic_magnitude", [1, 1, 18], []),  # These vary too much to confirm a loss.
        ("prompt_score", [7], ["low_prompt_score"]),
        ("clip_t", [7], ["low_prompt_score"]),
        ("siglip_t", [7], ["low_prompt_score"]),
        ("clip_t", [9], []),
    ],
)
def test_a_clear_loss_against_the_base_model_is_flagged(metric, values, codes):
    found = measure(SETTINGS, clips(**{metric: values}), clips(**{metric: [10]}))
    assert [problem.code for problem in found.problems] == codes


def test_a_difference_that_light_explains_is_a_hint_and_no_problem():
    rows = clips(colours=[{"skin": [45, 11, 14]}], light=[[35, 0, 0]], photo_light=[[55, 0, 0]])
    found = measure(SETTINGS, rows, clips())
    assert (found.problems, [hint.code for hint in found.hints]) == ([], ["skin_light"])


@pytest.mark.parametrize(
    "doubt",
    [
        {"face_sim": [0.45]},
        {"face_sim": [0.9, 0.9, 0.9, 0.3]},
        {"dynamic_magnitude": [5, 11]},
        {"clip_t": [22, 28]},
        {"colours": [{"skin": [60, 15, 20]}]},
        {"colours": [{}]},
        {"error": [None, "out of memory"]},
    ],
    ids=str,
)
def test_a_narrow_pass_of_any_criterion_is_not_clear(doubt):
    rows = clips(4, **doubt)
    base = clips(clip_t=[30])
    assert measure(SETTINGS, rows, base).problems == []
    assert not passes_clearly(SETTINGS, rows, base)


def test_a_clear_pass_needs_four_clips_and_those_of_the_base_model():
    assert passes_clearly(SETTINGS, clips(4), clips())
    assert passes_clearly(SETTINGS, clips(8, face_sim=[0.45]), clips())
    assert not passes_clearly(SETTINGS, clips(3), clips())
    assert not passes_clearly(SETTINGS, clips(4), [])
