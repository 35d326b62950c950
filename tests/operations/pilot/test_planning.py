"""A pilot checks its variants, estimates their cost and writes their recipes, all without Ray.

A pilot is a job that compares variants of a recipe on a few people. A variant is written as `name:key=value,...`, and
`default` is the unchanged recipe. Training is fine-tuning (SFT) followed by preference optimisation (HPO), so variants
that differ only in HPO share their SFT.
"""

import sys

import pytest
from typer.testing import CliRunner

from magicid import recipe
from magicid.errors import RecipeError
from magicid.operations._pilot import cost, fast_mode, recipe_files, variants
from magicid.operations.planning import plan
from magicid.operations.planning._savings import savings
from magicid.operations.planning._stages import VALIDATION
from magicid.people.manifests import read_manifest
from magicid.runs.directory import Run
from ray_jobs import customize, pilot
from tests.ray_jobs.instant import manifest, person


@pytest.fixture
def run(tmp_path):
    return Run(str(tmp_path / "run"))


@pytest.fixture
def people(tmp_path):
    return manifest(tmp_path, [person("ada"), person("bob")])


def test_a_value_may_contain_commas():
    variant = variants.parse("a:sft.prompt=a man, smiling, hpo.seed=1")
    assert variant.overrides == {"sft.prompt": "a man, smiling", "hpo.seed": "1"}


def test_the_standard_variants():
    assert {variant.name: variant.changes for variant in variants.standard(recipe.load("demo"))} == {
        "half-sft": ["sft.steps=25"],
        "half-hpo": ["hpo.steps=75"],
        "half-guidance": ["hpo.motion_guidance=1.5"],
        "no-colour-loss": ["hpo.head_colour=0"],
        "no-preference": ["hpo.beta=0.001", "hpo.pair_every=150"],
    }
    assert variants.standard(recipe.load("wan-480p"))[3].changes == ["hpo.head_colour=80"]


@pytest.mark.parametrize("name", recipe.shipped())
def test_the_standard_variants_apply_to_every_recipe(run, people, name):
    settings = recipe.load(name)
    standard = variants.standard(settings)
    variants.check(run, settings, read_manifest(people)[0], [variants.DEFAULT, *standard])
    assert len(standard) >= 3


@pytest.mark.parametrize(
    ("texts", "overrides", "problem"),
    [
        ("hpo.beta=1", {}, "cannot read the variant"),
        ("../a:hpo.beta=1", {}, "cannot name"),
        ("default:hpo.beta=1", {}, "cannot name"),
        ("a:hpo.beta=1 a:hpo.beta=2", {}, "two variants are named a"),
        ("a:hpo.beta=150", {}, "same adapters as default"),
        ("a:hpo.beta=1 b:hpo.beta=1.0", {}, "same adapters as a"),
        ("a:hpo.betta=1", {}, "variant a: .*did you mean 'hpo.beta'"),
        ("a:hpo.beta=-1", {}, "variant a: .*not possible"),
        ("a:lora.rank=4", {}, "lora.rank cannot vary.*magicid compare"),
        ("a:evaluation.seed=4", {}, "evaluation.seed cannot vary"),
        ("a:evaluation.quality=standard", {}, "all variants share evaluation.quality.*--fast-mode"),
        ("a:repository.quality=fast", {}, "variant a: .*fast.lora names no distillation LoRA"),
        ("a:repository.quality=standard", {}, "same adapters as default"),
        ("a:repository.frames=5", {}, "repository.frames cannot vary"),
        ("a:prompts.training=21", {}, "cannot raise 'prompts.training' above the run's 20"),
        ("a:repository.base_clips=5", {}, "cannot raise 'repository.base_clips' above the run's 4"),
        ("a:sft.tokens=4", {}, "does not use sft.tokens"),
        ("a:sft.moving=4", {}, "does not use sft.moving"),
        ("a:sft.masked=true", {}, "other masks"),
        ("a:sft.body_weight=1", {"sft.masked": True}, "other masks"),
        ("a:sft.auto_caption=true", {}, "other captions"),
        ("a:hpo.prompt_contrast=0.5", {}, "cannot turn on"),
        ("a:hpo.steps=5", {"hpo.steps": 0}, "needs the reward"),
        ("a:hpo.beta=1", {"evaluation.clips": 0}, "nothing to compare"),
    ],
)
def test_an_impossible_variant_is_rejected_before_ray_starts(run, people, monkeypatch, texts, overrides, problem):
    monkeypatch.delattr(pilot, "connect")
    with pytest.raises(RecipeError, match=problem):
        pilot.pilot(people, run.location, "face-world", overrides, [*map(variants.parse, texts.split())], dry_run=False)


def test_the_estimate_counts_shared_work_once(run, people):
    settings = recipe.load("wan-480p")
    tried = [variants.DEFAULT, *map(variants.parse, ["a:hpo.seed=1", "b:sft.seed=1", "c:sft.seed=1,hpo.seed=1"])]
    default, a, b, c = cost.estimate(run, settings, read_manifest(people)[0], tried)
    planned = plan.of_run(settings)
    hours = {stage.name: 2 * stage.hours(planned.speed) for stage in planned.stages}
    assert default.hours == pytest.approx(planned.total(2))
    assert (
        a.hours == c.hours == pytest.approx(hours["HPO"] + hours[plan.VALIDATION] + hours["evaluation of the adapters"])
    )
    assert b.hours - a.hours == pytest.approx(hours["SFT"] + hours[plan.STILLS] + hours["clips of the SFT model"])
    assert [each.sft_steps for each in (default, a, b, c)] == [2 * settings.sft.steps, 0] * 2


def test_the_estimate_counts_other_training_clips_of_a_shared_sft_adapter(run, people):
    settings = recipe.load("wan-480p")
    texts = ["a:hpo.seed=1", "b:repository.trained_clips=10", "c:repository.trained_clips=10,hpo.seed=1"]
    _, a, b, c = cost.estimate(run, settings, read_manifest(people)[0], [variants.DEFAULT, *map(variants.parse, texts)])
    planned = plan.of_run(settings)
    (twenty_clips,) = (stage for stage in planned.stages if stage.name == "clips of the SFT model")
    assert (b.sft_steps, c.hours) == (0, pytest.approx(a.hours))
    assert b.hours - a.hours == pytest.approx(2 * twenty_clips.hours(planned.speed) / 2, rel=0.001)


def test_a_dry_run_prints_the_cost_and_writes_nothing(run, people, tmp_path, monkeypatch):
    monkeypatch.setattr(customize, "interrupt_on_stop_signals", lambda *_: None)
    monkeypatch.setattr(customize.os, "_exit", sys.exit)
    arguments = ["--recipe", "wan-480p", "--identities", people, "--out", run.location, "--dry-run"]
    result = CliRunner().invoke(pilot.app, [*arguments, "--sft.steps=100"])
    assert result.exit_code == 0, result.output
    assert "half-sft: sft.steps=50" in result.output
    assert "H100-hours" in result.output
    assert "Use at least 5 people" in " ".join(result.output.split())
    assert "will not compare the two modes" in result.output
    assert not (tmp_path / "run").exists()
    assert CliRunner().invoke(pilot.app, [*arguments, "--variant", "a"]).exit_code == 2


@pytest.mark.parametrize("is_file", [False, True])
def test_a_recipe_file_has_the_variants_settings_and_leaves_the_memory_settings_open(run, tmp_path, is_file):
    (tmp_path / "mine.toml").write_text('extends = "wan-480p"\n[lora]\nrank = 4\n')
    name = str(tmp_path / "mine.toml") if is_file else "wan-480p"
    overrides = {"sft.steps": 7}
    settings = recipe.load(name, overrides)
    explicit = recipe.explicit_keys(name, overrides)
    changes = {"hpo.seed": 1, "selection.reward_pairs": 0}
    file = recipe_files.write(run, name, settings, explicit, variants.parse("a:hpo.seed=1,selection.reward_pairs=0"))
    assert recipe.load(file).sha256 == settings.with_overrides(changes).sha256
    assert recipe.explicit_keys(file) == {"extends", "name", *explicit, *changes}


@pytest.mark.parametrize(("shipped", "name"), [("demo", "demo"), ("wan22-5b", "mine")])
def test_without_a_recipe_an_existing_run_uses_its_own(run, people, capsys, shipped, name):
    settings = recipe.load(shipped, {"name": name, "sft.steps": 14})
    run.open(settings, "base")
    pilot.pilot(people, run.location, None, {}, [], dry_run=True)
    assert "half-sft: sft.steps=7" in capsys.readouterr().out
    file = recipe_files.write(run, None, run.recipe(), (), variants.DEFAULT)
    assert recipe.load(file).sha256 == settings.sha256
    assert recipe.explicit_keys(file) == {"extends", "name", "sft.steps"}


def test_only_the_standard_pilot_adds_fast_mode(run, people, capsys):
    for named in ([], [variants.parse("a:hpo.seed=1")]):
        pilot.pilot(people, run.location, "demo", {}, named, dry_run=True)
        assert ("fast mode" in capsys.readouterr().out) == (not named)
    with pytest.raises(RecipeError, match="has no fast mode"):
        pilot.pilot(people, run.location, "face-world", {}, [], dry_run=True, fast_mode=True)


@pytest.mark.parametrize("name", ["wan-480p", "wan-480p-fast", "wan22-5b", "wan22-480p", "hunyuan-480p"])
def test_a_pilot_can_compare_every_setting_that_the_plan_suggests(run, people, name):
    """tests/recipes/test_fast_recipe.py covers the other recipe, and the number of GPUs changes no result."""
    settings = recipe.load(name)
    options = [saving.option.removeprefix("--") for saving in savings(plan.plan(settings), 500, 64, ())]
    changes = [option for option in options if "." in option.partition("=")[0]]
    assert changes
    for change in changes:
        if change == "evaluation.quality=fast":
            assert fast_mode.missing_mode(settings) == "fast"
        else:
            variants.check(run, settings, read_manifest(people)[0], [variants.DEFAULT, variants.parse(f"a:{change}")])


def test_fast_training_clips_share_the_sft_but_not_its_clips(run, people):
    settings = recipe.load("wan-480p")
    tried = [variants.DEFAULT, *map(variants.parse, ["seed:hpo.seed=1", "fast:repository.quality=fast"])]
    _, seed, fast = cost.estimate(run, settings, read_manifest(people)[0], tried)
    standard_plan, fast_plan = (plan.of_run(variant.full_recipe(settings)) for variant in tried[1:])

    def hours(planned, name):
        return sum(2 * stage.hours(planned.speed) for stage in planned.stages if stage.name == name)

    saved = hours(standard_plan, VALIDATION) - hours(fast_plan, VALIDATION)
    assert fast.sft_steps == 0
    assert fast.hours == pytest.approx(seed.hours + hours(fast_plan, "clips of the SFT model") - saved)


def test_the_second_mode_costs_the_clips_of_each_person_and_the_base_model(run, people):
    planned = plan.of_run(recipe.load("wan-480p", {"evaluation.quality": "fast"}))
    estimate = cost.of_missing_mode(run, recipe.load("wan-480p"), read_manifest(people)[0])
    assert estimate.hours == pytest.approx(3 * planned.stages[-1].hours(planned.speed))
