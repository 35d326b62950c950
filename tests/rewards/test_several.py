"""The identity reward of clips with several people, tested with faces whose similarities are known.

A clip is a list of each frame's faces. `right` is each person's cosine to their matched face, `wrong` is that face's
cosine to the other people, and `seen` is the share of frames with enough faces. The reward is the lowest `right`.
"""

from __future__ import annotations

import numpy as np
import pytest

from magicid.rewards.identity import Face
from magicid.rewards.several import likenesses

PEOPLE = [np.eye(4, dtype=np.float32)[[k]] for k in range(3)]


def face(x: float, *mixture: float) -> Face:
    """Return a face at x whose cosine with each person is given by `mixture`."""
    return Face(np.array([x, 0, x + 10, 10], np.float32), np.zeros((5, 2), np.float32), 0.9, np.array([*mixture, 0]))


ADA, BRUNO, BOTH = (0.9, 0.1, 0), (0.2, 0.8, 0), (0.5, 0.5, 0)


def test_each_face_is_matched_to_the_best_fitting_person() -> None:
    clip = [[face(10 + frame, *BRUNO), face(60 - frame, *ADA)][:: 1 - 2 * (frame % 2)] for frame in range(5)]
    result = likenesses(clip, PEOPLE[:2])
    assert result is not None
    np.testing.assert_allclose(result.right, [0.9, 0.8])
    np.testing.assert_allclose(result.wrong, [0.1, 0.2])
    assert (result.seen, result.reward) == (1, pytest.approx(0.8))


def test_an_absence_counts_once_in_the_mean_over_all_frames() -> None:
    clip = [[face(0, *ADA), face(40, *BRUNO)]] * 5 + [[face(0, *ADA)]] * 5
    result = likenesses(clip, PEOPLE[:2], duration_s=5)
    assert result is not None
    assert result.reward < 0.8
    assert result.over_all_frames == pytest.approx(0.4)


def test_blended_or_duplicated_faces_score_low() -> None:
    def reward(*faces: Face) -> float:
        result = likenesses([list(faces)] * 4, PEOPLE[:2])
        assert result is not None
        return result.reward

    assert reward(face(0, *BOTH), face(40, *BOTH)) == pytest.approx(0.5)
    assert reward(face(0, *ADA), face(40, *ADA)) == pytest.approx(0.1)
    assert reward(face(0, *ADA)) == 0  # A missing person scores 0.
    assert reward(face(0, *ADA), face(40, *BRUNO)) == pytest.approx(0.8)


def test_faces_that_swap_identity_score_low() -> None:
    clip = [[face(0, *(ADA if frame < 2 else BRUNO)), face(40, *(BRUNO if frame < 2 else ADA))] for frame in range(4)]
    result = likenesses(clip, PEOPLE[:2])
    assert result is not None
    assert result.reward < 0.6
    assert likenesses([[]] * 4, PEOPLE) is None
