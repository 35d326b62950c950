"""The recipe `wan-480p-fast` runs the whole method for less, and its documented pilot compares it with `wan-480p`.

Fast mode samples in four steps with a distillation LoRA. A pilot trains variants of a recipe for a few people.
"""

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import recipe, schema
from magicid.cli import app
from magicid.clips import wanted
from magicid.clips.prompts import load_prompts
from magicid.method import rounds
from magicid.operations._pilot import variants
from magicid.operations.planning import cards, plan
from magicid.operations.planning._budget import budget
from magicid.operations.planning._savings import savings

FAST = recipe.load("wan-480p-fast")
FULL = recipe.load("wan-480p")
UNTRIED = {  # The recipe's changes that affect no adapter.
    "name": "wan-480p-fast",
    "stills.times": 1,
    "evaluation.quality": "fast",
    "evaluation.stop_early_after": 0,
    "fast.by_default": True,
}


def test_it_runs_the_whole_method_on_fast_clips():
    stages = [stage.name for stage in plan.plan(FAST).stages if stage.clip_kind != schema.MODE_CLIP]
    assert stages[:6] == [stage.name for stage in plan.plan(FULL).stages][:6]
    assert (FAST.sft.steps, FAST.hpo.steps) == (1000, FULL.hpo.steps)
    assert (FAST.rewards, FAST.selection, FAST.lora) == (FULL.rewards, FULL.selection, FULL.lora)
    assert rounds.may_fall_back(FAST)
    for kind in (schema.BASE_CLIP, schema.TRAINED_CLIP, schema.CANDIDATE_CLIP):
        assert (wanted.quality_of(FAST, kind), wanted.sampling_steps(FAST, kind)) == ("fast", 4)


def test_everyone_gets_twelve_fast_clips_of_the_same_prompts_and_videos_are_fast():
    assert (FAST.evaluation.clips, FAST.evaluation.stops) == (12, [])
    assert wanted.quality_of(FAST, schema.EVALUATION_CLIP) == FAST.default_quality == "fast"
    assert load_prompts(FAST.prompts)[5:] == load_prompts(FULL.prompts)[10:]


def test_a_person_takes_at_most_the_promised_hours_of_an_h100_and_of_an_rtx_4090():
    assert budget(plan.plan(FAST, cards.get("h100"), share=None), 500, 64).gpu_hours / 500 <= 0.76
    desktop = plan.plan(FAST, cards.get("rtx4090"), share=None)
    assert desktop.job.fits
    assert desktop.endpoint.fits
    assert budget(desktop, 1, 1).hours <= 5.7  # This includes the copies of offloaded tensors.


def test_the_documented_pilot_tries_every_change_that_affects_an_adapter():
    page = (Path(__file__).parents[2] / "docs" / "pilot.md").read_text()
    (text,) = re.findall(r"--variant (wan-480p-fast:\S+)", page)
    tried = variants.parse(text).full_recipe(FULL)
    assert tried.with_overrides(UNTRIED).to_toml() == FAST.to_toml()


@pytest.mark.parametrize("name", ["wan-480p", "wan-480p-fast", "hunyuan-480p"])
def test_the_plan_suggests_it_for_wan_480p_and_never_suggests_skipping_the_evaluation(name):
    options = [saving.option for saving in savings(plan.plan(recipe.load(name)), 20, 4, ())]
    assert ("--recipe=wan-480p-fast" in options) == (name == "wan-480p")
    assert not any("evaluation.clips" in option for option in options)


def test_its_lora_is_not_optional():
    listed = {
        name: CliRunner().invoke(app, ["models", "list", "--recipe", name]).stdout for name in (FULL.name, FAST.name)
    }
    assert "Wan2.1-Distill-Loras" in "".join(listed[FAST.name].split())
    assert listed[FAST.name].count("optional") == listed[FULL.name].count("optional") - 1
