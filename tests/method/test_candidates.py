"""Tests for choosing the checkpoint to publish, for the rules of further rounds, and for the low-likeness warning.

`Candidate(step, likeness, motion)` holds a checkpoint's face similarity and motion rewards, and `semantics` its prompt
reward. Step 0 is the adapter from which a round of preference training started, at first the fine-tuned one (SFT).
`judge` takes that adapter's clips and each checkpoint's, and adjusts the starting means by the change on shared seeds.
A checkpoint may lose 0.05 of likeness, 20% of the motion, and 10% of the prompt reward plus an allowance for noise.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from magicid.method.candidates import (
    best,
    is_worse,
    judge,
    judge_round,
    loses_to_sft,
    needs_another_round,
    not_learnt,
)
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Candidate, ScoredClip, from_row
from ray_jobs.steps import short_tasks

SFT = Candidate(0, 0.5, 2.0)


def clips(kind: str, *rewards: tuple[float | None, float | None]) -> list[ScoredClip]:
    """Return one clip for each (identity reward, motion reward) pair, with the seeds 0, 1, ..."""
    return [
        ScoredClip(
            f"{kind}{seed}",
            kind,
            "ada",
            "sft",
            "p",
            "a person nods",
            seed,
            video_uri=f"{kind}{seed}.mp4",
            identity_reward=likeness,
            motion_reward=motion,
        )
        for seed, (likeness, motion) in enumerate(rewards)
    ]


TRAINED = clips(TRAINED_CLIP, (0.2, 1.0), (0.4, 2.0), (0.6, 3.0), (0.8, 6.0))


def test_adapters_are_compared_on_the_same_clips() -> None:
    """Prompts vary more than adapters do: these two clips score below the mean, but improve on their own seeds."""
    judged = judge(TRAINED, {50: clips("b", (0.3, 2.0), (0.5, 4.0)), 25: clips("a", (0.2, 1.0), (0.4, 0.5))})
    assert [candidate.step for candidate in judged] == [0, 25, 50]
    assert [candidate.likeness for candidate in judged] == pytest.approx([0.5, 0.5, 0.6])
    assert [candidate.motion for candidate in judged] == pytest.approx([3.0, 3.0 * (1 + 0.25) / 2, 6.0])
    assert [candidate.video_uri for candidate in judged] == [f"{TRAINED_CLIP}0.mp4", "a0.mp4", "b0.mp4"]


@pytest.mark.parametrize(
    ("definition", "before", "after", "fails"),
    [
        ("acting", (0.06, 0.25, 0.53, 0.89, 1.15, 6.13), (0, 0, 0, 0, 1.15, 6.13), True),
        ("person", (0.06, 0.25, 0.53, 0.89, 1.15, 6.13), (0, 0, 0, 0, 1.15, 6.13), False),
        ("acting", (0.1, 0.1, 0.1, 0.1), (0, 0, 5, 5), True),
        ("acting", (0.1, 0.2, 0.5, 6), (0.1, 0.2, 0.5, 3), False),
        ("acting", (0, 0.001, 1, 1), (0, 0, 1, 1), False),
        ("acting", (0, 0, 0, 1), (1, 1, 1, 0.5), False),
        ("acting", (0, 0, 0, 0), (0, 0, 0, 0), False),
    ],
)
def test_motion_is_compared_clip_by_clip_in_new_runs(definition, before, after, fails) -> None:
    def moving(likeness, motions):
        return [replace(clip, definition=definition) for clip in clips("a", *((likeness, m) for m in motions))]

    sft, checkpoint = judge_round(moving(0.4, before), {120: moving(0.5, after)})
    assert (is_worse(checkpoint, sft), loses_to_sft(checkpoint, sft)) == (fails, fails)


def test_a_seed_that_one_adapter_lacks_is_ignored_for_all() -> None:
    lacks = clips("a", (None, 2.0), (0.5, 2.0))
    first, other, last = judge(TRAINED, {25: lacks, 50: clips("b", (0.9, 9.0), (0.5, 2.0))})
    assert (other.likeness, other.motion) == (last.likeness, last.motion)
    assert last.likeness == pytest.approx(first.likeness + 0.1)
    assert last.video_uri == "b1.mp4"


def test_failures_of_one_checkpoint_leave_another_at_least_four_clips() -> None:
    good = (0.5, 2.0)
    better = (0.9, 2.0)
    failed = (None, None)
    kept = {60: clips("a", failed, failed, *[good] * 4), 120: clips("b", better, better, good, good, failed, failed)}
    judged = judge(clips(TRAINED_CLIP, *[good] * 6), kept)
    assert [candidate.likeness for candidate in judged] == pytest.approx([0.5, 0.5, 0.7])


@pytest.mark.parametrize(("scored", "is_held_back"), [(4, False), (1, True)])
def test_a_further_version_is_not_promoted_on_one_clip_of_six(scored, is_held_back, monkeypatch, tmp_path) -> None:
    rewards = {"served": [(0.5, 2.0)] * 6, "new": [(0.7, 2.0)] * scored + [(None, None)] * (6 - scored)}
    monkeypatch.setattr(short_tasks, "_clip_reader", lambda *_: lambda ids: clips(ids[0], *rewards[ids[0]]))
    assert short_tasks.is_worse(Run(str(tmp_path)), "ada", ["served"], ["new"]) is is_held_back


def test_adapters_without_a_clip_in_common_are_judged_by_those_they_have() -> None:
    no_face = (None, 2.0)
    first = clips("a", (0.3, 2.0), (None, 2.0))
    second = clips("b", (None, 2.0), (0.6, 2.0))
    judged = judge(TRAINED, {25: first, 50: second})
    assert [candidate.likeness for candidate in judged] == pytest.approx([0.5, 0.6, 0.7])
    # The SFT clip with the same seed has no face.
    judged = judge(clips(TRAINED_CLIP, no_face, (0.6, 2.0)), {50: clips("a", (0.7, 3.0))})
    assert (judged[-1].likeness, judged[-1].motion) == pytest.approx((0.7, 3.0))


def test_an_adapter_without_a_face_or_a_clip_is_no_candidate() -> None:
    good = clips("a", (0.5, 2.0))
    faceless = clips("b", (None, 2.0))
    assert [candidate.step for candidate in judge(TRAINED, {25: good, 50: faceless, 75: []})] == [0, 25]
    assert judge(TRAINED, {50: faceless}) == []
    assert judge(clips(TRAINED_CLIP, (None, 2.0)), {50: good}) == []
    assert judge([], {}) == []


@pytest.mark.parametrize(
    ("kept", "step"),
    [
        ([(0.6, 2.0), (0.5, 2.5)], 1),  # clearly more alike
        ([(0.6, 2.0), (0.58, 2.0)], 2),  # within the noise, so the last wins
        ([(0.7, 1.0), (0.5, 1.9)], 2),  # more alike because it stands still
        ([(0.7, 1.0), (0.9, 0.5)], 1),  # none moves enough: the one that moves most
        ([(0.7, 1.0), (0.9, 1.0)], 2),
        ([(0.1, 3.0)], 1),
    ],
)
def test_the_best_resembles_the_person_and_moves(kept: list[tuple[float, float]], step: int) -> None:
    assert best(SFT, [Candidate(number, *values) for number, values in enumerate(kept, 1)]).step == step


def rated(*ratings: float | None) -> list[ScoredClip]:
    """Return clips that differ only in their prompt rewards."""
    return [replace(clip, semantics_reward=rating) for clip, rating in zip(TRAINED, ratings)]


def candidate(likeness: float, motion: float, semantics: float | None, step: int = 0) -> Candidate:
    return Candidate(step, likeness, motion, semantics=semantics, clips=36)


def test_the_prompt_reward_is_compared_on_the_same_clips() -> None:
    checkpoints = {1: rated(2.0, 9.0), 2: rated(None, 7.0), 3: rated(None, None), 4: rated(10.0, 10.0)}
    judged = judge(rated(4.0, 10.0, 10.0, None), checkpoints)
    assert [candidate.semantics for candidate in judged] == [8.0, 6.5, 5.0, None, 10.0]
    assert [candidate.clips for candidate in judged] == [2, 2, 1, 0, 2]


@pytest.mark.parametrize(
    ("kept", "step"),
    [
        ([(0.6, 2.0, 7.5), (0.7, 2.0, 6.0)], 1),  # The better likeness ignores the prompt.
        ([(0.6, 2.0, 8.0), (0.7, 2.0, 7.5)], 2),  # This loss is within the noise.
        ([(0.6, 2.0, 6.0), (0.7, 2.0, 5.0), (0.7, 1.0, 9.0)], 1),  # Of those that move, the first loses least.
        ([(0.6, 2.0, 8.0), (0.7, 2.0, None)], 2),  # A failed prompt reward does not disqualify a checkpoint.
    ],
)
def test_the_best_checkpoint_follows_its_prompts(kept: list[tuple[float, float, float]], step: int) -> None:
    checkpoints = [candidate(*values, step=number) for number, values in enumerate(kept, 1)]
    assert best(candidate(0.5, 2.0, 8.0), checkpoints).step == step


@pytest.mark.parametrize(
    ("new", "worse"),
    [
        ((0.5, 2.0, 8.0), False),
        ((0.47, 1.8, 7.5), False),
        ((0.4, 3.0, 9.0), True),
        ((0.7, 1.5, 9.0), True),
        ((0.7, 3.0, 6.0), True),
        ((0.7, 3.0, None), False),
    ],
)
def test_a_loss_beyond_noise_in_any_reward_is_worse(new: tuple[float, float, float | None], worse: bool) -> None:
    assert is_worse(candidate(*new), candidate(0.5, 2.0, 8.0)) is worse


@pytest.mark.parametrize(("count", "worse"), [(2, False), (6, True)])
def test_few_clips_need_a_larger_loss_of_prompt_reward(count: int, worse: bool) -> None:
    assert is_worse(replace(candidate(0.5, 2.0, 6.0), clips=count), candidate(0.5, 2.0, 9.0)) is worse


@pytest.mark.parametrize("eroded", [candidate(0.8, 1.5, 7.0, step=2), candidate(0.8, 1.7, 6.3, step=2)])
def test_small_losses_cannot_add_up_over_rounds(eroded: Candidate) -> None:
    sft = candidate(0.4, 2.0, 8.0)
    current = candidate(0.5, 1.7, 7.0)
    steady = candidate(0.6, 1.7, 7.0, step=1)
    assert not is_worse(eroded, current)
    assert is_worse(eroded, current, sft)
    assert best(sft, [steady, eroded], current) == steady


def test_an_adapter_below_the_limits_can_be_replaced_by_one_that_loses_no_more() -> None:
    assert not is_worse(candidate(0.6, 1.0, 5.0), candidate(0.5, 1.0, 5.0), sft=candidate(0.4, 2.0, 8.0))


def test_a_row_of_an_earlier_release_has_no_prompt_reward_and_can_be_compared() -> None:
    stored = from_row(Candidate, {"step": 0, "likeness": 0.5, "motion": 2.0, "chosen": False, "video_uri": None})
    assert stored.semantics is None
    assert not is_worse(candidate(0.5, 2.0, 1.0), stored)
    assert is_worse(candidate(0.5, 2.0, 1.0), candidate(0.5, 2.0, 8.0), sft=stored)


@pytest.mark.parametrize(
    ("chosen", "rounds_done", "needed"),
    [(Candidate(60, 0.59, 1.0), 2, True), (Candidate(60, 0.6, 1.0), 1, False), (SFT, 3, False), (None, 1, False)],
)
def test_only_people_below_the_target_get_further_rounds(
    chosen: Candidate | None, rounds_done: int, needed: bool
) -> None:
    assert needs_another_round(chosen, rounds_done, rounds=3, target_likeness=0.6) is needed


def test_the_low_likeness_warning_gives_the_score() -> None:
    assert not_learnt(Candidate(50, 0.3, 1.0), 0.3) is None
    assert "by 0.21; two photos of one person score 0.3" in str(not_learnt(Candidate(50, 0.21, 1.0), 0.3))
    assert "show no face" in str(not_learnt(None, 0.3))
