"""The recipe `wan-trial` checks a set-up, so it must reach every stage even with a poor adapter.

Preference training needs at least one pair of a winning and a losing clip. `clip` builds a scored clip, with a motion
reward of 1 by default. It comes from a photo (V_id), the base model (V_s) or the fine-tuned adapter (V_t), or repeats
another clip's first frame (V_still).
"""

from dataclasses import replace

import pytest

from magicid import recipe
from magicid.method import retention, rounds
from magicid.method.selection import select_pairs
from magicid.operations.planning import cards, plan
from tests.method.scored_clips import clip

TRIAL, FULL = recipe.load("wan-trial"), recipe.load("wan-480p")


def test_it_plans_every_stage_of_the_full_recipe():
    trial, full = (plan.plan(settings, cards.get("rtx4090")) for settings in (TRIAL, FULL))
    assert [stage.name for stage in trial.stages if stage.flops] == [stage.name for stage in full.stages]
    assert TRIAL.rewards == FULL.rewards


def test_a_weak_adapter_continues_and_is_validated():
    assert TRIAL.sft.min_likeness == 0
    assert rounds.may_fall_back(TRIAL)


@pytest.mark.parametrize("flaw", [{"motion_reward": 0.0}, {"identity_reward": None}, {"has_cut": True}], ids=str)
def test_it_has_pairs_even_if_no_clip_of_the_adapter_can_win(flaw):
    clips = [
        clip("photo", "V_id", identity=0.8, motion=0.0, semantics=None),
        clip("base", "V_s", identity=0.1),
        clip("sft", "V_t", identity=0.15, **flaw),
        clip("copy", "V_still", identity=0.15, motion=0.0, source_id="sft"),
    ]
    assert select_pairs("ann", clips, FULL.selection).pairs == []
    (pair,) = select_pairs("ann", clips, TRIAL.selection).pairs
    assert (pair.winner_id, pair.loser_id) == ("photo", "base")


def test_one_cut_does_not_turn_the_motion_guidance_off():
    base = [clip(f"base-{seed}", "V_s", seed=seed) for seed in range(TRIAL.repository.base_clips)]
    slower = [replace(each, motion_reward=0.4, has_cut=each.seed == 0) for each in base]
    assert retention.guidance_weight(retention.measure(base, slower), TRIAL.hpo) > FULL.hpo.motion_guidance > 0
