"""Tests for choosing the checkpoint to publish, and for the warning about low likeness."""

from __future__ import annotations

import pytest

from magicid.adapters.candidates import best, judge, not_learnt
from magicid.schema import TRAINED_CLIP, Candidate, ScoredClip

SFT = Candidate(0, 0.5, 2.0)


def clips(kind: str, *rewards: tuple[float | None, float | None]) -> list[ScoredClip]:
    """Return one clip for each (identity reward, motion reward) pair, with the seeds 0, 1, ..."""
    return [
        ScoredClip(
            f"{kind}{seed}", kind, "ada", "sft", "p", "a person nods", seed, video_uri=f"{kind}{seed}.mp4",
            identity_reward=likeness, motion_reward=motion,
        )
        for seed, (likeness, motion) in enumerate(rewards)
    ]  # fmt: skip


TRAINED = clips(TRAINED_CLIP, (0.2, 1.0), (0.4, 2.0), (0.6, 3.0), (0.8, 6.0))


def test_adapters_are_compared_on_the_same_clips() -> None:
    """Prompts vary more than adapters do: these two clips score below the mean, but improve on their own seeds."""
    judged = judge(TRAINED, {50: clips("b", (0.3, 2.0), (0.5, 4.0)), 25: clips("a", (0.2, 1.0), (0.4, 0.5))})
    assert [candidate.step for candidate in judged] == [0, 25, 50]
    assert [candidate.likeness for candidate in judged] == pytest.approx([0.5, 0.5, 0.6])
    assert [candidate.motion for candidate in judged] == pytest.approx([3.0, 1.5, 6.0])
    assert [candidate.video_uri for candidate in judged] == [f"{TRAINED_CLIP}0.mp4", "a0.mp4", "b0.mp4"]


def test_a_seed_that_one_adapter_lacks_is_ignored_for_all() -> None:
    lacks = clips("a", (None, 2.0), (0.5, 2.0))
    first, other, last = judge(TRAINED, {25: lacks, 50: clips("b", (0.9, 9.0), (0.5, 2.0))})
    assert (other.likeness, other.motion) == (last.likeness, last.motion)
    assert last.likeness == pytest.approx(first.likeness + 0.1)
    assert last.video_uri == "b1.mp4"


def test_adapters_without_a_clip_in_common_are_judged_by_those_they_have() -> None:
    no_face, first, second = (None, 2.0), clips("a", (0.3, 2.0), (None, 2.0)), clips("b", (None, 2.0), (0.6, 2.0))
    judged = judge(TRAINED, {25: first, 50: second})
    assert [candidate.likeness for candidate in judged] == pytest.approx([0.5, 0.6, 0.7])
    # The SFT clip with the same seed has no face.
    judged = judge(clips(TRAINED_CLIP, no_face, (0.6, 2.0)), {50: clips("a", (0.7, 3.0))})
    assert (judged[-1].likeness, judged[-1].motion) == pytest.approx((0.7, 3.0))


def test_an_adapter_without_a_face_or_a_clip_is_no_candidate() -> None:
    good, faceless = clips("a", (0.5, 2.0)), clips("b", (None, 2.0))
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


def test_the_low_likeness_warning_gives_the_score() -> None:
    assert not_learnt(Candidate(50, 0.3, 1.0), 0.3) is None
    assert "by 0.21; two photos of one person score 0.3" in str(not_learnt(Candidate(50, 0.21, 1.0), 0.3))
    assert "show no face" in str(not_learnt(None, 0.3))
