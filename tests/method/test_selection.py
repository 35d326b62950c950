"""Worked examples of selecting preference pairs. test_selection_rules.py compares with a brute-force version.

`clip(name, kind, identity=0.5, motion=1.0, semantics=5.0, prompt="p")` builds a clip with its rewards for face
similarity (R_id), motion and prompt following. It comes from a photo of ann (V_id), the base model (V_s), her adapter
(V_t), or a repeated first frame (V_still). `names` lists (winner, loser) ids.

In a static pair (P_id), a photo beats a base clip whose motion is higher by at most `motion_tolerance`, which `rules`
sets to 1. A dynamic pair (P_dy) takes its winner from the upper Pareto front, which no clip dominates, and its loser
from the lower one, which dominates no clip. Larger gaps in R_id come first.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import replace

import numpy as np
import pytest

from magicid.method.selection import (
    dominates,
    lower_front,
    select_pairs,
    upper_front,
    with_identity_reward,
    with_stills,
)
from tests.method.scored_clips import clip, names, rules

NAN = math.nan


# --- the fronts


def test_the_front_functions_match_a_worked_example() -> None:
    rewards = np.array([[3, 3, 3], [1, 1, 1], [2, 2, 2], [3, 0, 3], [NAN, 9, 9], [0, 0, 0]], dtype=float)
    # Row 3 is not dominated, because row 0 only ties it in the first reward. The row with a NaN dominates no row.
    assert upper_front(rewards).tolist() == [True, False, False, True, False, False]
    assert lower_front(rewards).tolist() == [False, False, False, True, False, True]
    assert dominates(rewards[0], rewards).tolist() == [False, True, True, False, False, True]
    with pytest.raises(ValueError, match="shape"):
        upper_front(np.ones(3))


# --- the pairs


def test_static_pairs_match_a_worked_example() -> None:
    photos = [clip("a", "V_id", 0.9, 0.0, prompt="a person"), clip("b", "V_id", 0.8, 0.0, prompt="a person")]
    base = [clip("s", "V_s", 0.1, 0.9, prompt="nods"), clip("t", "V_s", 0.3, 1.0, prompt="jumps")]
    lively = clip("u", "V_s", 0.0, 1.1)
    selected = select_pairs("ann", [*photos, *base, lively], rules(static_pairs=3))
    assert names(selected.pairs, "P_id") == [("a", "s"), ("b", "s"), ("a", "t")]  # u moves too much
    first = selected.pairs[0]
    assert (first.prompt, first.text_uri, first.winner_kind, first.loser_kind) == ("nods", "text/nods", "V_id", "V_s")
    problems = [r.problem for r in selected.dropped]
    assert "2 P_id candidates left out: beyond selection.motion_tolerance" in problems
    assert "1 P_id candidates left out: beyond selection.static_pairs" in problems


def test_dynamic_pairs_prefer_one_prompt_while_there_are_enough() -> None:
    clips = [
        clip("w", "V_t", 0.9, 3, 9, prompt="nods"),
        clip("x", "V_s", 0.4, 1, 3, prompt="nods"),
        clip("y", "V_s", 0.1, 1, 3, prompt="jumps"),
    ]
    for same, count, expected in (
        (True, 1, [("w", "x")]),
        (True, 2, [("w", "y"), ("w", "x")]),
        (False, 1, [("w", "y")]),
    ):
        selected = select_pairs("ann", clips, rules(dynamic_pairs=count, same_prompt=same))
        assert names(selected.pairs, "P_dy") == expected
        assert {p.prompt for p in selected.pairs} == {"nods"}
        assert (selected.upper, selected.lower) == (["w"], ["x", "y"])


def test_everything_dropped_has_a_reason() -> None:
    clips = [
        clip("a", "V_s", identity=None, identity_error="no face was found in any frame"),
        clip("b", "V_t", motion=NAN, motion_error="it broke"),
        clip("c", "V_t", error="three tries failed", latents_uri=None),
        clip("d", "V_id"),
        clip("e", "V_id", identity_id="bob"),
    ]
    selected = select_pairs("ann", clips, rules())
    assert selected.pairs == selected.upper == selected.lower == []
    reasons = {r.name: r.problem for r in selected.dropped if r.kind == "clip"}
    assert reasons == {
        "a": "V_s: no identity reward: no face was found in any frame",
        "b": "V_t: no motion reward: it broke",
        "c": "V_t: three tries failed",
    }
    problems = [r.problem for r in selected.dropped if r.kind == "pair"]
    assert problems == [
        "no P_id pair: 1 complete V_id and 0 complete V_s clips",
        "no P_dy pair: no complete V_s or V_t clip",
    ]


def test_a_photo_without_a_partner_is_reported() -> None:
    clips = [clip("still", "V_id", 0.9, 0.0), clip("alike", "V_id", 0.1, 3.0), clip("s", "V_s", 0.2, 2.0)]
    reasons = {r.name: r.problem for r in select_pairs("ann", clips, rules()).dropped if r.kind == "clip"}
    assert reasons == {
        "still": "V_id: no P_id pair: every V_s clip moves more than 1 px per frame more than it",
        "alike": "V_id: no P_id pair: the gap in R_id is not above 0",
    }


@pytest.mark.parametrize("count", [0, 1, 2, 5])
def test_equal_clips_make_no_pair(count: int) -> None:
    clips = [clip(f"{i}", kind) for i, kind in enumerate(["V_t", "V_s", "V_id", "V_t", "V_s"][:count])]
    selected = select_pairs("ann", clips, rules())
    assert selected.pairs == []
    assert {r.problem.split(":")[0] for r in selected.dropped if r.kind == "pair"} >= {"no P_id pair", "no P_dy pair"}


def test_pair_ids_are_content_addresses() -> None:
    clips = [clip("a", "V_id", 0.9), clip("s", "V_s", 0.1)]
    (pair,) = select_pairs("ann", clips, rules()).pairs
    (same,) = select_pairs("ann", [dataclasses.replace(c, motion_reward=0.7) for c in clips], rules()).pairs
    (other,) = select_pairs("ann", [clips[0], clip("s", "V_s", 0.1, prompt="q")], rules()).pairs
    assert pair.pair_id == same.pair_id
    assert len({pair.pair_id, other.pair_id}) == 2
    assert len(pair.pair_id) == 32


def test_identity_rewards_are_dot_products() -> None:
    clips = [
        clip("a", "V_s", None, embeddings=[[1.0, 0.0], None, [0.6, 0.8]]),
        clip("b", "V_s", None, embeddings=[None, None]),
        clip("c", "V_s", None, identity_error="the face detector failed"),
        clip("d", "V_s", None, embeddings=[[1.0, 0.0, 0.0]]),
    ]
    a, b, c, d = with_identity_reward(clips, [[1.0, 0.0], [0.0, 1.0]])
    assert a.identity_reward == pytest.approx((1.0 + 0.0 + 0.6 + 0.8) / 4)
    assert (a.identity_error, b.identity_reward, c.identity_reward, d.identity_reward) == (None, None, None, None)
    assert b.identity_error == "no face was found in any frame"
    assert c.identity_error == "the face detector failed"
    assert "do not fit the references" in (d.identity_error or "")
    assert clips[0].identity_reward is None


# --- fewer rewards: the rows of Table 3 in the MagicID paper


def test_identity_alone_orders_all_clips_totally() -> None:
    clips = [clip("s", "V_id", 0.9, motion=None, semantics=None), clip("b", "V_s", 0.1, motion=9.0, semantics=None)]
    clips += [clip(f"t{i}", "V_t", r, motion=None, semantics=None) for i, r in enumerate((0.2, 0.3, 0.6))]
    pairs = select_pairs("ann", clips, rules(rewards="id", motion_tolerance=0.0, dynamic_pairs=4)).pairs
    assert names(pairs, "P_id") == [("s", "b")]  # Without the motion reward, the tolerance is ignored.
    assert names(pairs, "P_dy") == [("t2", "b"), ("t2", "t0"), ("t2", "t1"), ("t1", "b")]


def test_without_the_prompt_reward_identity_and_motion_decide() -> None:
    # "fast" beats "slow" in identity and motion, but has the lower prompt reward.
    clips = [
        clip("fast", "V_t", 0.6, 2.0, 1.0),
        clip("slow", "V_t", 0.5, 1.0, 9.0),
        clip("none", "V_t", 0.4, 0.5, None),
    ]
    assert names(select_pairs("ann", clips, rules(rewards="id+dy")).pairs, "P_dy") == [("fast", "none")]
    both = select_pairs("ann", clips, rules(rewards="all"))
    assert ("fast", "slow") in names(both.pairs, "P_dy")  # neither dominates: each is on both fronts
    assert [rejected.name for rejected in both.dropped if rejected.kind == "clip"] == ["none"]


def test_one_kind_of_pair_alone() -> None:
    clips = [clip("s", "V_id", 0.9), clip("b", "V_s", 0.1), clip("t", "V_t", 0.5, 2.0, 9.0)]
    assert {p.kind for p in select_pairs("ann", clips, rules(dynamic_pairs=0)).pairs} == {"P_id"}
    assert {p.kind for p in select_pairs("ann", clips, rules(static_pairs=0)).pairs} == {"P_dy"}


def test_a_static_winner_is_trained_under_its_losers_prompt_or_its_own() -> None:
    photo = clip("photo", "V_id", 0.9, prompt="a person")
    base = clip("base", "V_s", 0.1, prompt="a person nods")
    for static_prompt, prompt in (("loser", "a person nods"), ("own", "a person")):
        (pair,) = select_pairs("ann", [photo, base], rules(static_prompt=static_prompt)).pairs
        assert (pair.winner_id, pair.prompt, pair.text_uri) == ("photo", prompt, f"text/{prompt}")


def test_a_still_first_frame_can_lose_with_per_prompt_fronts() -> None:
    references = np.eye(3)[:1]
    clips = [
        clip("nods", "V_t", None, 1.0, 8.0, "nods", embeddings=[[0.5, 0.5, 0], [0.9, 0.1, 0]], still_semantics=3.0),
        clip("jumps", "V_t", None, 9.0, 9.0, "jumps", embeddings=[[0.9, 0.1, 0], [0.5, 0.5, 0]], still_semantics=3.0),
        clip("base", "V_s", None, 0.5, 7.0, "nods", embeddings=[[0, 1, 0]]),
        clip("blind", "V_t", None, 9.0, 9.0, "jumps", embeddings=[None, [1, 0, 0]], still_semantics=3.0),
    ]
    clips = [replace(c, still_uri=f"{c.clip_id}-still.safetensors") if c.kind == "V_t" else c for c in clips]
    clips = [replace(c, definition="frame") for c in clips]
    scored = with_identity_reward(with_stills(clips), references)
    selected = select_pairs("ann", scored, rules(static_pairs=0, fronts="prompt"))
    # "jumps" moves more than "nods" and is never compared with it; its own first frame resembles the person more.
    assert names(selected.pairs, "P_dy") == [("nods", "base"), ("nods", "nods-still"), ("blind", "jumps-still")]
    (*_, pair) = selected.pairs
    assert (pair.loser_kind, pair.loser_latents_uri, pair.prompt) == ("V_still", "jumps-still.safetensors", "jumps")
    assert pair.loser_rewards == [pytest.approx(0.9 / np.hypot(0.9, 0.1), abs=0.1), 0.0, 3.0]
    assert [r.name for r in selected.dropped if r.kind == "clip"] == ["blind-still"], "it shows no face"


def test_older_recipes_pair_the_fastest_clips_with_their_still_frames() -> None:
    clips = [clip("slow", "V_t", motion=1.0), clip("fast", "V_t", motion=3.0), clip("mid", "V_t", motion=2.0)]
    clips += [clip("blind", "V_t", None, 9.0, identity_error="no face")]
    clips = with_stills([replace(c, still_uri=f"{c.clip_id}-still.safetensors", semantics_reward=None) for c in clips])
    clips += [clip("alone", "V_t", motion=8.0)]
    chosen = select_pairs("ann", clips, rules(still_pairs=2, static_pairs=0, dynamic_pairs=0))
    assert names(chosen.pairs, "P_still") == [("fast", "fast-still"), ("mid", "mid-still")]
    assert [(p.rank, p.prompt, p.text_uri, p.loser_kind, p.loser_latents_uri) for p in chosen.pairs] == [
        (0, "p", "text/p", "V_still", "fast-still.safetensors"),
        (1, "p", "text/p", "V_still", "mid-still.safetensors"),
    ]
    assert [r.name for r in chosen.dropped] == ["blind"], "still clips need no rewards for P_still"
    assert select_pairs("ann", clips, rules(static_pairs=0, dynamic_pairs=0)).pairs == []
    none = select_pairs("ann", clips[:4], rules(still_pairs=2, static_pairs=0, dynamic_pairs=0))
    assert "no P_still pair: 3 complete V_t and 0 V_still clips" in [r.problem for r in none.dropped]


@pytest.mark.parametrize("defect", [{"error": "decoding failed"}, {"latents_uri": None}])
def test_a_clip_with_an_error_or_without_latents_is_never_trained_on(defect) -> None:
    assert select_pairs("ann", [clip("a", "V_id", 0.9), clip("s", "V_s", 0.1, **defect)], rules()).pairs == []


def test_excluded_candidates_are_counted_by_reason() -> None:
    clips = [clip("photo", "V_id", 0.5), clip("poor", "V_s", 0.1, 0.5, 1), clip("near", "V_s", 0.45, 0.5, 1)]
    clips += [clip("lively", "V_s", 0.1, 9.0, prompt="q")]
    clips += [clip(name, "V_t", 0.5, still_uri="still") for name in "abc"]
    rule = rules(fronts="prompt", still_copies="own", dynamic_pairs=2, min_identity_gap=0.1)
    assert [row.problem for row in select_pairs("ann", with_stills(clips), rule).dropped] == [
        "1 P_id candidates left out: beyond selection.motion_tolerance",
        "1 P_id candidates left out: the gap in R_id is not above 0.1",
        "3 P_dy candidates left out: the gap in R_id is not above 0.1",
        "4 P_dy candidates left out: beyond selection.dynamic_pairs",
    ]
