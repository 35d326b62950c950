"""Tests the preference pairs that a user-defined reward ("hands") ranks, and the warnings if it ranks too few.

By default, `clip` has the built-in rewards identity 0.5, motion 1 and semantics 5, and "V_t" marks an adapter's clip.
The built-in rewards give other pairs: a Pareto pair's winner is better in all three, and in a still-copy pair a clip
beats its own repeated first frame. `names` lists (winner, loser) ids.
"""

from dataclasses import replace

import numpy as np
import pytest

from magicid import recipe
from magicid.method.pair_kinds import count_pairs, describe_pairs
from magicid.method.selection import select_pairs, with_stills
from tests.method.scored_clips import clip, names

RULES = recipe.load("wan-480p").selection
KIND = "P_reward:hands"


def select(clips, rules=RULES, **options):
    return select_pairs("ann", with_stills(clips), rules, extra=["hands"], **options)


def warnings(selection):
    return [row.problem for row in selection.dropped if row.kind == "reward"]


def two_per_prompt(score=2.0, **better):
    """Return clips "a" and "b" for three prompts. "a" scores 1 for hands; "b" has `score` and the given columns."""
    better = {"extra_rewards": {"hands": score}, **better}
    return [
        clip(name + prompt, "V_t", **{"prompt": prompt, "still_uri": "s", **columns})
        for prompt in "123"
        for name, columns in (("a", {"extra_rewards": {"hands": 1.0}}), ("b", better))
    ]


@pytest.mark.parametrize(("better", "pareto"), [({}, 0), ({"identity": 0.45, "motion": 0.9, "semantics": 4.9}, 3)])
def test_ties_and_noise_in_the_other_rewards_veto_nothing(better, pareto):
    selection = select(two_per_prompt(**better))
    assert names(selection.pairs, KIND) == [("b1", "a1"), ("b2", "a2"), ("b3", "a3")]
    assert describe_pairs(count_pairs(selection.pairs)) == f"0 static, {pareto} Pareto, 6 still-copy, 3 by hands"
    assert warnings(selection) == []


@pytest.mark.parametrize(
    ("better", "cause"),
    [
        ({"score": 1.0}, "3 of 3 comparisons, the scores tie"),
        ({"score": 1 + 1e-7}, "the scores tie"),
        ({"identity": 0.35}, "clearly worse in likeness"),
        ({"identity": None}, "loses the person"),
        ({"has_cut": True}, "has a cut"),
        ({"extra_rewards": {}, "extra_errors": {"hands": "no hand"}}, "no score (no hand)"),
    ],
)
def test_a_reward_without_pairs_gets_a_warning_with_the_cause(better, cause):
    selection = select(two_per_prompt(**better))
    assert names(selection.pairs, KIND) == []
    assert [cause in problem for problem in warnings(selection)] == [True]


def test_the_warning_names_a_cause_in_the_settings():
    clips = two_per_prompt()
    assert "share a prompt" in warnings(select(clips[::2]))[0]
    assert "tie" in warnings(select(clips, min_differences={"hands": 1.5}))[0]
    assert "ranks 1 pair " in warnings(select(clips, RULES.model_copy(update={"reward_pairs": 1})))[0]
    assert "every other reward" in warnings(select(clips, recipe.load("face-world").selection))[0]


def test_an_independent_reward_ranks_most_prompts_and_no_reward_changes_the_other_pairs():
    random = np.random.default_rng(0)
    counts = []
    for _ in range(30):
        clips = [
            clip(str(n), "V_t", *random.uniform(0.5, 0.7, 3), prompt=str(n % 10), still_uri="s") for n in range(20)
        ]
        plain = [pair.pair_id for pair in select_pairs("ann", with_stills(clips), RULES).pairs]
        for scores in (dict, lambda: {"hands": 1.0}, lambda: {"hands": random.uniform()}):
            pairs = select([replace(row, extra_rewards=scores()) for row in clips]).pairs
            assert [pair.pair_id for pair in pairs if pair.kind != KIND] == plain
        counts.append(count_pairs(pairs)[KIND])
    assert np.mean(counts) > 6


def test_only_the_recipes_with_published_selections_have_no_reward_pairs():
    without = {name for name in recipe.shipped() if not recipe.load(name).selection.reward_pairs}
    assert without == {"face-world", "hunyuan-paper"}
