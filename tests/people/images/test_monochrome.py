"""Tests that black-and-white and sepia photos are detected and skipped, because they can make the person grey."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageEnhance, ImageOps

from magicid import recipe
from magicid.people import contact_sheet
from magicid.people.images.monochrome import is_monochrome
from magicid.people.manifests import ManifestRow
from magicid.world import renderer
from tests.people.photo_check import EXAMPLES

PORTRAITS = sorted((Path(__file__).parents[2] / "photos").glob("*.jpg"))


@pytest.mark.parametrize("file", PORTRAITS, ids=lambda file: file.name)
def test_grey_and_sepia_are_told_from_faded_colours(file, tmp_path):
    def judge(image):
        image.convert("RGB").save(tmp_path / "copy.jpg")
        face_box = np.float32([0.3, 0.2, 0.7, 0.6]) * np.tile(image.size, 2)
        return is_monochrome(np.asarray(Image.open(tmp_path / "copy.jpg")), face_box)

    photo = Image.open(file)
    grey = photo.convert("L")
    faded = ImageEnhance.Color(photo).enhance(0.5)
    sepia = ImageOps.colorize(grey, "black", "white", "#a0703c")
    assert list(map(judge, [photo, faded, grey, sepia])) == [False, False, True, True]


@pytest.mark.parametrize("skin_tone", [0, 0.25, 0.5, 0.75, 1])
def test_a_drawn_face_before_a_cream_wall_is_in_colour_unlike_its_sepia_copy(skin_tone):
    look = renderer.sample_people(1, seed=6)
    look[0, renderer.PARAMETERS.index("skin_tone")] = skin_tone
    clip = renderer.render_clips(look, [-1], [0], [0], frames=2, size=192)
    box = clip.boxes[0, 0]
    left, top, right, bottom = box.astype(int)
    pixels = np.full((192, 192, 3), (228, 208, 150), np.uint8)
    pixels[top:bottom, left:right] = clip.frames[0, 0, top:bottom, left:right]
    sepia = ImageOps.colorize(Image.fromarray(pixels).convert("L"), (20, 10, 0), (255, 245, 225), (150, 115, 80))
    assert [is_monochrome(pixels, box), is_monochrome(np.asarray(sepia), box)] == [False, True]


@pytest.mark.parametrize(
    ("overrides", "used", "outcome"),
    [
        ({}, 4, "they are skipped (1 of 5)"),
        ({"identities.max_photos": 3}, 3, "they are skipped"),
        ({"identities.min_photos": 5}, 5, "replace ada/01.png with colour photos"),
        ({"identities.skip_monochrome": False}, 5, "replace ada/01.png with colour photos"),
    ],
)
def test_a_grey_photo_is_skipped_if_enough_others_remain(tmp_path, overrides, used, outcome):
    """The example person ada has five colour photos, and the test converts the first to greyscale."""
    files = sorted(shutil.copytree(EXAMPLES / "ada", tmp_path / "ada").iterdir())
    Image.open(files[0]).convert("L").save(files[0])
    settings = recipe.load("demo", overrides)
    person = contact_sheet._check_row(ManifestRow("ada", list(map(str, files))), settings)
    (warning,) = contact_sheet.main_warnings([person])
    assert len(person.photos) == used
    assert "can make the person grey" in warning
    assert outcome in warning
