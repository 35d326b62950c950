"""The report of a run that evaluates fast mode."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from magicid import recipe, storage
from magicid.evaluation.report import build_report
from magicid.runs.directory import Run
from magicid.schema import MetricRow
from tests.evaluation.report.fake_run import fill


def evaluate_fast_mode(run: Run, quality: str = "both") -> None:
    """Give a finished run fast clips that have the same likeness as the standard ones and 30% less motion."""
    fast = {"evaluation.quality": quality, "fast.lora": "models/stand-in"}
    storage.write_bytes(run.path("recipe.toml"), recipe.load("face-world", fast).to_toml().encode())
    for name in run.identity_ids() if quality == "both" else ():
        twins = [
            replace(row, clip_id=f"{row.clip_id}f", method=f"{row.method}_fast", dynamic_magnitude=0.7 * motion)
            for row in run.read_parts(f"evaluation/{name}", MetricRow)
            if row.method != "base" and (motion := row.dynamic_magnitude)
        ]
        run.append(f"evaluation/{name}", twins, MetricRow)


@pytest.mark.slow
def test_both_modes_stand_side_by_side_and_the_headline_stays(tmp_path):
    run = fill(str(tmp_path), takes=4, pairs=False)
    before = build_report(run)
    assert "fast" not in re.sub(r"<(style|script|pre)\b.*?</\1>|data:[^\"]*", "", before, flags=re.S).lower()
    evaluate_fast_mode(run, "fast")
    assert "All held-out clips were generated in fast mode" in build_report(run)

    evaluate_fast_mode(run)
    page = build_report(run)
    assert re.findall(r'class="lead">.*', page) == re.findall(r'class="lead">.*', before)
    assert re.search(r"From standard to fast mode across all identities, face similarity showed no clear change", page)
    assert "motion fell by 30%" in page
    assert "4 transformer passes instead of 12" in page
    assert page.count(">below standard<") == 6  # The motion of SFT and of HPO, for two people and for both together.
    columns = re.findall(r'class="method m-\w+">([^<]+)', re.search(r'class="take heads">.*', page)[0])
    assert columns == ["base model", "SFT only", "SFT, fast", "HPO", "HPO, fast"]
