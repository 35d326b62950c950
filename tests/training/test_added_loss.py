"""The example loss of docs/extending.md is trained, reported and included in cost estimates, if added as described.

The example, `BaseDistance`, penalises the distance from the frozen base model's prediction during preference training
(HPO). `prepared(**settings)` returns the arguments of `optimize` for a tiny model. The log's `face_gradient_norm`
covers all losses on single clips, as opposed to pairs.
"""

import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from tiny_objective import prepared
from tiny_training import equal

from magicid import recipe
from magicid.evaluation.report import losses
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import sizes
from magicid.runs.directory import Run
from magicid.schema import Identity
from magicid.training.hpo import optimize
from magicid.training.losses import registry
from tests.evaluation.report.fake_run import write_log

ROOT = Path(__file__).parents[2]


@pytest.fixture
def add_loss(monkeypatch):
    """Return a function that lists the guide's class, gives every recipe its key with a weight, and returns it."""
    exec(
        re.search(r"## A loss term.*?```python\n(.*?)```", (ROOT / "docs/extending.md").read_text(), re.S)[1],
        names := {},
    )

    def add(weight):
        monkeypatch.setattr(registry, "CLIP_LOSSES", [*registry.CLIP_LOSSES, names["BaseDistance"]])
        monkeypatch.setattr(recipe.Hpo, "base_distance", weight, raising=False)
        return names["BaseDistance"]

    return add


def test_it_is_trained_logged_and_reported_as_the_only_clip_loss(add_loss, tmp_path):
    title = add_loss(1.0).title
    run = Run(str(tmp_path))
    (row,) = optimize(*prepared(steps=1)).history
    assert min(row["base_distance"], row["face_gradient_norm"]) > 0
    write_log(run, "ada", "hpo", [row])
    assert title in losses.read(run, Identity("ada", "", []), recipe.load("demo"))["hpo"]


def test_with_weight_0_it_changes_neither_the_learning_rate_nor_the_steps_with_pairs(add_loss):
    settings = {"noise_range": (0.9, 1.0), "steps": 2, "likeness": 1, "pair_every": 3, "pairs_only_rate_factor": 0.1}
    expected = optimize(*prepared(**settings)).lora_state
    kind = add_loss(0.0)
    context, objective, reference = prepared(**settings)
    appended = replace(
        objective.clip_losses, losses=[*objective.clip_losses.losses, kind.build(context.settings, None)]
    )
    assert equal(optimize(context, replace(objective, clip_losses=appended), reference).lora_state, expected)


@pytest.mark.parametrize(("guidance", "further_passes"), [(0, 1), (3, 0)])
def test_the_plan_counts_its_frozen_model_unless_another_loss_runs_it(guidance, further_passes, add_loss):
    settings = recipe.load("wan-480p", {"hpo.motion_guidance": guidance})
    costs = Costs(settings, sizes(settings))
    before = costs.hpo_step()
    add_loss(1.0)
    # Motion guidance already runs the base model. This recipe's clip losses process nine frames.
    assert costs.hpo_step() - before == pytest.approx(further_passes * costs.forward(9).total)


def test_the_list_of_losses_is_read_without_torch():
    script = "import sys, magicid.training.losses.registry; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)
