"""Tests cropping and resizing photos for training, which keeps their aspect ratio and the whole head.

A photo is trained on as a clip that repeats it. `left_out` is the share of the photo that the crop removes. The face
world is the project's cartoon test setup.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

import numpy as np
import pytest

from magicid import recipe as recipes
from magicid.clips import wanted
from magicid.clips.framing import clip_size, frame
from magicid.clips.mp4 import inflate_photo
from magicid.models.locations import resolve
from magicid.people.identities import check_identity, read_manifest
from magicid.people.images.photos import read_image
from magicid.rewards.identity import IdentityReward
from tests.real_faces import identity_folder, photo

EXAMPLES = Path(__file__).parents[2] / "examples" / "identities"
CLIPS = [(480, 832), (720, 1280), (832, 480), (544, 960)]  # height, width
FACE = np.array([400, 300, 600, 560], np.float32)


@pytest.mark.parametrize("clip", CLIPS)
@pytest.mark.parametrize("photo_height", [500, 563, 667, 750, 800, 943, 1000, 1250, 1286, 1333, 1500, 1778, 2000])
def test_a_photo_is_trained_on_in_its_own_shape(clip: tuple[int, int], photo_height: int) -> None:
    height, width = clip_size(photo_height, 1000, *clip)
    assert height % 16 == width % 16 == 0
    assert 0.9 * clip[0] * clip[1] <= height * width <= clip[0] * clip[1]
    assert height / width == pytest.approx(photo_height / 1000, rel=0.012)
    assert clip_size(height, width, *clip) == (height, width), "a copy of that size keeps it"


@pytest.mark.parametrize("clip", [*CLIPS, (48, 48)])
def test_copies_that_were_cropped_to_the_clips_shape_keep_the_clips_size(clip: tuple[int, int]) -> None:
    aspect = clip[0] / clip[1]
    random = np.random.default_rng(0)
    for height, width in random.integers(48, 5000, (300, 2)).tolist():
        assert clip_size(min(height, round(width * aspect)), min(width, round(height / aspect)), *clip) == clip


def test_a_photo_of_any_size_becomes_a_clip() -> None:
    sides = [side for side in range(100, 624) if side / 624 * 624 > side]  # Rounding enlarges these.
    assert sides
    for side in sides:
        clip = inflate_photo(np.full((side, side, 3), 90, np.uint8), 1, 624, 624)
        assert np.array_equal(clip, np.full((1, 624, 624, 3), 90))


def test_a_panorama_is_cropped_around_the_head() -> None:
    pixels = np.zeros((1000, 5000, 3), np.uint8)
    pixels[:, 3900:4300] = 200  # The head. Its face spans x = 4000 to 4200.
    framed = frame(pixels, np.array([4000, 300, 4200, 560], np.float32), 480, 832)
    height, width = framed.pixels.shape[:2]
    assert width == 2 * height
    assert framed.left_out == pytest.approx(0.6, abs=0.01)
    assert framed.head_is_whole
    assert (framed.pixels[0] == 200).mean() == pytest.approx(400 / 2000, abs=0.01)


def test_a_head_that_does_not_fit_the_crop_is_reported() -> None:
    framed = frame(np.zeros((3000, 1000, 3), np.uint8), np.array([0, 700, 1000, 2100], np.float32), 480, 832)
    assert not framed.head_is_whole


def test_large_photos_are_downscaled_and_small_ones_are_unchanged() -> None:
    large = np.random.default_rng(0).integers(0, 256, (1600, 1200, 3), dtype=np.uint8)
    assert frame(large, FACE, 480, 832).pixels.shape == (704, 528, 3)
    assert frame(large, FACE, 48, 48).pixels.shape == (512, 512, 3), "photos stay viewable even for tiny clips"
    small = large[:360, :270]
    assert np.array_equal(frame(small, FACE / 4, 480, 832).pixels, small)


def test_hair_and_chin_are_not_cropped(tmp_path: Path) -> None:
    """Real portraits, framed for 480p clips, must keep all of the head that the photo shows."""
    model = IdentityReward.from_pretrained(identity_folder(tmp_path / "real"))
    for name in ("a1", "a2", "b1", "b2", "c", "d"):
        pixels = photo(name)
        framed = frame(pixels, model.detect(pixels)[0].box, 480, 832)
        assert framed.head_is_whole, name
        assert framed.left_out < 0.012, name


def test_the_face_worlds_photo_clips_are_unchanged(tmp_path: Path) -> None:
    """The hashes are those of the example people's clip ids and pixels in version 0.1.0."""
    recipe = recipes.load("face-world")
    size = (recipe.sampling.frames, recipe.sampling.height, recipe.sampling.width)
    faces = IdentityReward.from_pretrained(
        resolve(recipe.rewards.identity), detection_size=recipe.rewards.detection_size
    )
    ids = hashlib.sha256()
    pixels = hashlib.sha256()
    for row in read_manifest(str(EXAMPLES))[0]:
        person = check_identity(row, recipe, faces, None, str(tmp_path))
        for clip in wanted.static_clips(recipe, "0" * 64, person):
            ids.update(clip.clip_id.encode())
        for uri in person.photos:
            copy = read_image(str(tmp_path / uri))
            assert clip_size(*copy.shape[:2], *size[1:]) == size[1:]
            pixels.update(inflate_photo(copy, 1, *size[1:]).tobytes())
    assert ids.hexdigest() == "e9ea98f0b803448a9eb53b0a2a42bf89bc1057466b1056f2125b645f12c46884"
    assert pixels.hexdigest() == "2d66370105234b2b5d376251c747dafa54963d641914dcda621194582164505d"
