"""Tests when the first round of preference training (HPO) yields a checkpoint, and when it is discarded.

If it is discarded, the person keeps the fine-tuned (SFT) adapter, which is step 0, and `sft_fallback` gives the reason.
A `Candidate` holds a step and the rewards of its validation clips: likeness (face similarity), motion and prompt
following (`semantics`). A checkpoint that is held back is published but not served.
"""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path

import pytest

from magicid import recipe
from magicid.method.candidates import judge_round
from magicid.method.rounds import accept, choose, training_data
from magicid.method.selection import with_identity_reward
from magicid.recipe import Hpo
from magicid.schema import CANDIDATE_CLIP, TRAINED_CLIP, Candidate, Identity, ScoredClip
from tests.method.scored_clips import clip

SFT = Candidate(0, 0.6, 4.0, semantics=9.0, clips=4)
HPO = Hpo(steps=100, rounds=2)


def first_round(*checkpoints):
    """Return the choice among `SFT` and checkpoints with these (likeness, motion, prompt reward), 50 steps apart."""
    rows = [
        Candidate(50 * number, likeness, motion, semantics=semantics, clips=4)
        for number, (likeness, motion, semantics) in enumerate(checkpoints, 1)
    ]
    return choose([SFT, *rows], [], starts_from_sft=True)


@pytest.mark.parametrize(
    ("checkpoints", "step"),
    [
        pytest.param([(0.35, 0.4, 9.0), (0.35, 0.4, 9.0)], 0, id="harmful"),
        pytest.param([(0.5, 4.0, 9.0)], 0, id="less alike"),
        pytest.param([(0.9, 2.0, 9.0)], 0, id="more alike but half as lively"),
        pytest.param([(0.9, 4.0, 3.0)], 0, id="more alike but ignores the prompt"),
        pytest.param([(0.62, 3.0, 9.0)], 0, id="less motion for no gain"),
        pytest.param([(0.8, 3.0, 9.0)], 50, id="a clear gain outweighs a doubtful loss of motion"),
        pytest.param([(0.57, 3.8, 8.5)], 50, id="equal within noise"),
        pytest.param([(0.56, 4.0, 9.0), (0.52, 4.0, 9.0)], 50, id="only the earlier one is not worse"),
        pytest.param([(0.8, 3.0, 9.0), (0.4, 4.0, 9.0)], 50, id="the later one moves but is less alike"),
        pytest.param([(0.7, 4.0, 9.0), (0.9, 3.0, 9.0)], 50, id="no loss beats a doubtful loss"),
    ],
)
def test_the_sft_adapter_is_chosen_only_if_every_checkpoint_loses_to_it(checkpoints, step) -> None:
    choice = first_round(*checkpoints)
    assert [row.step for row in choice.candidates if row.chosen] == [step]
    accepted = accept(choice, HPO, 1)
    assert (accepted.step if accepted else 0) == step
    assert bool(choice.sft_fallback) is (step == 0)


def test_the_reason_names_the_rewards_that_fell() -> None:
    assert first_round((0.35, 0.4, 8.5)).sft_fallback == (
        "HPO made the adapter worse: at step 50, face similarity fell from 0.60 to 0.35, motion fell from 4.00 to 0.40"
    )


def test_a_recorded_choice_stands_because_it_may_have_been_published() -> None:
    fallback = first_round((0.35, 0.4, 9.0))
    assert choose(fallback.candidates, fallback.candidates, starts_from_sft=True) == fallback
    of_earlier_release = [SFT, Candidate(50, 0.35, 0.4, chosen=True)]
    assert accept(choose(of_earlier_release, of_earlier_release, starts_from_sft=True), HPO, 1).step == 50


def test_a_worse_continuation_of_an_imported_adapter_is_held_back() -> None:
    choice = choose([SFT, Candidate(50, 0.35, 0.4)], [])
    accepted = accept(choice, HPO, 1, continues_served=True)
    assert (accepted.step, accepted.is_held_back, choice.sft_fallback) == (50, True, "")


@pytest.mark.parametrize(
    ("likeness", "continues_served", "is_held_back", "needs_another_round"),
    [
        pytest.param(0.35, True, True, False, id="worse than the served version"),
        pytest.param(0.35, False, False, True, id="worse, but no version is served"),
        pytest.param(0.7, True, False, True, id="better, but below the target"),
        pytest.param(0.85, True, False, False, id="above the target"),
    ],
)
def test_a_version_below_the_target_gets_another_round_unless_it_is_held_back(
    likeness, continues_served, is_held_back, needs_another_round
) -> None:
    choice = choose([SFT, replace(SFT, step=50, likeness=likeness)], [])
    accepted = accept(choice, Hpo(steps=100, rounds=3, target_likeness=0.8), 1, continues_served=continues_served)
    assert (accepted.is_held_back, accepted.needs_another_round) == (is_held_back, needs_another_round)


@pytest.mark.parametrize(("height", "width"), [(480, 832), (832, 480)])
def test_the_motion_that_beats_a_still_copy_follows_the_frames_shorter_side(height, width) -> None:
    """The limit is 0.06 pixels per frame for a side of 480 pixels, and would be 0.104 for one of 832."""
    settings = recipe.load("demo").with_overrides({"sampling.height": height, "sampling.width": width})
    clips = [
        clip(name, TRAINED_CLIP, motion=motion, prompt=name, still_uri="still", embeddings=[[1.0, 0.0]])
        for name, motion in (("slow", 0.05), ("moving", 0.07))
    ]
    data = training_data(settings, Identity("ann", "owner", [], references=[[1.0, 0.0]]), clips)
    assert [(pair.winner_id, pair.loser_id) for pair in data.selection.pairs] == [("moving", "moving-still")]


@pytest.mark.parametrize("motion_error", [0.0, -0.12])
def test_no_measured_person_falls_back_even_with_two_standard_errors_less_motion(motion_error) -> None:
    people = json.loads((Path(__file__).parents[2] / "docs/results/test-recipe.json").read_text())
    assert len(people) == 8
    for name, rounds in people.items():
        sft, *checkpoints = (replace(Candidate(**row), chosen=False) for row in rounds[0]["candidates"])
        checkpoints = [replace(row, motion=row.motion + motion_error * sft.motion) for row in checkpoints]
        assert not choose([sft, *checkpoints], [], starts_from_sft=True).sft_fallback, name


GOOD = {"embeddings": [[0.7, math.sqrt(0.51)]], "motion_reward": 4.0}
FACELESS = {"embeddings": [None], "motion_reward": 4.0}
CUT = GOOD | {"has_cut": True, "motion_reward": 40.0}
NOT_GENERATED = {"error": "out of memory"}
NOT_SCORED = {"motion_reward": 4.0, "identity_error": "the recogniser crashed"}


def judged(sft, checkpoint):
    """Return the candidates for two adapters whose clips have these columns."""
    before, after = (
        with_identity_reward(
            [ScoredClip("c", CANDIDATE_CLIP, "ada", "hpo", "p", "nods", seed, **row) for seed, row in enumerate(rows)],
            [[1.0, 0.0]],
        )
        for rows in (sft, checkpoint)
    )
    return judge_round(before, {100: after})


@pytest.mark.parametrize(
    ("sft", "checkpoint", "falls_back"),
    [
        pytest.param([GOOD] * 4, [FACELESS] * 4, True, id="all faces lost"),
        pytest.param([GOOD] * 4, [GOOD, *[FACELESS] * 3], True, id="most faces lost"),
        pytest.param([FACELESS, GOOD], [FACELESS, GOOD], False, id="a prompt hides the face"),
        pytest.param([FACELESS] * 4, [FACELESS] * 4, False, id="no adapter shows a face"),
        pytest.param([GOOD] * 4, [NOT_GENERATED] * 4, True, id="generation failed"),
        pytest.param([GOOD] * 4, [GOOD, *[NOT_GENERATED] * 3], True, id="generation mostly failed"),
        pytest.param([GOOD] * 6, [GOOD] * 3 + [NOT_GENERATED] * 3, True, id="three of six clips remain"),
        pytest.param([GOOD] * 6, [GOOD] * 4 + [NOT_GENERATED] * 2, False, id="four of six clips remain"),
        pytest.param([GOOD] * 2, [GOOD, NOT_GENERATED], False, id="one of two clips remains"),
        pytest.param([NOT_GENERATED] * 4, [NOT_GENERATED] * 4, False, id="generation failed for both"),
        pytest.param([FACELESS, GOOD], [FACELESS], False, id="the only compared prompt hides the face"),
        pytest.param([GOOD] * 4, [NOT_SCORED] * 4, True, id="scoring failed"),
        pytest.param([GOOD] * 4, [GOOD, CUT, CUT, CUT], True, id="most clips gained a cut"),
        pytest.param([CUT] * 4, [CUT] * 4, False, id="the model always cuts"),
        pytest.param(
            [GOOD | {"motion_reward": 0.0}, GOOD], [GOOD | {"motion_reward": 0.0}], False, id="a still prompt"
        ),
    ],
)
def test_broken_clips_count_against_a_checkpoint_but_failures_only_if_too_few_clips_remain(
    sft, checkpoint, falls_back
) -> None:
    choice = choose(judged(sft, checkpoint), [], starts_from_sft=True)
    assert (accept(choice, HPO, 1) is None) is falls_back


@pytest.mark.parametrize(("sft", "checkpoint"), [(GOOD, CUT), (CUT, GOOD)])
def test_a_single_cut_neither_earns_nor_costs_motion(sft, checkpoint) -> None:
    before, after = judged([sft, GOOD, GOOD], [checkpoint, GOOD, GOOD])
    assert after.motion == pytest.approx(before.motion)


def test_failed_validation_clips_are_named_as_the_reason_and_decide_nothing_without_a_fallback() -> None:
    only_sft = judged([GOOD] * 4, [NOT_GENERATED] * 4)
    choice = choose(only_sft, [], starts_from_sft=True)
    assert "validation clips failed" in choice.sft_fallback
    assert choose(choice.candidates, choice.candidates, starts_from_sft=True) == choice
    assert choose(only_sft, []) is None
