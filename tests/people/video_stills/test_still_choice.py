"""Tests which frames of a person's video become training photos (stills).

`render_selfie` draws a cartoon person who turns their head to one side and then to the other, by at most `turn`.
"""

from __future__ import annotations

import cv2
import numpy as np
import pytest

from magicid import recipe
from magicid.people.contact_sheet import load_face_reader
from magicid.people.video_stills._video_photos import choose_frames
from magicid.world.renderer import PARAMETERS, sample_people
from tests.selfie_videos import render_selfie

RECIPE = recipe.load("face-world")


def chosen(frames, count):
    """Return the indices of the chosen frames, which are one second apart."""
    photos, _ = choose_frames(dict(enumerate(frames)), count, RECIPE, load_face_reader(RECIPE))
    return [photo.seconds for photo in photos]


def person(**traits):
    look = sample_people(2, seed=6)[0].copy()
    for name, value in traits.items():
        look[PARAMETERS.index(name)] = value
    return look


@pytest.mark.parametrize("traits", [{"skin_tone": 0}, {"skin_tone": 1}, {"eye_size": 0}, {"glasses": 1}], ids=str)
def test_blinks_give_no_stills_whatever_the_eyes_and_the_skin(traits):
    blinks = range(2, 30, 5)
    stills = chosen(render_selfie(person(**traits), 30, blinks=blinks), 12)
    assert len(stills) == 12
    assert not set(stills) & set(blinks)


def test_a_hand_over_the_face_gives_no_still():
    frames = render_selfie(person(), 24, turn=0.2).copy()
    covered = range(8, 12)
    for index in covered:
        skin = (0.85 * frames[index, 52, 36]).tolist()
        cv2.ellipse(frames[index], (40 + index, 72), (13, 16), 0, 0, 360, skin, -1)
    assert not set(chosen(frames, 12)) & set(covered)


def test_a_brief_turn_to_each_side_gives_stills_however_long_the_person_faces_the_camera():
    turning = render_selfie(person(), 4, turn=0.9)
    stills = chosen([*render_selfie(person(), 22, turn=0), turning[1], turning[3]], 3)
    assert stills[0] < 22
    assert stills[1:] == [22, 23]


def test_the_sharp_frames_of_a_pose_are_preferred():
    frames = render_selfie(person(), 16, turn=0).copy()
    frames[::2] = [cv2.GaussianBlur(frame, (0, 0), 0.9) for frame in frames[::2]]
    assert np.all(np.array(chosen(frames, 4)) % 2 == 1)
