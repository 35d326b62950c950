"""Validate a person's photos: each must decode safely and show one usable face, and all must show the same person.

An unusable photo is skipped with a warning as long as enough photos remain. Otherwise the identity is rejected, and the
error lists every reason. `read_manifest` and `ManifestRow` are re-exported from manifests.py.
"""

from __future__ import annotations

import io
import itertools
from collections.abc import Collection
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid.clips.prompts import for_class
from magicid.errors import (
    BackboneError,
    IdentityError,
    ManifestError,
    TooFewUsablePhotos,
    error_message,
)
from magicid.models.backbones.prompt_length import prompt_length
from magicid.people._overrides import apply_overrides
from magicid.people.captioning._unused_captions import unused_caption_warning
from magicid.people.captioning.text_check import check_text, merged_warnings
from magicid.people.images.faces import Face, FaceReader
from magicid.people.images.photo_choice import ChosenPhoto, choose_photos
from magicid.people.lists.zipped_photos import expand_archives
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.originals import row_sha256
from magicid.people.privacy.permission import check_consent
from magicid.people.segmentation.masking import store_masks
from magicid.recipe import Recipe
from magicid.rewards._face_boxes import relative_boxes
from magicid.runs.directory import photo_uri
from magicid.schema import Identity
from magicid.storage import join, public_text, write_bytes

__all__ = ["Face", "FaceReader", "ManifestRow", "check_consent", "check_identity", "read_manifest"]

_CAPTION_OF = "the caption of"
_CROP_WARNING_FRACTION = 0.05  # Cropping away more than this fraction of a photo causes a warning.


def check_identity(
    row: ManifestRow,
    recipe: Recipe,
    faces: FaceReader,
    metric_faces: FaceReader | None,
    run: str,
    copies_in_use: Collection[str] = (),
) -> Identity:
    """Check one person's photos and write normalised PNG copies to `<run>/identities/<id>/photo-<n>.png`.

    Each copy is upright RGB without metadata. It keeps the photo's aspect ratio and has the size of the training clips
    that are made from it (see framing.py). With `sft.masked`, its mask is written beside it (see masking.py).

    Args:
        faces: The face recogniser of the identity reward. Its embeddings of the photos are stored as the person's
            `references`, and are used to find photos of other people.
        metric_faces: The face recogniser that evaluation uses. Its embeddings are stored as `metric_references`. If it
            is None, that list stays empty.
        run: The run directory, as a path or fsspec URL.
        copies_in_use: The paths, relative to `run`, of earlier copies that must not be overwritten.

    Raises:
        IdentityError: The row does not grant consent, the recipe rejects an override, or too few photos are usable. The
            message lists every reason.
        StorageError: A photo's storage is unavailable, or the copies cannot be written.
    """
    identity_recipe = apply_overrides(row, recipe)
    limits = identity_recipe.identities
    check_consent(row, limits)

    # Choose the photos.
    try:
        row = expand_archives(row)  # An archive may have been unavailable when the manifest was read.
    except ManifestError as error:
        raise IdentityError(f"{row.id}: {error.problem}", error.action) from error
    choice = choose_photos(row, recipe, faces)
    usable = choice.photos
    warnings = list(choice.warnings)
    if len(usable) < limits.min_photos:
        reasons = "; ".join(warnings) or f"the manifest names {len(row.photos)}"
        raise TooFewUsablePhotos(
            f"{row.id} has {len(usable)} usable photos, {limits.min_photos} are needed: {reasons}",
            "replace these photos, or lower identities.min_photos",
            choice.skipped,
        )

    # Embed them for the evaluation, and check their captions.
    metric_references, face_boxes, metric_warnings = _read_metric_faces(usable, metric_faces)
    uncaptioned = [photo.location for photo in usable if not photo.caption]
    usable, caption_warnings = _check_captions(usable, row.class_word, recipe)
    warnings += metric_warnings + caption_warnings
    if identity_recipe.sft.captions and (unused := unused_caption_warning(uncaptioned)):
        warnings.append(unused)

    # Store their copies and masks.
    numbered = (photo_uri(row.id, number) for number in itertools.count(1))
    uris = list(itertools.islice((uri for uri in numbered if uri not in copies_in_use), len(usable)))
    for uri, photo in zip(uris, usable):
        if photo.framed.left_out > _CROP_WARNING_FRACTION:
            warnings.append(_crop_warning(photo))
        write_bytes(join(run, uri), _encode_png(photo.framed.pixels))
    # The mask files are hashed before their use, so that a file that is replaced meanwhile counts as a change.
    checked_sha256 = row_sha256(row, choice.originals, masked=identity_recipe.sft.masked)
    masks, mask_warnings = store_masks(usable, uris, identity_recipe, run)

    return Identity(
        identity_id=row.id,
        owner=row.owner,
        photos=uris,
        class_word=row.class_word,
        consent=row.consent,
        priority=row.priority,
        overrides=dict(row.overrides),
        references=[[float(x) for x in photo.face.embedding] for photo in usable],
        metric_references=metric_references,
        warnings=warnings + mask_warnings,
        captions=[photo.caption for photo in usable],
        originals=choice.originals,
        row_sha256=checked_sha256,
        masks=masks,
        face_boxes={uris[number]: boxes for number, boxes in face_boxes.items()},
    )


def is_about_captions(warning: str) -> bool:
    """Return whether one of `Identity.warnings` concerns the user's captions."""
    return warning.startswith(_CAPTION_OF)


def _read_metric_faces(
    photos: list[ChosenPhoto], faces: FaceReader | None
) -> tuple[list[list[float]], dict[int, list[list[float]]], list[str]]:
    """Read the photos with evaluation's face models.

    Returns:
        The person's embeddings, the face boxes of each copy by the photo's index, and a warning per failed photo.
    """
    references: list[list[float]] = []
    face_boxes: dict[int, list[list[float]]] = {}
    warnings: list[str] = []
    if faces is None:
        return references, face_boxes, warnings
    for number, photo in enumerate(photos):
        try:
            if detected := faces.detect(photo.pixels):
                # The largest detection may be an uncertain one, which the check has ignored.
                person = int(np.argmin([np.abs(face.box - photo.face.box).sum() for face in detected]))
                references.append([float(x) for x in detected[person].embedding])
                boxes = [photo.framed.from_photo(face.box.reshape(2, 2)).ravel() for face in detected]
                face_boxes[number] = relative_boxes(boxes, person, *photo.framed.pixels.shape[:2])
            else:
                warnings.append(f"{photo.name} shows no face to the evaluation's recogniser")
        except Exception as error:
            reason = public_text(error_message(error))
            warnings.append(f"{photo.name} cannot be read by the evaluation's recogniser: {reason}")
    return references, face_boxes, warnings


def _check_captions(photos: list[ChosenPhoto], class_word: str, recipe: Recipe) -> tuple[list[ChosenPhoto], list[str]]:
    """Return the photos with their corrected captions, and the warnings about the captions."""
    captions = [check_text(photo.caption, class_word, correct=recipe.identities.correct_captions) for photo in photos]
    photos = [replace(photo, caption=caption.text) for photo, caption in zip(photos, captions)]
    findings = merged_warnings((photo.name, caption.findings) for photo, caption in zip(photos, captions))
    return photos, [f"{_CAPTION_OF} {text}" for text in findings + _caption_length_warnings(photos, class_word, recipe)]


def _caption_length_warnings(photos: list[ChosenPhoto], class_word: str, recipe: Recipe) -> list[str]:
    """Warn about captions that the video model truncates. Return no warnings if the model is not on this machine."""
    try:
        lengths = [prompt_length(recipe, for_class(photo.caption, class_word)) for photo in photos]
    except BackboneError:  # Photos can be checked before the video model is downloaded.
        return []
    return [f"{photo.name} {length}" for photo, length in zip(photos, lengths) if length.too_long]


def _crop_warning(photo: ChosenPhoto) -> str:
    """Return the warning for a photo that is too tall or too wide for a clip and had to be cropped."""
    height, width = photo.pixels.shape[:2]
    framed = photo.framed
    head = "the head is whole" if framed.head_is_whole else "including part of the head"
    return f"{photo.name} ({width}x{height}) does not fit a clip: {framed.left_out:.0%} of it is cropped, {head}"


def _encode_png(pixels: NDArray[np.uint8]) -> bytes:
    """Encode pixels as a PNG, which drops the original's metadata, such as location and device."""
    buffer = io.BytesIO()
    Image.fromarray(np.ascontiguousarray(pixels)).save(buffer, "PNG")
    return buffer.getvalue()
