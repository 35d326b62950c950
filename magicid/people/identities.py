"""Validate a person's photos: each must decode safely and show one usable face, and all must show the same person.

An unusable photo is skipped with a warning as long as enough photos remain. Otherwise the identity is rejected, and the
error lists every reason. `read_manifest` and `ManifestRow` are re-exported from manifests.py.
"""

from __future__ import annotations

import io
import itertools
import os
import re
from collections.abc import Collection
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe as recipes
from magicid import storage_errors
from magicid.backbones.prompt_length import prompt_length
from magicid.clips.framing import Framed
from magicid.clips.prompts import for_class
from magicid.errors import (
    BackboneError,
    IdentityError,
    MagicIDError,
    ManifestError,
    PhotoError,
    RecipeError,
    StorageError,
    TooFewUsablePhotos,
    described,
)
from magicid.people.faces import Face, FaceReader, turned, unlike
from magicid.people.lists.photo_files import file_size, read_bytes, reusing_archives
from magicid.people.lists.photo_paths import as_on_disk
from magicid.people.lists.zipped_photos import expand_archives
from magicid.people.manifests import ManifestRow, read_manifest
from magicid.people.originals import settings_sha256
from magicid.people.permission import check_consent
from magicid.people.photo_rules import check_photo
from magicid.people.photos import Copies, check_size
from magicid.recipe import Recipe
from magicid.recipe.needed import rewarded
from magicid.runs.directory import photo_uri
from magicid.schema import Identity
from magicid.storage import join, public_name, public_text, sha256_bytes, write_bytes

__all__ = ["Face", "FaceReader", "ManifestRow", "check_consent", "check_identity", "read_manifest"]

_CROP_WARNING_FRACTION = 0.05  # Cropping away more than this fraction of a photo causes a warning.


@dataclass(frozen=True)
class _Photo:
    """A usable photo with its display name, caption, pixels, detected face and training crop."""

    name: str
    caption: str
    pixels: NDArray[np.uint8]  # (H, W, 3)
    face: Face
    framed: Framed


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
    that are made from it (see framing.py).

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
    try:
        identity_recipe = recipe.for_identity(row.overrides)
    except RecipeError as error:
        raise IdentityError(f"{row.id}: {error.problem}", error.action) from error
    if missing := rewarded(identity_recipe).keys() - rewarded(recipe).keys():
        raise IdentityError(
            f"{row.id}: its overrides need the reward {' and '.join(sorted(missing))}, which the run does not have",
            "remove the selection and hpo overrides, or start a run whose recipe uses that reward",
        )
    limits = identity_recipe.identities
    check_consent(row, limits)
    try:
        row = expand_archives(row)  # An archive may have been unavailable when the manifest was read.
    except ManifestError as error:
        raise IdentityError(f"{row.id}: {error.problem}", error.action) from error
    originals = [""] * len(row.photos)
    usable, warnings = _load_usable_photos(row, limits, recipe, faces, originals)
    usable, outliers = _drop_outliers(usable, limits, faces)
    warnings += outliers
    if len(usable) < limits.min_photos:
        reasons = "; ".join(warnings) or f"the manifest names {len(row.photos)}"
        raise TooFewUsablePhotos(
            f"{row.id} has {len(usable)} usable photos, {limits.min_photos} are needed: {reasons}",
            "replace these photos, or lower identities.min_photos",
            [photo for photo in row.photos if _display_name(photo) not in {each.name for each in usable}],
        )
    metric_references, metric_warnings = _metric_references(usable, metric_faces)
    warnings += (
        metric_warnings
        + _class_word_warnings(usable, row.class_word)
        + _caption_length_warnings(usable, row.class_word, recipe)
    )
    numbered = (photo_uri(row.id, number) for number in itertools.count(1))
    uris = list(itertools.islice((uri for uri in numbered if uri not in copies_in_use), len(usable)))
    for uri, photo in zip(uris, usable):
        if photo.framed.left_out > _CROP_WARNING_FRACTION:
            warnings.append(_crop_warning(photo))
        write_bytes(join(run, uri), _encode_png(photo.framed.pixels))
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
        warnings=warnings,
        captions=[photo.caption for photo in usable],
        originals=originals,
        row_sha256=settings_sha256(row),
    )


@reusing_archives()
def _load_usable_photos(
    row: ManifestRow, limits: recipes.Identities, recipe: Recipe, faces: FaceReader, originals: list[str]
) -> tuple[list[_Photo], list[str]]:
    """Return up to `max_photos` photos that show one usable face each, and a warning for every skipped photo.

    Args:
        originals: An output list with one entry per photo in the row. The SHA-256 of each file that is read is stored
            at that photo's index.
    """
    usable: list[_Photo] = []
    warnings: list[str] = []
    copies = Copies()
    for index, (location, caption) in enumerate(itertools.zip_longest(row.photos, row.captions, fillvalue="")):
        name = _display_name(location)
        if len(usable) == limits.max_photos:
            warnings.append(f"{name} is skipped: identities.max_photos is {limits.max_photos}")
            continue
        try:
            data = _read_photo_file(location, name, limits)
            originals[index] = sha256_bytes(data)
            photo = check_photo(data, name, recipe, faces, copies)
            usable.append(_Photo(name, " ".join(caption.split()), photo.pixels, photo.face, photo.framed))
        except MagicIDError as error:
            # An outage is not the photo's fault, and a skipped photo would stay skipped.
            if storage_errors.transient(error):
                raise
            warnings.append(error.problem)
        except Exception as error:  # If the recogniser fails on one photo, continue with the other photos.
            warnings.append(f"{name} cannot be checked: {public_text(described(error))}")
    return usable, warnings


def _display_name(location: str) -> str:
    """Return a photo's name in messages: its file name and the folder or archive that holds it."""
    return "/".join(public_name(location).rsplit("/", 2)[-2:])


def _metric_references(photos: list[_Photo], faces: FaceReader | None) -> tuple[list[list[float]], list[str]]:
    """Embed the photos with evaluation's face recogniser. Return the embeddings and a warning per failed photo."""
    references: list[list[float]] = []
    warnings: list[str] = []
    if faces is None:
        return references, warnings
    for photo in photos:
        try:
            if detected := faces.detect(photo.pixels):
                references.append([float(x) for x in detected[0].embedding])
            else:
                warnings.append(f"{photo.name} shows no face to the evaluation's recogniser")
        except Exception as error:
            reason = public_text(described(error))
            warnings.append(f"{photo.name} cannot be read by the evaluation's recogniser: {reason}")
    return references, warnings


def _class_word_warnings(photos: list[_Photo], class_word: str) -> list[str]:
    """Return a warning for each caption that lacks the class word, the noun for the person (such as "woman").

    Training on such a caption would associate the person with words that prompts do not use.
    """
    return [
        f"the caption of {photo.name} does not say {class_word!r} or {{class_word}}, which prompts use for the person"
        for photo in photos
        if photo.caption and not re.search(rf"\b{re.escape(class_word)}\b", for_class(photo.caption, class_word))
    ]


def _caption_length_warnings(photos: list[_Photo], class_word: str, recipe: Recipe) -> list[str]:
    """Warn about captions that the video model truncates. Return no warnings if the model is not on this machine."""
    try:
        lengths = [prompt_length(recipe, for_class(photo.caption, class_word)) for photo in photos]
    except BackboneError:  # Photos can be checked before the video model is downloaded.
        return []
    return [f"the caption of {photo.name} {length}" for photo, length in zip(photos, lengths) if length.too_long]


def _crop_warning(photo: _Photo) -> str:
    """Return the warning for a photo that is too tall or too wide for a clip and had to be cropped."""
    height, width = photo.pixels.shape[:2]
    framed = photo.framed
    head = "the head is whole" if framed.head_is_whole else "including part of the head"
    return f"{photo.name} ({width}x{height}) does not fit a clip: {framed.left_out:.0%} of it is cropped, {head}"


def _read_photo_file(location: str, name: str, limits: recipes.Identities) -> bytes:
    """Read a photo file after checking its size."""
    try:
        size = file_size(location)
    except StorageError as error:
        folder, _, file = location.rpartition("/")
        if os.path.exists(f"{folder}/.{file}.icloud"):
            raise PhotoError(f"{name} is only an iCloud placeholder", "download it") from error
        if "://" not in location and (on_disk := as_on_disk(location)) != location:
            problem = f"{name} does not exist, but {os.path.relpath(on_disk, folder)} does"
            raise PhotoError(problem, "spell the name as it is on disk") from error
        raise
    check_size(size, name, limits)
    return read_bytes(location)


def _drop_outliers(
    photos: list[_Photo], limits: recipes.Identities, faces: FaceReader
) -> tuple[list[_Photo], list[str]]:
    """Return the photos of the person who appears most often, and a warning for each photo that is dropped."""
    if not photos:
        return [], []
    embeddings = np.stack([photo.face.embedding for photo in photos])
    outliers = unlike(embeddings, limits.outlier_similarity)
    person = np.delete(embeddings, list(outliers), axis=0)
    warnings = []
    for index, similarity in outliers.items():
        reason = f"does not look like the same person as the others (similarity {similarity:.2f})"
        photo = photos[index]
        warnings.append(f"{photo.name} {turned(photo.pixels, limits, faces, person) or reason}")
    return [photo for index, photo in enumerate(photos) if index not in outliers], warnings


def _encode_png(pixels: NDArray[np.uint8]) -> bytes:
    """Encode pixels as a PNG, which drops the original's metadata, such as location and device."""
    buffer = io.BytesIO()
    Image.fromarray(np.ascontiguousarray(pixels)).save(buffer, "PNG")
    return buffer.getvalue()
