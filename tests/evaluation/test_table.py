"""Tests for a run's evaluation summary: ordering, clip counts and null values."""

from __future__ import annotations

import io
import re
from dataclasses import replace

import pytest
from rich.console import Console

from magicid.evaluation.table import by_method, render, summary
from magicid.schema import MetricRow


def row(number: int, identity="ann", method="hpo", face=0.5, motion=2.0, prompt=0.25) -> MetricRow:
    return MetricRow(
        clip_id=f"{identity}{method}{number:03d}",
        identity_id=identity,
        method=method,
        prompt="p",
        seed=number,
        face_sim=face,
        face_detect_rate=1.0,
        dynamic_magnitude=motion,
        prompt_score=prompt,
        fps=8,
        frames=13,
        height=48,
        width=48,
        video_uri=None,
    )


def test_identities_are_sorted_by_name_and_methods_by_training_order() -> None:
    rows = [row(0, "bob"), row(0, "ann"), row(1, "ann"), row(0, "ann", "base"), row(0, "ann", "sft")]
    groups = {group: len(members) for group, members in by_method(rows).items()}
    assert list(groups.items()) == [(("ann", "base"), 1), (("ann", "sft"), 1), (("ann", "hpo"), 2), (("bob", "hpo"), 1)]


def test_summary_covers_one_identity_and_method() -> None:
    rows = [row(0, face=0.2), row(1, face=0.4), row(0, method="sft", face=0.9), row(0, "bob", face=0.9)]
    values = summary(rows, "ann", "hpo")
    assert [values[f"face_sim{end}"] for end in ("", "_low", "_high", "_n")] == [pytest.approx(0.3), 0.2, 0.4, 2]
    measured = {"face_sim", "face_detect_rate", "dynamic_magnitude", "prompt_score"}  # The metrics that have values.
    assert {name for name in values if not name.endswith(("_low", "_high", "_n"))} == measured
    assert values["head_motion_n"] == 0
    no_face = summary([row(0, face=None)], "ann", "hpo")
    assert (no_face["face_sim_n"], "face_sim" in no_face, "prompt_score_low" in no_face) == (0, False, False)
    assert summary(rows, "ann", "base") == {}


def test_the_terminal_table_fits_80_columns() -> None:
    rows = [
        row(0, method="base", face=-0.1),
        row(1, method="base", face=0.1),
        row(0),
        row(1, face=None),
        row(0, "[bold]bob", "hpo"),
    ]
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(render(rows))
    text = console.export_text()
    assert "0.00 [-0.10, 0.10]" in text
    assert "base model" in text
    assert "0.50 (1 null)" in text
    assert "[bold]bob" in text
    assert text.count("ann") == 1
    assert "95% bootstrap interval over N clips" in text


@pytest.mark.parametrize(
    ("identity", "numbers"),
    [
        ("bruno", "-0.10 [-0.10, -0.10] 12.00 [12.00, 12.00] 0.25 [0.25, 0.25] 100%"),
        ("z" * 60, "-0.10 12.00 0.25 100%"),
    ],
)
def test_wide_numbers_and_long_names_do_not_wrap_the_numbers(identity, numbers):
    rows = [replace(row(number, identity, "base", face=-0.1, motion=12.0), traits=1.0) for number in range(12)]
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(render(rows))
    text = console.export_text()
    assert f"base model 12 {numbers}" in re.sub(" +", " ", text)
    assert "…" not in text
