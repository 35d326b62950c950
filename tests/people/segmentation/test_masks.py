"""Masks on their way from a user's files into a run, with drawn faces and a fake segmenter.

A mask weights a photo's pixels from 0 to 255, so that fine-tuning (SFT) does not learn the background. `check` runs the
photo check into the folder `run`. The recipe `MASKED` has no segmenter, and `SEGMENTED` names a missing one.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from magicid import recipe, storage
from magicid.clips.framing import frame
from magicid.errors import IdentityError
from magicid.operations.deletion import sweep
from magicid.people import contact_sheet, sending
from magicid.people.identities import ManifestRow, read_manifest
from magicid.people.images.photo_rules import UsablePhoto
from magicid.people.images.photos import read_image
from magicid.people.segmentation import masking, masks
from magicid.people.segmentation.user_masks import decode_user_mask
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from tests.people.segmentation.masked_photos import MASKED, OWN, SEGMENTED, check, write_photos

EXIF_ORIENTATION, TURN_RIGHT = 274, 6


@pytest.fixture
def ada(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ManifestRow:
    """Return a row of three 96x96 photos. Only the first has a user's mask, the white rectangle `OWN`."""
    monkeypatch.chdir(tmp_path)
    return write_photos(tmp_path)


def mask_of(person: Identity, index: int) -> np.ndarray:
    return masks.read_mask(f"run/{person.masks[index]}")


def test_without_a_segmenter_the_mask_is_the_head_ellipse(ada):
    (face,) = contact_sheet.load_face_reader(MASKED).detect(read_image(ada.photos[1]))
    mask = mask_of(check(ada), 1)
    assert np.array_equal(mask, masks.head_ellipse(face.landmarks, 96, 96))
    assert (mask[48, 48], mask[-1, 0]) == (255, 0)


def test_a_person_can_turn_masks_off_but_cannot_name_another_segmenter(ada):
    assert check(replace(ada, overrides={"sft.masked": "false"})).masks == []
    with pytest.raises(IdentityError, match=r"cannot override 'sft\.segmenter'"):
        check(replace(ada, overrides={"sft.segmenter": "models/other"}))


@pytest.mark.parametrize("source", ["folder", "list", "zip", "bucket", "sent folder", "sent zip"])
def test_a_users_mask_is_used_and_is_no_photo(ada, tmp_path, source):
    location = "people"
    files = sorted(Path("people/ada").iterdir())
    if source == "list":
        Path(location := "people.csv").write_text(
            f"id,photos,captions\nada,{';'.join(map(str, files))},;person at home;;\n"
        )
    elif source == "bucket":
        location = f"memory://{tmp_path.name}"
        for file in files:
            storage.write_bytes(f"{location}/ada/{file.name}", file.read_bytes())
    elif "zip" in source:
        Path(location := "people.csv").write_text(f"id,photos\nada,{shutil.make_archive('ada', 'zip', 'people')}\n")
    if "sent" in source:
        location = sending.send(location, str(tmp_path / "run"), MASKED.identities).location
    (row,), _ = read_manifest(location)
    person = check(row)
    assert (len(row.photos), person.warnings) == (3, [])
    assert person.captions[0] == ("person at home" if source == "list" else "")
    assert np.array_equal(mask_of(person, 0), OWN)


def test_a_mask_without_its_photo_is_reported(ada, caplog):
    Path(ada.photos[0]).unlink()
    read_manifest("people")
    assert "1 masks are not used" in caplog.text


def test_an_uploaded_mask_follows_the_local_one(ada, tmp_path):
    def send() -> list[str]:
        sending.send("people", str(tmp_path / "run"), MASKED.identities)
        return [file.read_text() for file in Path("run/sent/ada").glob("*-masklabel.png")]

    local = Path("people/ada/01-masklabel.png")
    for content in ("one", "one", "two"):
        local.write_text(content)
        assert send() == [content]
    local.unlink()
    assert send() == []


@pytest.mark.parametrize("kind", ["larger", "cut-out", "opaque", "16 bits", "rotated"])
def test_masks_from_other_tools_are_understood(ada, kind):
    mask = Image.fromarray(OWN)
    exif = Image.Exif()
    if kind == "rotated":
        exif[EXIF_ORIENTATION] = TURN_RIGHT
        Image.open(ada.photos[0]).rotate(90).save(ada.photos[0], exif=exif)
    {
        "larger": mask.resize((384, 384), Image.Resampling.NEAREST),
        "cut-out": Image.fromarray(np.dstack([read_image(ada.photos[0]), OWN])),
        "opaque": mask.convert("RGBA"),
        "16 bits": Image.fromarray(OWN.astype(np.uint16) * 257),
        "rotated": mask.rotate(90),
    }[kind].save("people/ada/01-masklabel.png", exif=exif)
    assert np.abs(mask_of(check(ada), 0).astype(int) - OWN).mean() < 3


LABELS = OWN // 255
PARTS = LABELS * np.where(np.arange(96) < 25, 17, 1).astype(np.uint8)[:, None]  # The hair has its own label.


@pytest.mark.parametrize(
    ("values", "palette"),
    [
        (LABELS, None),
        (LABELS * 150, None),
        (LABELS + 1, None),
        (LABELS.astype(np.uint16), None),
        (255 - 254 * LABELS, None),
        (PARTS, None),
        (LABELS + np.pad(np.full((5, 5), 2, np.uint8), (0, 91)), None),  # a bystander
        (np.dstack([OWN, LABELS * 100]), None),  # a translucent overlay
        (LABELS, [0, 0, 0, 128, 0, 0]),
        (LABELS, [68, 1, 84, 253, 231, 36]),
        (LABELS, [255, 255, 255, 0, 0, 255]),
    ],
)
def test_a_label_mask_gives_the_person_the_full_weight(ada, values, palette):
    image = Image.fromarray(values)
    if palette:
        image.putpalette(palette)
    image.save("people/ada/01-masklabel.png")
    assert np.array_equal(mask_of(check(ada), 0), OWN)


@pytest.mark.parametrize(
    ("values", "is_weak"),
    [
        (np.maximum(OWN, 40), False),
        (np.where(PARTS == 17, 128, OWN), False),
        (LABELS * np.linspace(150, 220, 96), False),
        (LABELS * np.linspace(0, 96, 96), True),
    ],
)
def test_a_soft_mask_keeps_its_weights(ada, values, is_weak):
    Image.fromarray(values.astype(np.uint8)).save("people/ada/01-masklabel.png")
    person = check(ada)
    assert np.array_equal(mask_of(person, 0), values.astype(np.uint8))
    assert any(map(masking.is_about_masks, person.warnings)) == is_weak


@pytest.mark.parametrize("name", ["02_mask.png", "masks/02.png"])
def test_another_tools_mask_is_reported_in_the_terminal(ada, name):
    Path("people/ada/masks").mkdir()
    Image.fromarray(OWN).save(file := f"people/ada/{name}")
    person = contact_sheet._check_row(replace(ada, photos=[*ada.photos, file]), recipe.load("demo"))
    (warning,) = contact_sheet.main_warnings([person])
    assert warning.endswith(f"{name}; put each mask beside its photo, as NAME-masklabel.png")


def test_a_users_mask_and_the_face_are_cropped_like_the_photo(tmp_path):
    pixels = np.zeros((600, 3000, 3), np.uint8)
    box = np.array([2000, 200, 2150, 400], np.float32)
    pixels[200:400, 2000:2150] = 255
    framed = frame(pixels, box, 480, 832)
    Image.fromarray(pixels).save(tmp_path / "mask.png")
    photo = UsablePhoto(pixels, SimpleNamespace(box=box), framed)
    mask = decode_user_mask((tmp_path / "mask.png").read_bytes(), photo, MASKED.identities)
    expected = pytest.approx(Image.fromarray(framed.pixels[..., 0] > 127).getbbox(), abs=1)
    assert Image.fromarray(mask > 127).getbbox() == expected
    assert framed.from_photo(box.reshape(2, 2)).ravel().tolist() == expected


@pytest.mark.parametrize(
    ("mask", "reason"), [(OWN[:50], "another shape"), (255 - OWN, "excludes the face"), (None, "is text")]
)
def test_an_unusable_mask_file_leaves_the_whole_photo(ada, mask, reason):
    Path("people/ada/01-masklabel.png").write_text("not found")
    if mask is not None:
        Image.fromarray(mask).save("people/ada/01-masklabel.png")
    person = check(ada)
    assert list(map(bool, person.masks)) == [False, True, True]
    (warning,) = person.warnings
    assert warning.startswith("ada/01.png has no mask, so SFT uses the whole photo")
    assert reason in warning


@pytest.mark.parametrize(
    ("second", "reason"), [([OWN == 0], "whole head"), ([OWN >= 0], "no background"), ([], "failed")]
)
def test_an_implausible_or_failed_silhouette_leaves_the_whole_photo(ada, monkeypatch, second, reason):
    silhouettes = [OWN > 0, *second]
    monkeypatch.setattr(masking, "load_segmenter", lambda _: SimpleNamespace(silhouette=lambda *_: silhouettes.pop(0)))
    person = check(replace(ada, overrides={"sft.body_weight": "0.2"}), SEGMENTED)
    assert np.unique(mask_of(person, 1)).tolist() == [0, 51, 255]
    assert person.masks[2] == ""
    (warning,) = person.warnings
    assert reason in warning


def test_the_page_shows_masks_and_says_that_the_segmenter_and_captions_are_missing(ada):
    person = contact_sheet._check_row(ada, SEGMENTED)
    page = contact_sheet.page([person], [], "recipe")
    assert (page.count('<img class="mask"'), page.count("No mask")) == (1, 2)
    segmenter, captions = contact_sheet.main_warnings([person, replace(person, id="bo")])
    assert segmenter.startswith("ada and 1 more: masks are missing")
    assert "sft.auto_caption" in captions
    assert contact_sheet._check_row(ada, recipe.load("demo")).warnings == []


def test_masks_are_deleted_with_their_photos(ada, tmp_path):
    run = Run(str(tmp_path / "run"))
    run.open(MASKED, "base")
    person = check(ada, in_use=tuple(check(ada).photos))
    run.write(identity_uri("ada"), [person], Identity)
    sweep.remove_training_data(run.location, "ada")
    assert {str(file.relative_to("run")) for file in Path("run").rglob("*.png")} == {*person.photos, *person.masks}
    sweep.delete(run.location, "ada")
    assert not list(Path("run").rglob("*.png"))
