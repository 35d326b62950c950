"""Tests the HTML report of a run that also evaluates fast mode, which samples in a few steps.

`fill` writes a fake run of two people, with results for both training stages (SFT and HPO). `evaluate_fast_mode` adds
fast copies of those results, with the same face similarity and 30% less motion. With "fast", it changes only the
recipe.
"""

from __future__ import annotations

import re

import pytest

from magicid.evaluation.report import build_report
from tests.evaluation.report.fake_run import fill
from tests.evaluation.report.fast_mode_rows import evaluate_fast_mode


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
