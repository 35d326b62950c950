"""With `rewards.definition = "person"`, acting earns more motion reward than camera moves, flicker and cuts.

Acting means that the person moves. `shot` animates the named portrait photo, with movements in pixels per frame.
`acted` returns such clips in which the person moves, and `frozen` those in which only the camera, the light or the
scene changes. A still copy is a clip that repeats another clip's first frame.
"""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import cv2
import numpy as np
import pytest

from magicid import recipe
from magicid.method.rounds import training_data
from magicid.method.selection import select_pairs
from magicid.rewards.built_in import OpticalFlow
from magicid.rewards.camera import camera_motion
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.scoring import with_motion
from magicid.schema import TRAINED_CLIP, ScoredClip
from magicid.world.language import ACTIONS
from magicid.world.renderer import render_clips, sample_people
from tests.rewards.footage import DisFlow, acted, frozen, shot

PERSON = MotionReward(DisFlow(), definition="person")
FRAME = MotionReward(DisFlow())


def scored(name, frames, model=PERSON) -> ScoredClip:
    clip = ScoredClip(name, TRAINED_CLIP, "ada", "sft", "p", "a person acts", 0, latents_uri=name, text_uri="text")
    return with_motion(clip, np.ascontiguousarray(frames), model)


def winners(first, second) -> list[str]:
    """Select pairs from two clips, the first of which is slightly more like the person."""
    settings = recipe.Selection(motion_tolerance=0, static_pairs=0, fronts="prompt", rewards="id+dy")
    clips = [replace(first, identity_reward=0.7), replace(second, identity_reward=0.6)]
    return [pair.winner_id for pair in select_pairs("ada", clips, settings).pairs]


# The backgrounds are plain (a2), mostly hidden by hair (b2), a bright sky (c) and a gradient (d).
@pytest.mark.slow
@pytest.mark.parametrize("name", ["a2", "b2", "c", "d"])
def test_acting_wins_against_a_frozen_person_in_a_changing_picture(name) -> None:
    acting = [scored(*item) for item in acted(name).items()]
    stills = [scored(*item) for item in frozen(name).items()]
    assert [clip.clip_id for clip in acting + stills if clip.has_cut] == ["cut"]
    for good in acting:
        for bad in stills:
            assert bad.motion_reward < good.motion_reward / 3, (good.clip_id, bad.clip_id)
            assert winners(good, bad) == [good.clip_id]
            assert bad.clip_id not in winners(bad, good)
    rewards = {clip.clip_id: clip.motion_reward for clip in acting}
    assert rewards["nod in a pan"] == pytest.approx(rewards["nod"], rel=0.2)
    assert rewards["nod with flicker"] == pytest.approx(rewards["nod"], rel=0.2)


@pytest.mark.slow
def test_a_frozen_person_does_not_beat_their_still_copy_in_large_frames() -> None:
    settings = recipe.load("wan-480p")
    model = MotionReward(DisFlow(), window=settings.rewards.motion_window, definition=settings.rewards.definition)
    footage = {name: (frozen("c") | acted("c"))[name] for name in ("fast pan", "shake", "smile")}
    clips = []
    for name, frames in footage.items():
        large = np.stack([cv2.resize(frame, (480, 480), interpolation=cv2.INTER_CUBIC) for frame in frames])
        clips.append(replace(scored(name, large, model), prompt_id=name, still_uri="still", embeddings=[[1.0]]))
    person = SimpleNamespace(identity_id="ada", references=[[1.0]])
    assert [pair.winner_id for pair in training_data(settings, person, clips).selection.pairs] == ["smile"]


def test_the_papers_definition_counts_a_pan_and_looks_for_no_cut() -> None:
    pan = scored("pan", shot("c", pan=2.0), FRAME)
    assert pan.motion_reward == pytest.approx(2.0, rel=0.1)
    assert pan.has_cut is None


def test_a_cut_during_acting_is_found() -> None:
    assert PERSON.measure(np.concatenate([shot("a2", nod=5.0), shot("d", nod=5.0)])).has_cut


def test_the_cameras_motion_is_in_the_pixels_of_large_frames() -> None:
    first, second = (cv2.resize(frame, (1280, 704)) for frame in shot("c", pan=1.0)[:2])
    centre = cv2.perspectiveTransform(np.array([[[640.0, 352.0]]]), camera_motion(first, second))
    np.testing.assert_allclose(centre[0, 0], [632, 352], atol=0.3)


def test_the_reward_is_in_the_pixels_of_large_frames() -> None:
    frames = shot("c", nod=1.0)[:2]
    large = np.stack([cv2.resize(frame, None, fx=4, fy=4) for frame in frames])
    assert PERSON.score(large) == pytest.approx(4 * PERSON.score(frames), rel=0.2)


@pytest.mark.parametrize("level", [0, 128, 255])
def test_blank_frames_have_no_motion(level) -> None:
    assert PERSON.score(np.full((3, 40, 72, 3), level, np.uint8)) == 0


@pytest.mark.slow
def test_the_face_worlds_scorer_counts_acting_but_no_pan_or_cut() -> None:
    network = OpticalFlow(recipe.load("face-world")).network
    actions = [ACTIONS.index("talks"), ACTIONS.index("jumps")]
    talks, jumps = render_clips(sample_people(2, seed=1), actions=actions, places=[1, 7], seeds=[5, 6]).frames[:, :5]
    wide = np.pad(talks[0], ((0, 0), (0, 5), (0, 0)), mode="reflect")
    pan = network.measure(np.stack([wide[:, shift : shift + 48] for shift in range(5)]))
    cut = network.measure(np.stack([talks[0]] * 2 + [jumps[0]] * 3))
    assert cut.has_cut
    assert not pan.has_cut
    all_flow = MotionReward(network.model, network.updates, network.window)
    for frames in (talks, jumps):
        motion = network.measure(frames)
        assert not motion.has_cut
        assert motion.reward == pytest.approx(all_flow.score(frames), rel=0.1)
        assert motion.reward > 3 * max(pan.reward, cut.reward)
