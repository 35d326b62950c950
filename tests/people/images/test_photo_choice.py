"""Tests the choice of up to 20 training photos of the most frequent person in a collection, without duplicates.

`pictures` builds one photo per angle, in which the fake `PictureReader` finds a face with the embedding (cos, sin).
`check` saves the photos as `in/<index>.png`, and returns an identity whose `references` are the chosen embeddings. Of a
large collection, between 200 and 1000 random photos are checked.
"""

from __future__ import annotations

import weakref
from unittest import mock

import numpy as np
import pytest
from PIL import Image

from magicid.errors import IdentityError
from magicid.people.images import photo_choice
from magicid.people.images.photo_choice import choose_photos, is_about_collection
from magicid.people.images.photos import Copies, decode_photo
from magicid.people.manifests import ManifestRow, read_manifest
from ray_jobs.monitoring.accounts import Accounts
from serve.enrolment.fingerprints import Fingerprint
from tests import real_faces
from tests.people.images.choice_pictures import pictures
from tests.people.images.encoded_photos import encoded
from tests.people.photo_check import RECIPE, PictureReader, check

PERSON, PARTNER = 0, 120  # the angles of their embeddings


def folder_row(tmp_path, files):
    (tmp_path / "ada").mkdir()
    for number, data in enumerate(files):
        (tmp_path / "ada" / f"{number:04}.png").write_bytes(data)
    return read_manifest(str(tmp_path))[0][0]


def test_a_partner_in_the_first_photos_is_not_trained(tmp_path):
    captions = [f"person {number}" for number in range(42)]
    person = check(tmp_path, pictures([PARTNER] * 12 + [PERSON] * 30), captions=captions)
    assert person.references == [[1, 0]] * 20
    assert person.captions == captions[12:32]
    (warning,) = filter(is_about_collection, person.warnings)
    assert "in/12.png (30 photos) is chosen, and the person in in/0.png (12 photos) is not" in warning


def test_sampling_continues_until_a_rare_person_stands_out_from_class_images(tmp_path, monkeypatch):
    monkeypatch.setattr(photo_choice, "SAMPLE_PHOTOS", 5)
    strict = RECIPE.with_overrides({"identities.outlier_similarity": 0.999})
    person = check(tmp_path, pictures([*range(10, 250, 8), *[PERSON] * 4]), strict)
    assert person.references == [[1, 0]] * 4
    assert not any(map(is_about_collection, person.warnings))


@pytest.mark.slow
def test_a_camera_roll_takes_bounded_time_and_memory(tmp_path):
    row = folder_row(tmp_path, pictures([PARTNER] * 400 + [PERSON] * 800))
    seen = []
    held = []

    class Reader(PictureReader):
        def detect(self, image_HWC):
            seen.append(weakref.ref(image_HWC))
            held.append(sum(pixels() is not None for pixels in seen))
            return super().detect(image_HWC)

    choice = choose_photos(row, RECIPE, Reader())
    assert [chosen.face.embedding[0] for chosen in choice.photos] == [1] * 20
    assert len(seen) < 300
    assert max(held) <= 21
    assert "only a random sample was checked: 200 of 1200 photos" in choice.warnings

    accounts = mock.Mock()
    Accounts.photos(accounts, row, choice)
    assert accounts.reject.call_count == 180
    assert accounts.display.say.call_args.args[0].startswith("ada: two people appear often")


def test_a_collection_without_usable_photos_is_not_read_to_its_end(tmp_path):
    row = ManifestRow("ada", [f"{tmp_path}/{number}.png" for number in range(1500)])
    with mock.patch.object(photo_choice, "file_size", return_value=0) as file_size:
        assert choose_photos(row, RECIPE, PictureReader()).photos == []
    assert file_size.call_count == 1000


def test_a_photo_that_is_replaced_during_the_check_is_not_trained(tmp_path, monkeypatch):
    files = pictures([PARTNER, PERSON, PERSON, PERSON])
    monkeypatch.setattr(photo_choice, "read_bytes", mock.Mock(side_effect=[*files, files[0]]))
    with pytest.raises(IdentityError, match=r"in/3\.png changed while"):
        check(tmp_path, files, RECIPE.with_overrides({"identities.max_photos": 3}))


def test_a_new_expression_is_a_new_photo_and_a_smaller_jpeg_is_not():
    neutral = np.full((700, 1400, 3), 128, np.uint8)
    neutral[:500, :400] = Image.fromarray(real_faces.photo("a1")).resize((400, 500))
    box = np.array([140, 110, 270, 280], np.float32)
    smile = neutral.copy()
    smile[215:255, 170:240] = neutral[223:263, 170:240]
    smaller = encoded(Image.fromarray(neutral).reduce(2), "JPEG", quality=70)
    first = Copies()
    first.earlier(neutral, "neutral", box)
    stored = Fingerprint("any", first.seen[0][1], np.ones(2, np.float32)).encode()
    for copies in (first, Copies([("neutral", Fingerprint.decode(stored).thumbnail)])):
        assert copies.earlier(smile, "smile", box) is None
        assert copies.earlier(decode_photo(smaller, "copy", RECIPE.identities), "copy", box / 2) == "neutral"
    assert first.seen[0][1].matches(first.seen[1][1]), "the whole pictures are too alike to differ"
