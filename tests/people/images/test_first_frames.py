"""Tests `first_frame`, which crops a photo to start a video and checks that it shows only the expected person.

`with_label` adds the visible mark of AI-generated content. The photos a1 and a2 show one person, and b1 another.
"""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from magicid import recipe
from magicid.clips.label import with_label
from magicid.clips.mp4 import inflate_photo
from magicid.errors import PhotoError
from magicid.people.images.faces import find_main_face
from magicid.people.images.first_frames import first_frame
from magicid.rewards.identity import IdentityReward, references_of
from tests.real_faces import identity_folder, photo


def test_the_visible_label_is_removed_from_a_photo():
    wall = np.full((192, 192, 3), 128, np.uint8)
    face = SimpleNamespace(box=(64, 64, 128, 128), embedding=np.ones(1))
    frame = first_frame(with_label(wall[None])[0], 96, 96, SimpleNamespace(detect=lambda _: [face]), np.ones((1, 1)), 0)
    np.testing.assert_allclose(frame, 128, atol=8)


@pytest.mark.slow
def test_a_stranger_and_a_bystander_that_enrolment_ignores_are_rejected(tmp_path):
    faces = IdentityReward.from_pretrained(identity_folder(tmp_path))
    real = recipe.load("wan22-5b")
    check = (960, 928, faces, references_of([photo("a2")], faces), real.evaluation.same_person)
    frame = first_frame(photo("a1"), *check)
    assert frame.shape == (960, 928, 3)
    with pytest.raises(PhotoError, match="does not pass face verification"):
        first_frame(photo("b1"), *check)
    frame[-200:, :200] = inflate_photo(photo("b1"), 1, 200, 200)[0]
    # The check of training photos accepts a small face in the background.
    find_main_face(frame, "the photo", real.identities, faces)
    with pytest.raises(PhotoError, match="shows 2 faces"):
        first_frame(frame, *check)
