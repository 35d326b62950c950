"""Find and decode the masks that users put beside their photos. The files need not be trusted."""

from __future__ import annotations

import io

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from magicid import recipe
from magicid.errors import PhotoError, StorageError
from magicid.people.images.photo_rules import UsablePhoto
from magicid.people.images.photos import MAX_CHECKED_PIXELS, check_size, decode_photo
from magicid.people.lists import photo_files
from magicid.people.lists.mask_files import mask_location
from magicid.people.segmentation.label_masks import label_weights
from magicid.storage import errors as storage_errors

_NAME = "its mask file"  # in messages, which name the photo first
_SAVE_ACTION = "save the mask as a PNG of the photo's size"
_PNG_SIGNATURE = b"\x89PNG"
_MAX_LABEL_PX = 2048  # Labels are read at up to this size, which exceeds that of a clip.
_ASPECT_TOLERANCE = 0.02
_MIN_TRANSPARENT_FRACTION = 0.01  # Fewer transparent pixels are an editor's leftovers, and do not make a cut-out.


def read_user_mask(photo: str, limits: recipe.Identities) -> bytes | None:
    """Return the content of the mask file beside the photo at this location, or None if there is none.

    Raises:
        PhotoError: The file is empty, too large or unreadable.
        StorageError: The storage is unavailable for now.
    """
    location = mask_location(photo)
    if not location or not photo_files.exists(location):
        return None
    try:
        check_size(photo_files.file_size(location), _NAME, limits)
        return photo_files.read_bytes(location)
    except StorageError as error:
        if storage_errors.transient(error):
            raise
        raise PhotoError(error.problem, error.action) from error


def decode_user_mask(data: bytes, photo: UsablePhoto, limits: recipe.Identities) -> NDArray[np.uint8]:
    """Decode a mask of the upright photo at any resolution, and crop and resize it like the photo's stored copy.

    A label image gives the person the full weight (see label_masks.py). Other masks keep their values.

    Raises:
        PhotoError: The file is not a usable image, or its aspect ratio is not the photo's.
    """
    try:
        pixels = decode_photo(data, _NAME, limits, MAX_CHECKED_PIXELS)  # This also enforces the limits.
    except PhotoError as error:
        raise PhotoError(error.problem, _SAVE_ACTION) from error
    values, is_alpha = _png_values(data) if data.startswith(_PNG_SIGNATURE) else (Image.fromarray(pixels), False)
    mask = values if is_alpha else Image.fromarray(pixels).convert("L")
    height, width = photo.pixels.shape[:2]
    if abs(mask.width * height / (mask.height * width) - 1) > _ASPECT_TOLERANCE:
        raise PhotoError(
            f"{_NAME} ({mask.width}x{mask.height}) has another shape than the upright photo ({width}x{height})",
            _SAVE_ACTION,
        )
    values.thumbnail((_MAX_LABEL_PX, _MAX_LABEL_PX), Image.Resampling.NEAREST, reducing_gap=None)
    weights = label_weights(np.atleast_3d(np.asarray(values)), photo.face.box * (values.width / width))
    if weights is not None:
        mask = Image.fromarray(weights)
    cropped = mask.resize((width, height), Image.Resampling.BILINEAR).crop(photo.framed.box)
    stored_height, stored_width = photo.framed.pixels.shape[:2]
    return np.asarray(cropped.resize((stored_width, stored_height), Image.Resampling.BILINEAR))


def _png_values(data: bytes) -> tuple[Image.Image, bool]:
    """Return a PNG's upright values, and whether they are the alpha channel of a cut-out.

    Unlike `decode_photo`, this keeps 16 bits and ignores colour profiles, so that the label 1 is not rounded to 0.
    """
    with Image.open(io.BytesIO(data), formats=("PNG",)) as image:
        ImageOps.exif_transpose(image, in_place=True)
        if image.has_transparency_data:
            alpha = image.convert("RGBA").getchannel("A")
            if (np.asarray(alpha) < 128).mean() >= _MIN_TRANSPARENT_FRACTION:
                return alpha, True
        return image.convert("I" if image.mode.startswith("I") else "RGB"), False
