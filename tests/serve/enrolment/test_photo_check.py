"""Tests of the check of uploaded photos, with the face world's real face models."""

from __future__ import annotations

import ast
import asyncio
import dataclasses
import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from magicid import people, recipe
from magicid.errors import PhotoError
from magicid.people.identities import ManifestRow, check_identity
from magicid.people.images.photo_rules import check_photo
from magicid.people.images.photos import Copies, decode_photo
from magicid.world.renderer import render_crowd, render_photos, render_scene, sample_people
from ray_jobs.people.checks import load_face_recogniser
from serve.enrolment.fingerprints import Fingerprint
from serve.enrolment.photo_check import MESSAGES, InProcessPhotoChecks, PhotoChecker
from tests.people.images.encoded_photos import EXAMPLES, encoded, heic
from tests.people.images.png_header import png_header

RECIPE = recipe.load("face-world")
ADA, BRUNO = ([file.read_bytes() for file in sorted((EXAMPLES / name).iterdir())] for name in ("ada", "bruno"))
PORTRAIT = Image.open(EXAMPLES / "ada" / "05.png").convert("RGB")


@pytest.fixture(scope="module")
def checker() -> PhotoChecker:
    return PhotoChecker(RECIPE)


def png(pixels: np.ndarray) -> bytes:
    return encoded(Image.fromarray(np.ascontiguousarray(pixels)), "PNG")


def upload(checker: PhotoChecker, photos: list[bytes]) -> list[tuple[bool, str]]:
    """Check photos in order, as the endpoint does, and return each verdict."""
    fingerprints = []
    verdicts = []
    for photo in photos:
        verdict = checker.check(photo, fingerprints)
        assert verdict.message == MESSAGES.get(verdict.code, "")
        assert bool(verdict.fingerprint) == verdict.accepted
        fingerprints += [verdict.fingerprint] if verdict.accepted else []
        verdicts.append((verdict.accepted, verdict.code))
    return verdicts


BAD_PHOTOS = {
    "empty_file": b"",
    "unsupported_format": b"<html>",
    "corrupt_file": ADA[0][:-2000],
    "too_many_pixels": png_header(60_000, 60_000),
    "animated": encoded(PORTRAIT, "GIF", save_all=True, append_images=[PORTRAIT.rotate(10)]),
    "no_face": png(render_scene([2], [1], 96)[0]),
    "several_faces": png(render_crowd(sample_people(2, 9_100_000), 1, 1)),
    "face_too_small": png(render_photos(sample_people(1, 9_100_001)[0], 1, 1, size=32)[0]),
    "rotated": png(np.rot90(np.asarray(PORTRAIT))),
    "duplicate_photo": encoded(Image.open(EXAMPLES / "ada" / "01.png").resize((200, 200)), "JPEG", quality=90),
    "different_person": BRUNO[0],
}


@pytest.mark.parametrize("code", BAD_PHOTOS)
def test_a_bad_photo_is_rejected_with_its_code(checker: PhotoChecker, code: str) -> None:
    assert upload(checker, [*ADA[:3], BAD_PHOTOS[code]]) == [(True, "")] * 3 + [(False, code)]


def test_the_job_uses_exactly_the_photos_that_the_upload_check_accepts(checker: PhotoChecker, tmp_path: Path) -> None:
    photos = [*ADA[:3], *BAD_PHOTOS.values(), ADA[3]]
    for number, photo in enumerate(photos):
        (tmp_path / str(number)).write_bytes(photo)
    numbers = [str(number) for number in range(len(photos))]
    row = ManifestRow("ada", [str(tmp_path / number) for number in numbers], captions=numbers, consent="form-1")
    faces = load_face_recogniser(RECIPE, RECIPE.rewards.identity, RECIPE.rewards.detection_size)
    used_by_job = check_identity(row, RECIPE, faces, None, str(tmp_path / "run")).captions
    assert [number for number, (accepted, _) in zip(numbers, upload(checker, photos)) if accepted] == used_by_job


@pytest.mark.parametrize(
    ("start", "advice"), [(b"PK\x03\x04", "Unpack it"), (b"\0\0\0\x18ftypqt  ", "a video. Upload a photo")]
)
def test_an_archive_or_a_video_is_rejected_with_its_own_advice(
    checker: PhotoChecker, start: bytes, advice: str
) -> None:
    verdict = checker.check(start + bytes(100), [])
    assert verdict.code == "unsupported_format"
    assert advice in verdict.message


def test_a_fingerprint_without_a_face_thumbnail_still_finds_duplicates(checker: PhotoChecker) -> None:
    stored = json.loads(checker.check(ADA[0], []).fingerprint)
    del stored["face"]
    assert checker.check(ADA[0], [json.dumps(stored)]).code == "duplicate_photo"


def test_phone_formats_are_accepted(checker: PhotoChecker) -> None:
    large = PORTRAIT.resize((768, 768))
    exif = Image.Exif()
    exif[0x0112] = 6  # The phone was held upright, and stored the picture on its side.
    for photo in (heic(large), encoded(large.rotate(90), "JPEG", exif=exif), encoded(large, "WEBP")):
        assert upload(checker, [*ADA[:2], photo])[-1] == (True, "")


def test_a_wrong_first_photo_does_not_lock_out_the_right_person(checker: PhotoChecker) -> None:
    assert upload(checker, [BRUNO[0], *ADA[:3]]) == [(True, ""), (True, "mixed_people"), (True, ""), (True, "")]


@pytest.mark.parametrize("size", [(1000, 1), (1, 1000), (1, 1), (30_000, 25), (640, 20)])
def test_a_thin_image_shows_no_face(checker: PhotoChecker, size: tuple[int, int]) -> None:
    assert upload(checker, [encoded(Image.new("RGB", size), "PNG")]) == [(False, "no_face")]


def test_the_face_models_see_only_reduced_copies_of_a_huge_photo() -> None:
    shapes = []
    no_faces = SimpleNamespace(detect=lambda pixels: shapes.append(pixels.shape[:2]) or [])
    with pytest.raises(PhotoError, match="shows no face"):
        check_photo(encoded(Image.new("L", (12_000, 9_000)), "JPEG"), "big.jpg", RECIPE, no_faces, Copies())
    assert shapes == [(2250, 3000), (1500, 1125), (1125, 1500), (1500, 1125)]


@pytest.mark.parametrize("file_format", ["JPEG", "PNG"])
def test_a_reduced_photo_stays_upright(file_format: str) -> None:
    upright = PORTRAIT.resize((400, 600))
    exif = Image.Exif()
    exif[0x0112] = 6
    data = encoded(upright.rotate(90, expand=True), file_format, exif=exif)
    pixels = decode_photo(data, "1", RECIPE.identities, max_pixels=20_000)
    assert pixels.shape == (150, 100, 3)
    assert np.abs(pixels - np.asarray(upright.reduce(4), float)).mean() < 4


def test_a_large_sideways_photo_is_recognised_in_its_reduced_copy(checker: PhotoChecker) -> None:
    sideways = encoded(PORTRAIT.rotate(90).resize((2100, 2100)), "JPEG")
    assert upload(checker, [*ADA[:3], sideways])[-1] == (False, "rotated")


def test_fingerprints_from_another_recogniser_are_not_compared(checker: PhotoChecker) -> None:
    fingerprints = [Fingerprint.decode(checker.check(photo, []).fingerprint) for photo in BRUNO[:2]]
    old = [dataclasses.replace(each, recogniser="old", embedding=np.ones(3, np.float32)) for each in fingerprints]
    verdict = checker.check(ADA[0], [each.encode() for each in old])
    assert (verdict.accepted, verdict.code) == (True, "")


def test_the_recipes_size_limit_applies() -> None:
    checks = InProcessPhotoChecks(RECIPE.with_overrides({"identities.max_megabytes": 0.001}))
    assert asyncio.run(checks.check(ADA[0], [])).code == "file_too_large"


def test_every_rule_names_a_code_that_has_a_sentence() -> None:
    folder = Path(people.__file__).parent / "images"
    sources = [(folder / f"{name}.py").read_text() for name in ("photos", "faces", "photo_rules")]
    calls = [node for source in sources for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    codes = [call.args[2] for call in calls if ast.unparse(call.func) == "PhotoError"]
    assert {"no_face"} < {code.value for code in codes if isinstance(code, ast.Constant)} <= MESSAGES.keys()


def test_a_grey_photo_is_accepted_with_a_lasting_warning(checker: PhotoChecker) -> None:
    verdict = checker.check(encoded(PORTRAIT.convert("L"), "PNG"), [])
    assert (verdict.accepted, verdict.code, verdict.message) == (True, "monochrome", MESSAGES["monochrome"])
    assert Fingerprint.decode(verdict.fingerprint).is_monochrome
