"""Tests the preference pairs in which a clip beats its own still copy, and the flaws that keep a clip from winning.

A still copy ("V_still") repeats the first frame of an adapter's clip ("V_t"), so such a pair teaches motion. These
pairs share the kind "P_dy" and its limit with Pareto pairs, whose winner is better in all three rewards. By default,
`clip` has the rewards identity 0.5, motion 1 and semantics (prompt following) 5. `names` lists (winner, loser) ids.
"""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from magicid import recipe
from magicid.method.selection import select_pairs, with_identity_reward, with_stills
from magicid.rewards.built_in import PromptFollowing
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from ray_jobs.clips.stages import ScoreSemantics
from tests.method.scored_clips import clip, names, rules


def trained(name, **columns):
    return clip(name, "V_t", still_uri=f"{name}.still", **columns)


def select(clips, **settings):
    settings = {"fronts": "prompt", "still_copies": "own", "static_pairs": 0, **settings}
    return select_pairs("ann", with_stills(clips), rules(**settings))


def test_a_clip_beats_its_own_copy_without_a_prompt_reward_or_a_face_in_the_first_frame():
    clips = [trained("slow", motion=1.0, semantics=None), trained("fast", motion=2.0, semantics=None)]
    assert names(select(clips).pairs, "P_dy") == [("fast", "fast-still"), ("slow", "slow-still")]


@pytest.mark.parametrize(
    ("flaw", "reason"),
    [
        ({"motion": 0.01}, "moves less than"),
        ({"motion": None}, "no motion reward"),
        ({"identity": None}, "no identity reward"),
        ({"has_cut": True}, "it has a cut"),
        ({"presence": 0.5}, "missing from 50%"),
    ],
)
def test_a_flawed_clip_does_not_beat_its_copy(flaw, reason):
    selected = select([trained("flawed", **flaw)])
    assert selected.pairs == []
    assert any(reason in row.problem for row in selected.dropped if row.name == "flawed")


def test_a_clip_that_moves_far_less_than_the_others_counts_as_frozen():
    clips = [trained(name, motion=motion) for name, motion in (("a", 3.0), ("b", 2.0), ("frozen", 0.1))]
    assert [pair.winner_id for pair in select(clips).pairs] == ["a", "b"]


@pytest.mark.parametrize(
    "settings", [{}, {"fronts": "all"}, {"still_copies": "compete"}, {"rewards": "id"}, {"still_pairs": 5}]
)
def test_a_clip_with_a_cut_neither_wins_nor_keeps_another_clip_from_winning(settings):
    clips = [
        trained("cut", identity=0.9, motion=9.0, semantics=9.0, has_cut=True),
        trained("good", identity=0.6, motion=2.0, semantics=6.0),
        trained("poor", identity=0.2, motion=1.0, semantics=2.0),
    ]
    pairs = select(clips, **settings).pairs
    assert "cut" not in {pair.winner_id for pair in pairs}
    assert ("good", "poor") in names(pairs, "P_dy")


@pytest.mark.parametrize(("limit", "pareto", "copies"), [(4, 2, 2), (10, 4, 6), (40, 4, 8)])
def test_neither_kind_of_pair_crowds_out_the_other(limit, pareto, copies):
    clips = [
        trained(f"{prompt}{level}", identity=level / 4, motion=level, semantics=level, prompt=prompt)
        for prompt in "abcd"
        for level in (1, 2)
    ]
    pairs = select(clips, dynamic_pairs=limit).pairs
    assert [pair.loser_kind for pair in pairs] == ["V_t"] * pareto + ["V_still"] * copies
    assert [pair.rank for pair in pairs] == list(range(pareto + copies))


def test_a_person_who_vanishes_does_not_beat_one_who_stays():
    def seen(name, likeness, frames, **rewards):
        face = [likeness, math.sqrt(1 - likeness**2)]
        return clip(name, "V_t", embeddings=[face] * frames + [None] * (61 - frames), **rewards)

    clips = [seen("vanishes", 0.62, 1, motion=6.0, semantics=7.1), seen("stays", 0.58, 61, motion=1.5, semantics=7.0)]
    assert select(with_identity_reward(clips, [[1.0, 0.0]])).pairs == []
    by_frame = with_identity_reward([replace(each, definition="frame") for each in clips], [[1.0, 0.0]])
    assert names(select(by_frame).pairs, "P_dy") == [("vanishes", "stays")]


@pytest.mark.parametrize(("overrides", "still_rating"), [({}, None), ({"selection.still_copies": "compete"}, 5.0)])
def test_still_copies_are_rated_only_for_a_person_whose_copies_compete(tmp_path, overrides, still_rating):
    run = Run(str(tmp_path))
    run.write(identity_uri("ann"), [Identity("ann", "team", [], overrides=overrides)], Identity)

    class Stage(ScoreSemantics):
        def __init__(self):
            self.recipe = recipe.load("face-world")
            self.run = run
            self.reward = object.__new__(PromptFollowing)
            self.reward.network = SimpleNamespace(score=lambda frames, prompt, fps: 5.0)

    scored = Stage().score(trained("a", semantics=None), np.zeros((2, 8, 8, 3), np.uint8), 8)
    assert (scored.semantics_reward, scored.still_semantics) == (5.0, still_rating)


def test_a_still_copy_has_the_prompt_of_its_clip_and_the_faces_of_the_first_frame():
    faces = {"embeddings": [[1.0], [2.0]], "other_embeddings": [[[3.0]], [[4.0]]]}
    source, copy = with_stills([trained("a", semantics_error="it broke", **faces)])
    assert (copy.embeddings, copy.other_embeddings) == ([[1.0]], [[[3.0]]])
    assert (copy.text_uri, copy.semantics_error) == (source.text_uri, "it broke")
