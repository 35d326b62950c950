"""The rules that a single reference photo must meet. The training job and the endpoint's upload check both use them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid import video_models
from magicid.clips.framing import FramedPhoto, frame
from magicid.errors import PhotoError
from magicid.people.images.faces import Face, FaceReader, find_main_face, shorter_side
from magicid.people.images.photos import MAX_CHECKED_PIXELS, Copies, decode_photo
from magicid.recipe import Recipe

# The fraction of `min_face_px` that a face must keep in clips, which are smaller than most photos.
_MIN_FACE_FRACTION_IN_CLIP = 0.5
_MAX_ASPECT = 32  # A narrower strip would shrink to less than a pixel in the smallest input of a face detector.


@dataclass(frozen=True)
class UsablePhoto:
    """A photo that meets the rules, with its upright RGB pixels (H, W, 3), its only face and its training crop."""

    pixels: NDArray[np.uint8]
    face: Face
    framed: FramedPhoto


def check_photo(data: bytes, name: str, recipe: Recipe, faces: FaceReader, copies: Copies) -> UsablePhoto:
    """Decode a photo, and check that it is new and shows one upright face that is large enough to train on.

    Args:
        data: The file's bytes, which need not be trusted.
        name: The photo's name in error messages.
        copies: The person's earlier photos. This photo is added to them if it is usable.

    Raises:
        PhotoError: The photo breaks a rule. The error's `code` says which.
    """
    limits = recipe.identities
    pixels = decode_photo(data, name, limits, MAX_CHECKED_PIXELS)
    if max(pixels.shape[:2]) > _MAX_ASPECT * min(pixels.shape[:2]):
        raise PhotoError(f"{name} is a narrow strip that shows no face", "give a portrait photo", "no_face")
    face = find_main_face(pixels, name, limits, faces)
    step = video_models.get(recipe.backbone.kind).pixel_step
    framed = frame(pixels, face.box, recipe.sampling.height, recipe.sampling.width, step)
    size = shorter_side(face) * framed.scale
    needed = limits.min_face_px * _MIN_FACE_FRACTION_IN_CLIP
    if size < needed:
        raise PhotoError(
            f"{name} shows a face of only {size:.0f} px at the clip size, {needed:.0f} are needed",
            "crop it around the head",
            "face_too_small",
        )
    if duplicate := copies.earlier(pixels, name, face.box):
        raise PhotoError(f"{name} is the same picture as {duplicate}", "give different photos", "duplicate_photo")
    return UsablePhoto(pixels, face, framed)
