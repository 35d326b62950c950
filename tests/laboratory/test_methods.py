"""Tests the plans of our experiments (studies), and the selection of a plan's methods and seeds.

A plan lists its variants, each of which is a preference training (HPO) with its own recipe overrides. It also lists the
steps at which three baselines are evaluated: DreamBooth (`frames_steps`), MagicMe (`tokens_steps`) and training on
ground-truth clips (`true_steps`). A baseline without steps is skipped.
"""

from __future__ import annotations

import pytest

from magicid import recipe
from magicid.errors import RecipeError
from magicid.laboratory._other_plans import DEV_CAPTIONS
from magicid.laboratory._overrides import check_overrides
from magicid.laboratory.methods import FULL, Plan, Variant, restrict_plan
from magicid.laboratory.plans import PLANS
from magicid.laboratory.study import Study, settings_sha256


def test_a_restricted_plan_keeps_only_the_selected_methods_and_seeds() -> None:
    restricted = restrict_plan(FULL, ["hpo", "dreambooth"], [1])
    assert [variant.method for variant in restricted.variants] == ["hpo"]
    assert restricted.frames_steps == FULL.frames_steps != ()
    assert restricted.tokens_steps == restricted.true_steps == ()
    assert restricted.train_seeds == (1,)
    assert restricted.sft_steps == FULL.sft_steps
    assert restrict_plan(FULL, None, None) == FULL


@pytest.mark.parametrize(
    ("methods", "seeds", "named"),
    [
        (["hpo", "hop"], None, "method hop; choose from dreambooth, hpo"),
        (None, [0, 7], "training seed 7; choose from 0, 1, 2"),
    ],
)
def test_an_unknown_method_or_seed_is_named_in_the_error(
    methods: list[str] | None, seeds: list[int] | None, named: str
) -> None:
    with pytest.raises(ValueError, match=named):
        restrict_plan(FULL, methods, seeds)


def test_a_baseline_that_the_plan_skips_cannot_be_selected() -> None:
    with pytest.raises(ValueError, match="dreambooth"):
        restrict_plan(DEV_CAPTIONS, ["dreambooth"], None)


def test_a_variants_setting_lists_its_overrides() -> None:
    variant = Variant("hpo", {"hpo.beta": 600.0, "sft.steps": 120})
    assert variant.setting == "hpo.beta=600, sft.steps=120"
    assert Variant("hpo", {"hpo.beta": 600.0}, named=False).setting == ""


@pytest.mark.parametrize("name", PLANS)
def test_every_plan_has_valid_overrides(name: str) -> None:
    plan = PLANS[name]
    settings = recipe.load("face-world").with_overrides(dict(plan.overrides))
    for variant in plan.variants:
        settings.with_overrides(dict(variant.overrides))


@pytest.mark.parametrize("name", PLANS)
def test_every_plan_has_unique_variant_names(name: str) -> None:
    plan = PLANS[name]
    assert len({(variant.method, variant.setting) for variant in plan.variants}) == len(plan.variants)


def test_released_plans_remain_available() -> None:
    released = "small dev dev-moving dev-captions dev-steps dev-cheaper dev-likeness cheaper likeness pairs full"
    assert set(released.split()) <= PLANS.keys()


def test_a_study_continues_in_a_folder_of_an_earlier_release() -> None:
    """Commit 6610c1e gave this hash for the plan `small`."""
    settings = recipe.load("face-world").with_overrides(dict(PLANS["small"].overrides))
    assert settings_sha256(settings, "base", steered=False).startswith("b3ec151af7f01c343b225a85c7eb943f")


@pytest.mark.parametrize("name", PLANS)
def test_every_plans_overrides_take_effect(name):
    plan = PLANS[name]
    for recipe_name in ("demo",) if name == "dev-short-clips" else ("demo", "face-world"):
        settings = recipe.load(recipe_name, dict(plan.overrides))
        check_overrides(plan, settings)
        assert not (plan.one_room and settings.sft.auto_caption), "these plans measure photos without captions"


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("sft.learning_rate", 0.1),
        ("sft.masked", True),
        ("sft.auto_caption", True),
        ("lora.rank", 4),
        ("sampling.steps", 3),
        ("repository.frames", 9),
        ("hpo.steps", 7),
        ("hpo.rounds", 5),
    ],
)
def test_a_study_rejects_an_override_that_it_would_ignore(key, value, tmp_path):
    plan = Plan((Variant("mine", {key: value}),), hpo_steps=(1,))
    with pytest.raises(RecipeError, match=f"the variant mine cannot override {key}"):
        Study(plan, 0, recipe.load("face-world"), None, tmp_path)


def test_a_variant_needs_hpo_steps_to_override_hpo():
    settings = recipe.load("demo")
    overrides = {"hpo.beta": 1.0, "hpo.steps": 7}
    # A validated variant trains for the recipe's own steps, as a job does, so it needs none from the plan.
    check_overrides(Plan((Variant("hpo", overrides, validated=True),), hpo_steps=()), settings)
    with pytest.raises(RecipeError, match="ends after SFT"):
        check_overrides(Plan((Variant("hpo", overrides),), hpo_steps=()), settings)
