"""With `rewards.definition = "acting"`, a smile counts as motion, and glitches and jumps do not.

The motion reward measures optical flow. The definition "person", which serves for comparison, removes camera motion
too, but also rewards flow that does not continue from frame to frame. `shot("c", ...)` animates a real portrait.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import cv2
import numpy as np
import pytest

from magicid import recipe
from magicid.method.rounds import training_data
from magicid.models.locations import resolve
from magicid.rewards.dynamics import Motion, MotionReward
from magicid.world.language import ACTIONS
from magicid.world.renderer import render_clips, sample_people
from tests.method.scored_clips import clip
from tests.real_faces import photo
from tests.rewards.footage import DisFlow, shot

ACTING = MotionReward(DisFlow(), window=3, definition="acting")
PERSON = MotionReward(DisFlow(), window=3, definition="person")


def head_at(positions, contrast=25) -> np.ndarray:
    """Film a head before a grainy wall of 224x128 pixels. `positions` are its left edge in each frame."""
    grain = np.random.default_rng(0).normal(80, contrast, (64, 112, 1)).repeat(3, 2)
    frames = np.stack([cv2.resize(grain, (224, 128)).clip(0, 255).astype(np.uint8)] * len(positions))
    for frame, left in zip(frames, positions):
        frame[8:, left : left + 80] = cv2.resize(photo("a1"), (110, 160), interpolation=cv2.INTER_AREA)[:120, 15:95]
    return frames


def wobbled(frames) -> np.ndarray:
    random = np.random.default_rng(0)
    grid = np.dstack(np.meshgrid(np.arange(224), np.arange(128)))
    maps = [(grid + cv2.resize(random.normal(0, 1, (6, 10, 2)), (224, 128))).astype(np.float32) for _ in frames]
    return np.stack([cv2.remap(*pair, None, cv2.INTER_LINEAR, None, cv2.BORDER_REFLECT) for pair in zip(frames, maps)])


@pytest.mark.slow
def test_glitches_earn_less_than_the_movement_that_they_spoil() -> None:
    drift = head_at(range(60, 73))
    glitches = {
        "shuffled": drift[np.random.default_rng(1).permutation(13)],
        "jitter": drift[[0, 6] * 4],
        "early and late frames": drift[[0, 2, 1, 4, 3, 5, 7, 6, 9, 8, 11, 10, 12]],
        "frozen with a wobble": wobbled(drift[[0] * 9]),
        "moving with a wobble": wobbled(drift),
    }
    earned = ACTING.score(drift)
    assert earned == pytest.approx(PERSON.score(drift), rel=0.05)
    assert [name for name, frames in glitches.items() if ACTING.score(frames) > earned / 2] == []
    assert PERSON.score(glitches["shuffled"]) > earned, "started runs keep their definition"


def test_a_jump_within_a_scene_is_a_cut() -> None:
    frozen = head_at([60] * 3 + [63] * 3)
    assert ACTING.measure(frozen) == Motion(0.0, has_cut=True)
    assert not PERSON.measure(frozen).has_cut
    assert ACTING.measure(head_at([60, 61, 62, 68, 69, 70])).has_cut


@pytest.mark.parametrize("positions", [[60, 60, 60, 62, 66, 68, 68, 68], [60, 63]])
def test_a_quick_movement_is_no_jump(positions) -> None:
    motion = ACTING.measure(head_at(positions))
    assert motion.reward > 0.2
    assert not motion.has_cut


def test_a_head_near_the_edge_is_not_taken_for_the_camera() -> None:
    middle, edge = (head_at(range(left, left + 4), contrast=2) for left in (70, 135))
    assert PERSON.score(edge) < 0.7 * ACTING.score(middle) < ACTING.score(edge)


@pytest.mark.parametrize("camera", [{"pan": 0.4}, {"zoom": 0.02}, {"shake": 2.0}])
def test_a_frozen_person_under_a_moving_camera_earns_nothing(camera) -> None:
    assert ACTING.measure(shot("c", **camera)) == Motion(0.0, has_cut=False)


def test_a_held_smile_keeps_its_reward() -> None:
    frames = shot("c", smile=1.0)[[0, 1, 2, 3, 4, 4, 4, 4, 4]]
    assert ACTING.score(frames) > 0.9 * PERSON.score(frames) > 0


def test_a_real_smile_beats_its_still_copy_among_lively_clips() -> None:
    """A clip that moves enough wins a training pair against its still copy, which repeats its first frame."""
    rewards = {"frozen": 0.005, "smile": 0.035, "nod": 0.9, "turn": 1.2, "sway": 6.1}  # At 704 pixels.
    clips = [
        replace(clip(name, "V_t", embeddings=[[1.0]]), prompt_id=name, still_uri="still", motion_reward=reward)
        for name, reward in rewards.items()
    ]
    person = SimpleNamespace(identity_id="ann", references=[[1.0]])
    pairs = training_data(recipe.load("wan22-5b"), person, clips).selection.pairs
    assert {pair.winner_id for pair in pairs} == rewards.keys() - {"frozen"}


@pytest.mark.slow
@pytest.mark.parametrize("action", ["talks", "jumps"])
def test_the_face_worlds_fastest_actions_are_no_glitches(action) -> None:
    (frames,) = render_clips(sample_people(1, seed=1), [ACTIONS.index(action)], [1], [5]).frames
    acting, person = (
        MotionReward.from_pretrained(resolve("world:motion"), window=3, definition=definition).measure(frames)
        for definition in ("acting", "person")
    )
    assert acting.reward > 0.75 * person.reward
    assert not acting.has_cut
