"""Which reward models a recipe needs and downloads.

A recipe holds a run's settings. Rewards score clips to choose the pairs for preference training (`hpo`) and its best
checkpoint: `identity` is face similarity, `motion` is optical flow, and `semantics` is agreement with the prompt.
"""

from __future__ import annotations

import pytest

from magicid import recipe
from magicid.operations.planning.needed_models import model_locations, optional_locations
from magicid.rewards.registry import clip_kinds_by_reward
from magicid.schema import CANDIDATE_CLIP


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({}, ["identity", "motion", "semantics"]),
        ({"hpo.steps": 0}, ["identity"]),  # it checks photos
        ({"selection.dynamic_pairs": 0, "selection.still_pairs": 18}, ["identity", "motion"]),
        ({"selection.dynamic_pairs": 0, "selection.static_pairs": 18}, ["identity", "motion"]),
        ({"selection.rewards": "id"}, ["identity", "motion"]),  # it chooses the best adapter
        ({"selection.rewards": "id", "hpo.validate_every": 0}, ["identity"]),
    ],
)
def test_a_model_that_decides_nothing_is_not_fetched(overrides, expected) -> None:
    settings = recipe.load("face-world", overrides)
    assert list(clip_kinds_by_reward(settings)) == expected
    keys = [key.removeprefix("rewards.") for key in model_locations(settings) if key.startswith("rewards.")]
    assert keys == expected


@pytest.mark.parametrize("name", recipe.shipped())
def test_shipped_recipes_choose_pairs_by_three_rewards(name: str) -> None:
    assert list(clip_kinds_by_reward(recipe.load(name))) == ["identity", "motion", "semantics"]


def test_validation_clips_get_every_reward_that_chooses_a_checkpoint() -> None:
    kinds = clip_kinds_by_reward(recipe.load("face-world"))
    assert [name for name in kinds if CANDIDATE_CLIP in kinds[name]] == ["identity", "motion", "semantics"]


def test_the_segmenter_is_needed_only_for_masks_of_real_photos() -> None:
    without = {name for name in recipe.shipped() if "sft.segmenter" not in model_locations(recipe.load(name))}
    assert without == {"demo", "face-world", "hunyuan-paper"}
    assert "sft.segmenter" not in model_locations(recipe.load("wan-480p", {"sft.masked": False}))


def test_a_model_that_only_captions_is_optional() -> None:
    assert "rewards.semantics" in optional_locations(recipe.load("wan-480p", {"hpo.steps": 0}))
    assert "rewards.semantics" not in optional_locations(recipe.load("wan-480p"))
