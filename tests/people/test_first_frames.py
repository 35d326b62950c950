"""The check of a first frame, with real face models and photographs."""

from __future__ import annotations

import pytest

from magicid import recipe
from magicid.clips.mp4 import inflate_photo
from magicid.errors import PhotoError
from magicid.people.faces import one_face
from magicid.people.first_frames import first_frame
from magicid.rewards.identity import IdentityReward, references_of
from tests.real_faces import identity_folder, photo

pytestmark = pytest.mark.slow


def test_a_stranger_and_a_bystander_that_enrolment_ignores_are_rejected(tmp_path):
    faces, real = IdentityReward.from_pretrained(identity_folder(tmp_path)), recipe.load("wan22-5b")
    check = (960, 928, faces, references_of([photo("a2")], faces), real.evaluation.same_person)
    frame = first_frame(photo("a1"), *check)
    assert frame.shape == (960, 928, 3)
    with pytest.raises(PhotoError, match="does not pass face verification"):
        first_frame(photo("b1"), *check)
    frame[-200:, :200] = inflate_photo(photo("b1"), 1, 200, 200)[0]
    one_face(frame, "the photo", real.identities, faces)
    with pytest.raises(PhotoError, match="shows 2 faces"):
        first_frame(frame, *check)
