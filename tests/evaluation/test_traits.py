"""Tests the metric `traits`, which is 1 if a clip shows a cartoon person's hair, skin, beard and glasses correctly.

A look is the vector of `PARAMETERS` from which a person is rendered. A network reads the traits from the clip, and they
are compared with a look or with photos. `trait_colours` covers only the colours, and the `true_` columns compare with
`true_look`.
"""

import re
from dataclasses import replace

import pytest
from rich.console import Console

from magicid import recipe
from magicid.evaluation import results, table
from magicid.evaluation.metrics import Metrics, Sample
from magicid.evaluation.report import comparison
from magicid.schema import MetricRow
from magicid.world.people import PARAMETERS
from magicid.world.renderer import render_clips, render_photos, sample_people
from tests.source_modules import MODULES, ROOT

(LOOK,) = sample_people(1, 9_000_031)
(FRAMES,) = render_clips(LOOK[None], [0], [1], [5]).frames


@pytest.fixture(scope="module")
def metrics():
    others = {f"evaluation.{key}": "" for key in ("identity", "motion", "pose", "classifier")}
    return Metrics.from_recipe(recipe.load("demo", {**others, "evaluation.traits": "world:traits"}))


@pytest.mark.parametrize("changed", [None, "shirt", "skin_tone", "glasses", "beard"])
def test_one_wrong_trait_fails_a_clip_against_the_parameters_and_the_photos(metrics, changed):
    look = LOOK.copy()
    if changed:
        position = PARAMETERS.index(changed)
        look[position] = look[position] < 0.5
    samples = [Sample(FRAMES, 8, look=look), Sample(FRAMES, 8, photos=list(render_photos(look, 5, 1)))]
    assert [row["traits"] for row in metrics.measure_many(samples)] == [changed in (None, "shirt")] * 2
    assert metrics.measure_many(samples)[0]["trait_colours"] == (changed != "skin_tone")


def test_the_renderers_truth_is_a_further_column(metrics):
    look = LOOK.copy()
    glasses = PARAMETERS.index("glasses")
    look[glasses] = look[glasses] < 0.5
    (row,) = metrics.measure_many([Sample(FRAMES, 8, photos=list(render_photos(LOOK, 5, 1)), true_look=look)])
    assert (row["traits"], row["true_traits"], row["true_trait_colours"]) == (1, 0, 1)


def test_photos_may_differ_in_shape(metrics):
    first, *others = render_photos(LOOK, 5, 1)
    assert metrics.looks_at_photos
    assert metrics.measure(FRAMES, 8, "", photos=[first[:, 4:-4], *others])["traits"] == 1


def test_a_clip_without_a_known_person_is_not_measured(metrics):
    row = metrics.measure(FRAMES, 8, "")
    assert (row["traits"], row["error"]) == (None, None)


@pytest.mark.parametrize("traits", [None, 1.0])
def test_the_summary_and_the_report_show_the_column_only_if_it_was_measured(traits):
    row = MetricRow("", "bruno", "base", "nods", 0, 0.5, 1.0, 8.0, 0.9, 8, 13, 48, 48, None, traits=traits)
    rows = [replace(row, clip_id=str(seed), seed=seed) for seed in range(12)]
    console = Console(width=80, record=True)
    console.print(table.render(rows))
    text = console.export_text()
    assert ("traits" in text) == ("traits" in comparison.shown(comparison.lines(rows, {}))) == bool(traits)
    assert re.search(r"bruno\s+base model +12 +0.50 .*8.00 .*0.90.*" + ("100%" if traits else ""), text)


def test_results_without_the_column_still_open():
    assert {row.traits for row in results.read([str(ROOT / "docs/results/test-recipe.parquet")])} == {None}


def test_no_loss_or_reward_uses_the_network():
    uses = re.compile(r"(world|weights|metrics)[.:/]traits|TraitReader|TraitMetrics|import .*\btraits\b")
    users = {name for name, file in MODULES.items() if uses.search(file.read_text())}
    allowed = (
        "magicid.evaluation.",
        "magicid.laboratory.colours",  # It only compares the colour flag with the network.
        "magicid.recipe.evaluation",
        "magicid.world.traits",
        "magicid.world.training.traits",
    )
    assert {name for name in users if not name.startswith(allowed)} == set()
    for name in recipe.shipped():
        assert "world:traits" not in recipe.load(name).model_dump_json(exclude={"evaluation"})
