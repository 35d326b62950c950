"""Give each checked photo its mask: the user's own, or else the segmenter's, or without a segmenter an ellipse."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from magicid.errors import BackboneError, PhotoError, error_message
from magicid.people.images.photo_choice import ChosenPhoto
from magicid.people.lists.photo_files import reusing_archives
from magicid.people.segmentation import masks
from magicid.people.segmentation.segmenter import load_segmenter
from magicid.people.segmentation.user_masks import decode_user_mask, read_user_mask
from magicid.recipe import Recipe
from magicid.storage import public_text

_WHOLE_PHOTO = "has no mask, so SFT uses the whole photo"
_NO_SEGMENTER = "masks are missing, because the segmenter is unavailable"
_WEAK = "has a mask that gives the face less than half the weight, so SFT learns little of it; make the face white"


def is_about_masks(warning: str) -> bool:
    """Return whether one of `Identity.warnings` reports a missing or weak mask."""
    return _WHOLE_PHOTO in warning or _WEAK in warning or warning.startswith(_NO_SEGMENTER)


@reusing_archives()
def store_masks(
    photos: Sequence[ChosenPhoto], photo_uris: Sequence[str], recipe: Recipe, run: str
) -> tuple[list[str], list[str]]:
    """Store the photos' masks. Return `Identity.masks`, and warnings about the photos that get no mask or a weak one.

    Args:
        photo_uris: The URIs of the photos' stored copies in the run directory `run`.
        recipe: The run's recipe with the person's overrides.

    Raises:
        StorageError: The storage is unavailable, or a mask cannot be written.
    """
    if not recipe.sft.masked:
        return [], []
    uris = [""] * len(photos)
    warnings: list[str] = []
    for index, (photo, photo_uri) in enumerate(zip(photos, photo_uris, strict=True)):
        try:
            uris[index] = _store_mask(photo, photo_uri, recipe, run, warnings.append)
        except PhotoError as error:
            warnings.append(f"{photo.name} {_WHOLE_PHOTO}: {error}")
        except BackboneError as error:  # Photos can be checked before the download. A job loads the model first.
            warnings.append(f"{_NO_SEGMENTER}: {error}")
    return uris, list(dict.fromkeys(warnings))


def _store_mask(photo: ChosenPhoto, photo_uri: str, recipe: Recipe, run: str, warn: Callable[[str], None]) -> str:
    framed = photo.framed
    face_box = framed.from_photo(photo.face.box.reshape(2, 2)).ravel()
    if (data := read_user_mask(photo.location, recipe.identities)) is not None:
        mask = decode_user_mask(data, photo, recipe.identities)
        if not masks.covers_face(mask > 0, face_box):
            raise PhotoError("its mask file excludes the face", "make the person white and the background black")
        if not masks.covers_face(mask >= 128, face_box):
            warn(f"{photo.name} {_WEAK}")
        return masks.store_mask(run, photo_uri, mask)
    if (landmarks := getattr(photo.face, "landmarks", None)) is None:
        raise PhotoError("the face detector gives no landmarks", masks.OWN_MASK_ACTION)
    landmarks = framed.from_photo(landmarks)
    if not recipe.sft.segmenter:
        return masks.store_head_mask(run, photo_uri, landmarks, *framed.pixels.shape[:2])
    segmenter = load_segmenter(recipe.sft.segmenter)
    try:
        silhouette = segmenter.silhouette(framed.pixels, face_box)
    except Exception as error:  # If the model fails on one photo, continue with the other photos.
        raise PhotoError(f"the segmenter failed: {public_text(error_message(error))}", masks.OWN_MASK_ACTION) from error
    return masks.store_mask(run, photo_uri, masks.person_mask(silhouette, face_box, landmarks, recipe.sft.body_weight))
