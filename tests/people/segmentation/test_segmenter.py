"""The real segmenter finds the person in real photographs, and leaves out the background and a bystander.

A mask holds training weights: 255 for the head, 128 for the body and 0 elsewhere. The photos a1 and a2 show one person.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageDraw

from magicid import recipe
from magicid.people.identities import ManifestRow, check_identity
from magicid.people.images.photos import read_image
from magicid.people.segmentation.masks import read_mask
from magicid.rewards.identity import IdentityReward
from tests.real_faces import PHOTOS, identity_folder, photo
from tests.real_segmenter import segmenter_folder


def with_bystander() -> Image.Image:
    """Return a widened portrait in which another person's head and shoulders stand in the background."""
    scene = Image.fromarray(np.pad(photo("a2"), ((0, 0), (0, 110), (0, 0)), "edge"))
    bystander = Image.fromarray(photo("d"))
    bystander.thumbnail((130, 130))
    outline = Image.new("L", bystander.size)
    ImageDraw.Draw(outline).ellipse((0, 0, bystander.width, 2 * bystander.height), fill=255)
    scene.paste(bystander, (scene.width - bystander.width - 20, scene.height // 3), outline)
    return scene


@pytest.mark.slow
def test_the_mask_has_the_head_and_the_body_but_no_bystander(tmp_path: Path) -> None:
    overrides = {"identities.min_photos": 2, "identities.outlier_similarity": 0.3}
    settings = recipe.load("wan-480p", overrides | {"sft.segmenter": str(segmenter_folder())})
    faces = IdentityReward.from_pretrained(identity_folder(tmp_path / "faces"))
    with_bystander().save(tmp_path / "two.png")
    row = ManifestRow("alex", [str(PHOTOS / "a1.jpg"), str(tmp_path / "two.png")], consent="form-1")
    person = check_identity(row, settings, faces, None, str(tmp_path))
    assert person.warnings == []

    for photo_uri, mask_uri, face_weights in zip(person.photos, person.masks, ([255], [255, 0]), strict=True):
        pixels = read_image(str(tmp_path / photo_uri))
        mask = read_mask(str(tmp_path / mask_uri))
        assert mask.shape == pixels.shape[:2]
        boxes = [face.box.astype(int) for face in faces.detect(pixels)]
        assert [np.median(mask[y1:y2, x1:x2]) for x1, y1, x2, y2 in boxes] == face_weights
        x1, y1, x2, y2 = boxes[0]
        assert mask[y1 - (y2 - y1) // 10, (x1 + x2) // 2] == 255, "the hair"
        assert mask[-5, x1] == 128, "the jacket"
        assert mask[0, 0] == mask[0, -1] == 0, "the background"
