"""The rules by which a person is found in a clip, on faces with known embeddings.

In a match, `faces` maps a frame's number to the index of the person's face in it. `likeness` is the mean cosine to
their photos, and `presence` is the share of the clip in which they are visible or only briefly absent.
"""

import math

import numpy as np
import pytest

from magicid.rewards.matching import FrameFaces, match_person, without_bystanders

AXES = np.eye(8)
REFERENCES = AXES[:1]
POINTS = np.array([[-1, -1], [1, -1], [0, 0], [-1, 1], [1, 1]]) / 2


def face(likeness, who=1, x=100, size=20):
    """Return a face with this cosine to the photos. Faces with different `who` are different people."""
    return likeness * AXES[0] + math.sqrt(1 - likeness**2) * AXES[who], POINTS * size + [x, 50]


def frames(*runs):
    """Build a clip from runs of equal frames, each given as (number of frames, face, ...)."""
    return [
        FrameFaces(np.array([embedding for embedding, _ in faces]), np.array([points for _, points in faces]))
        for count, *faces in runs
        for _ in range(count)
    ]


DURATION_S = 1.0
PERSON = face(0.6)
STRANGER = face(0.0, who=2, x=300, size=30)


@pytest.mark.parametrize("likeness", [0.6, 0.1, -0.1])
def test_the_only_face_is_the_person_however_poor_the_likeness(likeness):
    match = match_person(frames((9, face(likeness))), REFERENCES, DURATION_S)
    assert match.is_certain
    assert (len(match.faces), match.presence, match.likeness) == (9, 1, pytest.approx(likeness))


def test_an_unstable_face_of_a_weak_adapter_is_still_the_person():
    match = match_person(frames((4, face(0.1)), (5, face(0.05, who=2))), REFERENCES, DURATION_S)
    assert (match.is_certain, len(match.faces)) == (True, 9)


def test_a_weak_likeness_is_told_from_a_stranger_but_an_equally_poor_one_is_not():
    # A match is certain only if its likeness exceeds the other face's, here 0, by 0.1.
    weak, unclear = (
        match_person(frames((9, STRANGER, face(likeness))), REFERENCES, DURATION_S) for likeness in (0.2, 0.05)
    )
    assert (weak.is_certain, set(weak.faces.values())) == (True, {1})
    assert not unclear.is_certain


def test_a_weak_likeness_in_few_frames_beats_a_bystander_in_all_frames():
    match = match_person(frames((4, STRANGER, face(0.25)), (17, STRANGER)), REFERENCES, 2.0)
    assert (match.is_certain, match.faces) == (True, dict.fromkeys(range(4), 1))
    assert match.presence == pytest.approx(4 / 21)


def test_a_few_better_frames_of_the_only_face_do_not_make_its_other_frames_an_absence():
    match = match_person(frames((4, face(0.25)), (17, face(0.0, who=2))), REFERENCES, 2.0)
    assert (len(match.faces), match.presence) == (21, 1)


def test_a_false_detection_does_not_displace_a_weak_likeness():
    weak = face(0.1)
    match = match_person(frames((8, weak), (1, weak, face(0.25, who=3, x=300))), REFERENCES, DURATION_S)
    assert (match.is_certain, match.likeness) == (True, pytest.approx(0.1))


# The person is missing from `away` of 40 frames. One second of that is excused, but at most a third of the clip.
@pytest.mark.parametrize(
    ("duration_s", "away", "presence"),
    [(4, 10, 1), (4, 20, 0.75), (8, 10, 0.875), (1, 20, 1 - 0.5 + 1 / 3)],
)
@pytest.mark.parametrize("others", [(), (STRANGER,)])
def test_one_second_away_is_brief_unless_the_clip_is_short(duration_s, away, presence, others):
    clip = frames((5, *others, PERSON), (away, *others), (35 - away, *others, PERSON))
    match = match_person(clip, REFERENCES, duration_s)
    assert match.presence == pytest.approx(presence)
    assert (match.likeness == pytest.approx(0.6)) == (presence == 1)
    assert match.faces.keys().isdisjoint(range(5, 5 + away))


@pytest.mark.parametrize("remaining", [(), (STRANGER,), (face(0.0, who=2),)])
def test_leaving_lowers_the_likeness_whoever_remains(remaining):
    match = match_person(frames((30, PERSON), (10, *remaining)), REFERENCES, 4.0)
    assert (match.likeness, match.presence) == pytest.approx((0.45, 0.75))
    assert max(match.faces) == 29


def test_leaving_does_not_improve_a_negative_likeness():
    assert match_person(frames((2, face(-0.2)), (8,)), REFERENCES, DURATION_S).likeness == pytest.approx(-0.2)


def test_a_face_that_briefly_becomes_another_is_not_excused():
    match = match_person(frames((4, PERSON), (2, face(0.0, who=2)), (4, PERSON)), REFERENCES, DURATION_S)
    assert match.likeness == pytest.approx(0.48)


def test_several_people_keep_their_own_faces_beside_a_larger_bystander():
    second = face(0.0, who=3, x=200)
    clip = frames((3, STRANGER, PERSON, second), (1, STRANGER, second))
    assert without_bystanders(clip, [REFERENCES, AXES[3:4]]) == [[1, 2]] * 3 + [[1]]
