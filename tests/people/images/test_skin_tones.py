"""No check of photos or stills treats a well-lit face worse because its skin is dark. The tones are simulated.

`recolour` gives a real portrait a plain background and one of the ten `TONES`, which run from light to dark.
"""

from __future__ import annotations

import io

import numpy as np
import pytest
from PIL import Image

from magicid import recipe
from magicid.people.images.monochrome import is_monochrome
from magicid.people.images.photo_rules import check_photo
from magicid.people.images.photos import Copies
from serve.enrolment import video_decoder
from serve.enrolment.photo_check import load_face_models
from tests import real_faces
from tests.selfie_videos import encode
from tests.skin_tones import TONES, WALLS, recolour

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    return recipe.load(
        "wan-480p", {"rewards.identity": str(real_faces.identity_folder(tmp_path_factory.mktemp("faces")))}
    )


@pytest.fixture(scope="module")
def faces(settings):
    return load_face_models(settings, settings.rewards.identity)


def jpeg(pixels):
    Image.fromarray(pixels).save(file := io.BytesIO(), "JPEG", quality=90)
    return file.getvalue()


@pytest.mark.parametrize("name", ["a1", "c"])
def test_no_tone_before_any_wall_is_called_monochrome(faces, name):
    photo = real_faces.photo(name)
    face = faces.detect(photo)[0]
    for tone in TONES[1::2]:
        for wall in WALLS.values():
            pixels = np.asarray(Image.open(io.BytesIO(jpeg(recolour(photo, face.box, face.landmarks, tone, wall)))))
            assert not is_monochrome(pixels, face.box), (tone, wall)


@pytest.mark.parametrize("wall", ["cream", "black"])
def test_the_photo_rules_accept_light_and_dark_skin(settings, faces, wall):
    photo = real_faces.photo("b2")
    face = faces.detect(photo)[0]
    for tone in TONES[::3]:
        data = jpeg(recolour(photo, face.box, face.landmarks, tone, WALLS[wall]))
        assert check_photo(data, tone, settings, faces, Copies()).face.score > 0.85


def test_the_darkest_skin_before_a_black_wall_is_dark_only_in_dim_light(settings, faces):
    photo = real_faces.photo("a1")
    face = faces.detect(photo)[0]
    pixels = recolour(photo, face.box, face.landmarks, TONES[-1], WALLS["black"])
    pixels = np.asarray(Image.fromarray(pixels).crop((0, 0, *(side // 2 * 2 for side in pixels.shape[1::-1]))))
    videos = [encode([pixels]), encode([pixels // 3])]
    codes = [video_decoder.extract(io.BytesIO(video), settings, settings.rewards.identity).code for video in videos]
    assert [code == "too_dark" for code in codes] == [False, True]
