"""The progress display, in a terminal of 80 columns and in a plain log, on a simulated clock."""

from __future__ import annotations

import re

import pytest

from magicid.method.pair_kinds import describe_pairs
from ray_jobs.monitoring.progress import describe_metrics
from tests.ray_jobs.monitoring.screen import Screen

NOTE = "loss 0.693, 75% of pairs ranked correctly, likeness 0.52"


def test_markup_and_control_characters_are_only_text():
    screen = Screen()
    screen.display.say("skipped identity [/x]: no such file [/tmp/a] [red]\x1b[2J", "yellow")
    screen.display.show("sft [/b]", 0, 2)
    screen.display.show("sft [/b]", 2, 2, "loss [1]")
    assert screen.lines() == [
        r"skipped identity [/x]: no such file [/tmp/a] [red]\x1b[2J",
        "sft [/b]: 0 of 2, running",
        "sft [/b]: 2 of 2, took 0 s  loss [1]",
    ]


@pytest.mark.parametrize(
    ("width", "name", "note"),
    [(80, "hpo [/b]", "loss 0.693"), (80, "no-face-loss: validation clips bruno, round 2", ""), (200, "hpo", NOTE)],
)
def test_the_note_gives_way_to_the_name_bar_count_and_time_left(width, name, note):
    screen = Screen(is_terminal=True, width=width)
    for screen.now in (0, 74, 75):
        screen.display.show(name, screen.now, 150, NOTE)
    (line,) = screen.bars()
    assert re.fullmatch(rf"{re.escape(name)} +[━╸╺ ]{{10,}} 75/150 about 75 s left *{note}", line)
    assert "━━━━━" in line
    assert len(line) <= width


def test_a_long_name_wraps_and_loses_nothing():
    screen = Screen(is_terminal=True)
    screen.display.show("x" * 90, 50_000, 100_000, NOTE, failed=1200, waiting="waiting for a GPU")
    lines = screen.bars()
    assert lines[0].endswith("50000/100000 1200 failed, waiting for a GPU")
    assert "".join(lines).count("x") == 90
    assert max(map(len, lines)) <= 80


def test_finished_rows_leave_the_bars_for_the_history():
    screen = Screen(is_terminal=True)
    with screen.display as display:
        for number in range(30):
            display.show(f"sft {number}", 2, 2)
        display.show("hpo", 1, 2)
        assert [line.split()[0] for line in screen.bars()] == ["hpo"]
    assert sum("2/2 took" in line for line in screen.lines()) == 30
    assert any("1/2 stopped" in line for line in screen.lines())


def test_a_repeated_stage_starts_a_new_count():
    screen = Screen()
    for screen.now, done in ((0, 0), (20, 4), (30, 4), (40, 0), (45, 4)):
        screen.display.show("clips", done, 4)
    with screen.display.for_variant("half-hpo"):
        screen.display.show("clips", 0, 4)
    assert screen.lines() == [
        "clips: 0 of 4, running",
        "clips: 4 of 4, took 20 s",
        "clips: 0 of 4, running",
        "clips: 4 of 4, took 5 s",
        "half-hpo: clips: 0 of 4, running",
        "half-hpo: clips: 0 of 4, stopped",
    ]


def test_failures_are_counted_apart_and_the_first_cause_is_printed_at_once():
    screen = Screen()
    row = screen.display.begin("videos", 12)
    for index in range(11):
        screen.now += 300
        row.count({index: "" if index % 2 else "no candidate shows the person"})
        assert screen.lines().count("videos: first failure: no candidate shows the person") == 1
    assert screen.lines()[-1] == "videos: 5 of 12, 6 failed, about 5 min left"
    row.count({0: "", 1: ""})
    assert (row.done, row.failed) == (6, 5)


def test_a_log_names_each_lasting_wait_once():
    screen = Screen()
    row = screen.display.begin("videos", 2)
    for screen.now in range(600):
        row.wait("waiting for a GPU" if screen.now < 5 else "loading the model")
    assert screen.lines() == ["videos: 0 of 2, waiting for a GPU", "videos: 0 of 2, loading the model"]


def test_progress_is_described_in_words() -> None:
    metrics = {"loss": 0.6931, "accuracy": 0.75, "gradient_factor": 0.001, "likeness": 0.518}
    assert describe_metrics(metrics) == "loss 0.693, 75% of pairs ranked correctly, likeness 0.52"
    assert describe_metrics({}) == ""
    assert describe_pairs({"P_id": 4, "P_dy": 31, "P_still": 2}) == "4 static, 31 Pareto, 2 still-copy"
