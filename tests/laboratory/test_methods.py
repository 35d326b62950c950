"""A part of a plan: what is asked for, and nothing that the plan does not have."""

from __future__ import annotations

import pytest

from magicid import recipe
from magicid.laboratory.methods import DEV_CAPTIONS, FULL, PLANS, Variant, only


def test_methods_and_seeds_that_are_asked_for_are_kept() -> None:
    part = only(FULL, ["hpo", "dreambooth"], [1])
    assert [variant.method for variant in part.variants] == ["hpo"]
    assert (part.frames_steps, part.tokens_steps, part.true_steps, part.train_seeds) == ((120, 170), (), (), (1,))
    assert part.sft_steps == FULL.sft_steps
    assert only(FULL, None, None) == FULL


@pytest.mark.parametrize(
    ("methods", "seeds", "named"),
    [
        (["hpo", "hop"], None, "method hop; it has dreambooth, hpo"),
        (None, [0, 7], "training seed 7; it has 0, 1, 2"),
    ],
)
def test_what_the_plan_does_not_have_is_named(methods: list[str] | None, seeds: list[int] | None, named: str) -> None:
    with pytest.raises(ValueError, match=named):
        only(FULL, methods, seeds)
    with pytest.raises(ValueError, match="dreambooth"):
        only(DEV_CAPTIONS, ["dreambooth"], None)


def test_a_setting_names_what_differs() -> None:
    variant = Variant("hpo", {"hpo.beta": 600.0, "sft.steps": 120})
    assert variant.setting == "hpo.beta=600, sft.steps=120"
    assert Variant("hpo", {"hpo.beta": 600.0}, named=False).setting == ""


@pytest.mark.parametrize("name", PLANS)
def test_a_plan_changes_what_recipes_have_and_tells_its_variants_apart(name: str) -> None:
    plan = PLANS[name]
    settings = recipe.load("face-world").with_overrides(dict(plan.overrides))
    for variant in plan.variants:
        settings.with_overrides(dict(variant.overrides))
    assert len({(variant.method, variant.setting) for variant in plan.variants}) == len(plan.variants)


def test_released_plans_remain_available() -> None:
    released = "small dev dev-moving dev-captions dev-steps dev-cheaper dev-likeness cheaper likeness pairs full"
    assert set(released.split()) <= PLANS.keys()
