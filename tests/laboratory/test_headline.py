"""Reproduces the main result at small scale: HPO trades off identity and motion better than SFT alone.

The test uses one `dev` person and one training seed. All methods share the person, prompts and noise, so a few clips
are enough to rank them. The full results are in docs/results.md.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from magicid import recipe
from magicid.evaluation import headline
from magicid.laboratory.measuring import measuring_in_process
from magicid.laboratory.methods import ONE_ROUND, PAPER, Plan, Variant
from magicid.laboratory.study import Study

PLAN = Plan(
    variants=(Variant("hpo"), PAPER), hpo_steps=(50,), people=1, prompts=8, sft_steps=(30, 60, 120),
)  # fmt: skip


@pytest.mark.studies
@pytest.mark.timeout(1500)
def test_more_motion_at_equal_identity_and_more_identity_at_equal_motion(tmp_path: Path) -> None:
    smaller = {**ONE_ROUND, "repository.trained_clips": 40}
    settings = recipe.load("face-world", smaller)
    with measuring_in_process(settings) as pool:
        rows = Study(PLAN, 0, settings, pool, tmp_path / "rows").run()

    def mean(method: str, step: int, measure: str) -> float:
        values = [getattr(row, measure) for row in rows if (row.method, row.step) == (method, step)]
        assert len(values) == PLAN.prompts
        return float(np.mean([value for value in values if value is not None]))

    assert mean("sft", 30, "dynamic_magnitude") > 1.2 * mean("sft", 120, "dynamic_magnitude"), "SFT loses motion"
    assert mean("sft", 30, "face_sim") < mean("sft", 120, "face_sim")
    comparisons = {
        (comparison.method, comparison.measure): comparison
        for comparison in headline.compare_with_baselines(rows)
        if comparison.curve == ("sft", "")
    }
    for (method, measure), comparison in comparisons.items():
        print(method, measure, comparison.motion, comparison.identity)
    flow = comparisons["hpo", "dynamic_magnitude"]
    head = comparisons["hpo", "head_motion"]
    assert flow.motion.mean > 1.3
    assert head.motion.mean > 1.1
    assert flow.identity.mean > 0.1
    assert flow.motion.mean > comparisons["paper", "dynamic_magnitude"].motion.mean, "HPO beats the paper's settings"
    assert head.motion.mean > comparisons["paper", "head_motion"].motion.mean
