"""Compares the selection of preference pairs with a brute-force implementation of its rules, on random clips.

Training learns to prefer a pair's winner to its loser. Each clip has three rewards: identity (face similarity), motion
and semantics (prompt following). Static pairs teach the person's face, and dynamic pairs teach motion.
"""

import random
from itertools import product
from statistics import median

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magicid import recipe
from magicid.method.selection import select_pairs
from tests.method.scored_clips import clip, names, rules

PHOTO = "V_id"  # a clip that repeats one of the person's photos
BASE = "V_s"  # a clip of the base model
TRAINED = "V_t"  # a clip of the person's adapter
STILL_COPY = "V_still"  # a clip that repeats the first frame of a trained clip
STATIC_PAIR = "P_id"
DYNAMIC_PAIR = "P_dy"


def rewards(clip):
    return [clip.identity_reward, clip.motion_reward, clip.semantics_reward]


def gap(winner, loser):
    return winner.identity_reward - loser.identity_reward


def by_gap(pairs):
    return sorted(pairs, key=lambda pair: (-gap(*pair), pair[0].clip_id, pair[1].clip_id))


def may_win(clip):
    """Return whether the clip has no cut, and its person is visible or only briefly absent in at least 80% of it."""
    return not clip.has_cut and (clip.presence is None or clip.presence >= 0.8)


def with_rewards(count, clips, *kinds):
    """Return the clips of these kinds that have the first `count` of the three rewards."""
    return [each for each in clips if each.kind in kinds and None not in rewards(each)[:count]]


def static_pairs(clips, rule):
    """Pair each photo with the base model's clips that resemble the person less and do not move much more."""
    candidates = product(with_rewards(2, clips, PHOTO), with_rewards(3 if rule.dynamic_pairs else 2, clips, BASE))
    return by_gap(
        (photo, base)
        for photo, base in candidates
        if base.motion_reward - photo.motion_reward <= rule.motion_tolerance
        and gap(photo, base) > rule.min_identity_gap
    )[: rule.static_pairs]


def beats(winner, loser, rule):
    """Return whether `winner` may win and is higher in every reward. Fronts by prompt also need equal prompts."""
    is_compared = rule.fronts == "all" or winner.prompt == loser.prompt
    return is_compared and may_win(winner) and all(a > b for a, b in zip(rewards(winner), rewards(loser)))


def fronts(clips, rule):
    """Return the upper Pareto front, which no clip dominates, and the lower one, which dominates no clip."""
    copies = [STILL_COPY] if (rule.fronts, rule.still_copies) == ("prompt", "compete") else []
    compared = with_rewards(3, clips, BASE, TRAINED, *copies) if rule.dynamic_pairs else []
    upper = [each for each in compared if may_win(each) and not any(beats(other, each, rule) for other in compared)]
    return upper, [each for each in compared if not any(beats(each, other, rule) for other in compared)]


def own_copy_pairs(clips, rule, side):
    """Pair each moving clip with its own still copy, unless the copies "compete" in the fronts instead."""
    motions = [each.motion_reward or 0 for each in clips if each.kind == TRAINED]
    if (rule.fronts, rule.still_copies) != ("prompt", "own") or not motions:
        return []
    # The noise floor is the larger of a tenth of the median motion and 0.02 pixels per frame, which is scaled up if
    # the shorter side exceeds 160 pixels.
    least = rule.min_motion_factor * max(0.02, 0.02 * (side / 160), 0.1 * median(motions))
    moving = [each for each in with_rewards(2, clips, TRAINED) if may_win(each) and each.motion_reward >= least]
    moving.sort(key=lambda each: (-each.motion_reward, each.clip_id))
    return [(winner, copy) for winner, copy in product(moving, clips) if copy.source_id == winner.clip_id]


def dynamic_pairs(clips, rule, side):
    """Pair the upper front with the lower one, add the pairs with still copies, and share the limit between both."""
    pareto = by_gap(
        pair
        for pair in product(*fronts(clips, rule))
        if (rule.fronts == "all" or beats(*pair, rule)) and gap(*pair) > max(0, rule.min_identity_gap)
    )
    if rule.same_prompt:
        pareto.sort(key=lambda pair: pair[0].prompt != pair[1].prompt)
    copies = own_copy_pairs(clips, rule, side)
    while len(pareto) + len(copies) > rule.dynamic_pairs:
        max(copies, pareto, key=len).pop()  # In a tie, a pair with a still copy is dropped.
    return by_gap(pareto) + copies


def draw_clips(count, rng):
    """Draw clips whose rewards often tie, are missing or lie on a limit."""

    def draw(name, kind, motion, **columns):
        identity = rng.choice([None, -0.2, 0.0, 0.2, 0.5, 0.7, 0.9, rng.random()])
        return clip(name, kind, identity, motion, rng.choice([None, *range(1, 11)]), **columns)

    for number in range(count):
        name = f"{number:02d}"
        kind = rng.choice([PHOTO, BASE, TRAINED, TRAINED])
        prompt = rng.choice("pq")
        motion = rng.choice([None, 0.0, 0.01, 0.02, 0.03, 0.05, 0.5, 2.0, 4 * rng.random()])
        flaws = {"has_cut": rng.random() < 0.1, "presence": rng.choice([None, 0.7, 0.8, 1.0, 1.0])}
        yield draw(name, kind, motion, prompt=prompt, **({} if kind == PHOTO else flaws))
        if kind == TRAINED and rng.random() < 0.9:
            yield draw(f"{name}-still", STILL_COPY, 0.0, prompt=prompt, source_id=name)


SHIPPED_RULES = st.sampled_from(list(dict.fromkeys(recipe.load(name).selection for name in recipe.shipped())))
OTHER_RULES = st.builds(
    rules,
    static_pairs=st.integers(0, 6),
    dynamic_pairs=st.integers(0, 6),
    motion_tolerance=st.sampled_from([0.0, 0.5, 2.0]),
    min_identity_gap=st.sampled_from([-0.5, 0.0, 0.2]),
    same_prompt=st.booleans(),
    static_prompt=st.sampled_from(["loser", "own"]),
    fronts=st.sampled_from(["all", "prompt"]),
    still_copies=st.sampled_from(["compete", "own"]),
)


@pytest.mark.parametrize("drawn_rules", [SHIPPED_RULES, OTHER_RULES], ids=["shipped", "others"])
@settings(max_examples=150)
@given(data=st.data(), count=st.integers(0, 24), seed=st.integers(), side=st.sampled_from([48, 704]))
def test_pairs_and_fronts_follow_the_rules(drawn_rules, data, count, seed, side):
    rule = data.draw(drawn_rules)
    rng = random.Random(seed)
    clips = list(draw_clips(count, rng))
    selected = select_pairs("ann", rng.sample(clips, len(clips)), rule, shorter_side=side)
    assert selected == select_pairs("ann", clips, rule, shorter_side=side), "the order of the clips must not matter"
    for ids, front in zip((selected.upper, selected.lower), fronts(clips, rule)):
        assert set(ids) == {each.clip_id for each in front}

    static = static_pairs(clips, rule)
    dynamic = dynamic_pairs(clips, rule, side)
    for kind, expected, limit in (
        (STATIC_PAIR, static, rule.static_pairs),
        (DYNAMIC_PAIR, dynamic, rule.dynamic_pairs),
    ):
        assert names(selected.pairs, kind) == [(winner.clip_id, loser.clip_id) for winner, loser in expected]
        is_reported = any(row.problem.startswith(f"no {kind} pair") for row in selected.dropped)
        assert is_reported == (limit > 0 and not expected)
    assert [pair.rank for pair in selected.pairs] == [*range(len(static)), *range(len(dynamic))]
    assert len({pair.pair_id for pair in selected.pairs}) == len(selected.pairs)
    for pair, (winner, loser) in zip(selected.pairs, static + dynamic):
        prompted = loser if (pair.kind, rule.static_prompt) == (STATIC_PAIR, "loser") else winner
        assert (pair.prompt, pair.text_uri) == (prompted.prompt, prompted.text_uri)
        assert (pair.winner_latents_uri, pair.winner_rewards) == (winner.latents_uri, rewards(winner))
        assert (pair.loser_latents_uri, pair.loser_rewards) == (loser.latents_uri, rewards(loser))
