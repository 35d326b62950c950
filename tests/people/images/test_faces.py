"""Tests for face checks: several people in one folder, rotated photos, and faces that are too small at clip size.

The fixture `faces` is a real face detector and recogniser. The photos a1 and a2 show one person, and d another.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe as recipes
from magicid.errors import IdentityError, PhotoError
from magicid.people.identities import ManifestRow, check_identity
from magicid.people.images.faces import find_main_face, find_outliers, shorter_side
from magicid.rewards.identity import IdentityReward
from tests import real_faces

LIMITS = recipes.load("hunyuan-480p").identities


@pytest.mark.parametrize(
    ("degrees", "others"),
    [
        ([0, 10, 20], []),
        ([0, 10, 100, 20], [2]),
        ([0, 5, 3, 90, 95, 93], [3, 4, 5]),  # a tie: the first cluster is kept
        ([90, 0, 5, 95, 3, 93, 2], [0, 3, 5]),
        ([0, 30, 60, 90], []),  # no face is far from the others
        ([0], []),
    ],
)
def test_the_largest_group_that_looks_alike_is_the_person(degrees: list[int], others: list[int]) -> None:
    turns = np.deg2rad(degrees)
    faces = np.stack([np.cos(turns), np.sin(turns)], -1).astype(np.float32)
    outliers = find_outliers(faces, 0.3)
    assert sorted(outliers) == others
    assert all(similarity < 0.3 for similarity in outliers.values())


@dataclass
class FakeFace:
    landmarks: NDArray[np.float32]
    box: NDArray[np.float32]
    embedding: NDArray[np.float32]
    score: float = 0.9


@dataclass
class TiltedFaceReader:
    """Detects one face that is tilted clockwise by `degrees`."""

    degrees: float

    def detect(self, image_HWC: NDArray[np.uint8]) -> Sequence[FakeFace]:
        upright = np.array([[-10, -10], [10, -10], [0, 0], [-8, 12], [8, 12]], np.float32)
        sine = np.sin(np.deg2rad(self.degrees))
        cosine = np.cos(np.deg2rad(self.degrees))
        landmarks = upright @ np.array([[cosine, sine], [-sine, cosine]], np.float32)
        return [FakeFace(landmarks + 50, np.array([20, 20, 80, 80], np.float32), np.ones(1, np.float32))]


@pytest.mark.parametrize(
    ("degrees", "turn"),
    [
        (90, "a quarter turn to the left"),
        (180, "half a turn"),
        (-90, "a quarter turn to the right"),
        (75, "to the left"),
    ],
)
def test_landmarks_reveal_a_rotated_photo_even_if_its_face_is_detected(degrees: int, turn: str) -> None:
    with pytest.raises(PhotoError, match=f"^1.jpg is rotated: its face is upright after .*{turn} — rotate the photo"):
        find_main_face(np.zeros((100, 100, 3), np.uint8), "1.jpg", LIMITS, TiltedFaceReader(degrees))


@pytest.mark.parametrize("degrees", [0, 40, -45])
def test_a_tilted_head_is_not_a_rotated_photo(degrees: int) -> None:
    assert find_main_face(np.zeros((100, 100, 3), np.uint8), "1.jpg", LIMITS, TiltedFaceReader(degrees)).score == 0.9


@pytest.fixture(scope="module")
def faces(tmp_path_factory: pytest.TempPathFactory) -> IdentityReward:
    return IdentityReward.from_pretrained(real_faces.identity_folder(tmp_path_factory.mktemp("models") / "faces"))


def test_a_photo_that_lost_its_exif_is_reported_as_rotated(tmp_path: Path, faces: IdentityReward) -> None:
    upright = [real_faces.photo("a1"), real_faces.photo("a2"), real_faces.photo("a2")[:, ::-1]]
    other = np.pad(real_faces.photo("a1")[:, ::-1], ((30, 0), (0, 30), (0, 0)))
    for number, pixels in enumerate([*upright, np.rot90(other), np.rot90(other, 2), np.rot90(other, 3)]):
        Image.fromarray(np.ascontiguousarray(pixels)).save(tmp_path / f"{number}.png")
    row = ManifestRow("ada", [str(tmp_path / f"{number}.png") for number in range(6)], consent="form-1")
    settings = recipes.load("hunyuan-480p", {"sft.masked": False})
    person = check_identity(row, settings, faces, None, str(tmp_path / "run"))
    assert [warning.split("its face is upright after ")[-1] for warning in person.warnings] == [
        "a quarter turn to the right",
        "half a turn",
        "a quarter turn to the left",
    ]
    assert len(person.photos) == 3


@pytest.mark.parametrize("size", [(3024, 4032), (960, 1280), (300, 400)])
def test_a_second_face_counts_by_its_size_beside_the_main_face_at_any_resolution(size, faces: IdentityReward) -> None:
    def scene(bystander_width: int) -> np.ndarray:
        canvas = Image.new("RGB", size, (150, 160, 170))
        scale = size[0] / 3024
        for name, width, corner in (("a2", 2400, (0, 1500)), ("d", bystander_width, (1500, 100))):
            image = Image.fromarray(real_faces.photo(name))
            image = image.resize((round(width * scale), round(width * scale * image.height / image.width)))
            canvas.paste(image, (round(corner[0] * scale), round(corner[1] * scale)))
        return np.asarray(canvas)

    assert shorter_side(find_main_face(scene(220), "1.jpg", LIMITS, faces)) > size[0] / 4
    with pytest.raises(PhotoError, match="shows 2 faces"):
        find_main_face(scene(1500), "1.jpg", LIMITS, faces)


def test_face_size_is_also_checked_at_clip_size(tmp_path: Path, faces: IdentityReward) -> None:
    for number, name in enumerate(("a1", "a2")):
        photo = real_faces.photo(name)
        around = np.full((photo.shape[0] * 3, photo.shape[1] * 3, 3), 128, np.uint8)
        around[: photo.shape[0], : photo.shape[1]] = photo
        Image.fromarray(around).save(tmp_path / f"{number}.png")
    row = ManifestRow("ada", [str(tmp_path / "0.png"), str(tmp_path / "1.png")], consent="form-1")

    @dataclass
    class CornerFaceReader:
        """Searches only the corner with the face, which the detector then sees at its original size."""

        def detect(self, image_HWC: NDArray[np.uint8]) -> Sequence[FakeFace]:
            return faces.detect(image_HWC[:360, :289])

    small_clips = recipes.load("hunyuan-480p", {"sampling.height": 96, "sampling.width": 176})
    with pytest.raises(IdentityError, match=r"0\.png shows a face of only \d+ px at the clip size, 24 are needed"):
        check_identity(row, small_clips, CornerFaceReader(), None, str(tmp_path / "run"))


@pytest.mark.parametrize(
    ("other_side", "other_score", "main_side"), [(90, 0.55, 100), (120, 0.55, 100), (300, 0.55, 300), (90, 0.8, None)]
)
def test_only_a_confident_second_face_rejects_a_photo(other_side, other_score, main_side) -> None:
    found = [
        SimpleNamespace(box=np.float32([0, 0, side, side]), score=score)
        for side, score in ((100, 0.94), (other_side, other_score))
    ]
    find = partial(
        find_main_face, np.zeros((400, 400, 3), np.uint8), "a", LIMITS, SimpleNamespace(detect=lambda _: found)
    )
    if main_side:
        assert shorter_side(find()) == main_side
    else:
        with pytest.raises(PhotoError, match="shows 2 faces"):
            find()
