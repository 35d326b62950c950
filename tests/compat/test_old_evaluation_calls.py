"""The calls with which earlier releases measured clips and presented the results still work.

The tests use old import paths and signatures on purpose. `magicid.compat` maps them to the current code.
"""

from datetime import UTC, datetime

import numpy as np
import pytest
import typer
from magicid.report import build, comparison, pareto, reading, svg
from magicid.report.readiness import Kept, Problem, Readiness, State
from magicid.study import commands as study_commands

from magicid import cli
from magicid.evaluation import commands as evaluation_commands
from magicid.evaluation import figures, intervals, table
from magicid.evaluation.metrics import motion
from magicid.evaluation.metrics.sample import Sample, by_shape
from magicid.schema import STATIC_CLIP, TRAINED_CLIP, MetricRow, ScoredClip


def row(face_sim, setting=""):
    """Return the metrics of one clip of ada, with this face similarity and a motion (`dynamic_magnitude`) of 2."""
    return MetricRow(
        str(face_sim), "ada", "hpo", "a person", 0, face_sim, None, 2.0, None, 8, 5, 64, 64, None, setting=setting
    )


def test_estimates_are_computed_and_formatted():
    estimates = table.table([row(0.25), row(0.75), row(None)], seed=1)
    assert table.Estimate("ada", "hpo", "face_sim", 0.5, 0.25, 0.75, 2, 1) in estimates
    assert list(table.measured(estimates)) == comparison.shown(estimates) == ["face_sim", "dynamic_magnitude"]
    assert "| ada | hpo | 3 | 0.500 [0.250, 0.750] (1 null) |" in table.markdown(estimates)
    assert table.render(estimates).row_count == table.render(estimates=estimates).row_count == 1


@pytest.mark.parametrize(
    ("values", "expected"), [([], (None, None, None)), ([2], (2, None, None)), ([1, 3], (2, 1, 3))]
)
def test_the_bootstrap_returns_a_tuple(values, expected):
    assert intervals.bootstrap(values, seed=1) == expected


def test_figures_are_returned_as_pictures():
    sweep = [row(0.25, "hpo.beta=1"), row(0.75, "hpo.beta=10")]
    assert figures.by_setting(sweep, "hpo.beta")["png"].startswith(b"\x89PNG")
    assert b"<svg" in figures.identity_against_motion([row(0.5)])["svg"]


def test_clips_are_measured_and_grouped():
    frames = np.random.default_rng(0).integers(0, 255, (3, 64, 64, 3), np.uint8)
    sample = Sample(frames, 8)
    assert motion.dynamic_magnitude(frames, 8) == motion.MotionMetrics().measure([sample])[0]["dynamic_magnitude"]
    assert by_shape([sample, Sample(frames[:2], 8), sample]) == [[0, 2], [1]]


def test_the_fronts_have_only_generated_clips():
    rewards = [("best", TRAINED_CLIP, 2), ("worst", TRAINED_CLIP, 1), ("photo", STATIC_CLIP, 3)]
    clips = [
        ScoredClip(
            name, kind, "ada", "sft", "", "", 0, identity_reward=value, motion_reward=value, semantics_reward=value
        )
        for name, kind, value in rewards
    ]
    assert pareto.fronts(clips) == ({"best"}, {"worst"})


def test_an_axis_has_its_ticks_and_margins():
    assert [svg.label(value) for value in svg.ticks(-1, 1, count=2)] == ["−1", "0", "1"]
    assert svg.ticks(1, 1) == [1]
    assert (svg.LEFT, svg.RIGHT, svg.TOP, svg.BOTTOM) == (42, 10, 12, 34)


@pytest.mark.parametrize(
    ("view", "fields"),
    [
        (reading.Contents, "run recipe_name recipe_toml version begun ended people evaluation clips rejected"),
        (
            build.PersonView,
            "person anchor photos troubles methods takes prompts hero validation plot outcome preferences lessons "
            "no_pairs charts speeds steps manifest reasons reasons_hidden pair_counts",
        ),
    ],
)
def test_the_report_s_data_keeps_its_old_fields(view, fields):
    arguments = {name: [name] if name == "takes" else name for name in fields.split()}
    assert arguments.items() <= vars(view(**arguments)).items()
    assert arguments.items() <= vars(view(*arguments.values())).items()


def test_a_row_of_the_report_is_built_from_a_readiness():
    readiness = Readiness("ada", [Problem(State.FAILED, "problem", "action")], photo_uri="ada.jpg", motion=Kept(0.5))
    view = build.RowView(readiness, None, "no clip", None)
    assert view.readiness is readiness
    assert (view.verdict.state, view.verdict.motion, view.has_photo, view.clip) == (State.FAILED, 0.5, True, "no clip")


def test_commands_are_registered_with_the_caller_s_error_handler():
    decorated = []

    def handler(command):
        decorated.append(command.__name__)
        return command

    app = typer.Typer()
    evaluation_commands.register(app, handler)
    study_commands.register(app, told_plainly=handler)
    assert decorated == ["evaluate", "show_results", "build", "score"]
    assert set(typer.main.get_command(app).commands) == {"evaluate", "results", "study"}


def test_the_command_line_s_clock_is_in_utc():
    assert datetime.fromisoformat(cli.now()).tzinfo == UTC
