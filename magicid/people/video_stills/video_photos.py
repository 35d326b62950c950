"""Choose frames of a video as a person's photos: upright, of one person, sharp and varied."""

from __future__ import annotations

import io
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import cast

import cv2
import numpy as np
from numpy.typing import NDArray
from PIL import Image
from scipy.cluster.hierarchy import cut_tree, fcluster, linkage
from scipy.spatial.distance import pdist
from scipy.stats import median_abs_deviation

from magicid.errors import PhotoError
from magicid.people.images.faces import FaceReader, group_by_person, has_second_person, upright_turns
from magicid.people.images.photo_rules import check_photo
from magicid.people.images.photos import Copies, decode_photo
from magicid.people.video_stills.video_display import without_black_bars
from magicid.people.video_stills.video_files import _SAMPLED_FRAMES
from magicid.recipe import Recipe
from magicid.rewards.identity import Face

SAMPLED_FRAMES = _SAMPLED_FRAMES
_MAX_STILLS = 12  # from an uploaded video, or from one in a manifest
_ORIENTATION_FRAMES = 6
_FACE_PX = 112  # Sharpness is measured at one size, so that near and distant faces can be compared.
_MIN_SHARPNESS = 0.75  # as a fraction of the person's median
_MAX_EXTRA_NOISE = 0.25  # above the person's lower quartile, because most of a video may be dim
_GRAIN_PX = 0.7  # The blur that removes the finest noise before sharpness is measured.
_MAX_SCORE_DROP = 0.03  # below the person's median. It must allow turned heads, so some covered faces pass.
# With SFace, the mean cosine was 0.80 to 0.90 between frames of steady clips, and 0.62 to 0.76 between photos from
# different days. For other recognisers, this limit is an estimate.
_ALIKE_SIMILARITY = 0.8
_LINK_SIMILARITY = 0.55  # This is below those photos from different days, so that a cut does not divide one person.
_LINK_MARGIN = 0.3  # below a video's median link, which lowers the limit for poor footage


@dataclass(frozen=True)
class VideoPhoto:
    """A frame that passes the photo rules, as a JPEG without metadata.

    Attributes:
        seconds: Its time in the video.
        sharpness: The face's fine detail without noise. It is relative to the contrast, so that dim is not blurred.
        noise: The fraction of the fine detail that is noise or an even texture, 0..1.
    """

    seconds: float
    jpeg: bytes
    face: Face
    sharpness: float
    noise: float = 0.0


@dataclass(frozen=True)
class _Selection:
    """The chosen frames, and the findings from which each caller words its advice.

    Attributes:
        groups: The usable frames of each person, with the chosen person first.
        distinct: The number of that person's clear frames that are no copies of each other.
        similarity: The mean cosine similarity between the chosen faces, or 0 for a single one.
    """

    photos: list[VideoPhoto]
    groups: list[list[int]]
    distinct: int
    similarity: float

    @property
    def has_two_people(self) -> bool:
        return has_second_person(self.groups)

    @property
    def is_alike(self) -> bool:
        return self.similarity >= _ALIKE_SIMILARITY


def choose_frames(
    frames: Mapping[float, NDArray[np.uint8]], count: int, recipe: Recipe, faces: FaceReader
) -> tuple[list[VideoPhoto], list[str]]:
    """Return up to `count` photos of the person who appears most often, in the video's order, and warnings about them.

    Args:
        frames: At least one RGB frame (H, W, 3), by its time in seconds. Black bars that all share are removed.

    Raises:
        IdentityError: No frame is usable.
        RewardError: A face model failed.
    """
    limits = recipe.identities
    selection = _select_frames(frames, count, recipe, faces)
    groups = selection.groups
    warnings = []
    if selection.has_two_people:
        warnings.append(
            f"two people appear often, in {len(groups[0])} and {len(groups[1])} of {len(frames)} sampled frames: "
            "check that the photos show the person who consented, or trim the video"
        )
    if selection.distinct < limits.min_photos:
        warnings.append(
            f"the frames are too alike or unusable: training needs {limits.min_photos} photos, and the video gives "
            f"{selection.distinct}; add photos, or film the head from several sides"
        )
    elif selection.is_alike:
        warnings.append(
            f"the photos are too alike (mean face similarity {selection.similarity:.2f}), so an adapter may also learn "
            "their light and background: add photos from other days and places"
        )
    return selection.photos, warnings


def _select_frames(
    frames: Mapping[float, NDArray[np.uint8]], count: int, recipe: Recipe, faces: FaceReader
) -> _Selection:
    """Choose the frames for `choose_frames`. If none is usable, raise a PhotoError with their most frequent code."""
    limits = recipe.identities
    usable = _usable_frames(without_black_bars(frames), recipe, faces)
    groups = _group_frames(np.stack([photo.face.embedding for photo in usable]), limits.outlier_similarity)
    copies = Copies()
    distinct = [
        photo
        for photo in _clearest([usable[index] for index in groups[0]])
        if not copies.earlier(decode_photo(photo.jpeg, "a frame", limits), "a frame", photo.face.box)
    ]
    chosen = _best_of_each_pose(distinct, count)
    similarities = 1 - pdist([photo.face.embedding for photo in chosen], "cosine")
    return _Selection(chosen, groups, len(distinct), float(similarities.mean()) if len(similarities) else 0.0)


def _group_frames(embeddings: NDArray[np.float32], threshold: float) -> list[list[int]]:
    """Do what `group_by_person` does, and also separate lookalikes, whom its threshold for photos lets pass.

    A chain of very similar frames links all views of a turning head, whereas a change of person leaves a gap.
    """
    largest, *others = group_by_person(embeddings, threshold)
    if len(largest) < 2:
        return [largest, *others]
    links = linkage(embeddings[largest].astype(np.float64), "single", metric="cosine")
    labels = fcluster(links, max(1 - _LINK_SIMILARITY, np.median(links[:, 2]) + _LINK_MARGIN), "distance")
    chains = [np.compress(labels == label, largest).tolist() for label in dict.fromkeys(labels)]
    return sorted([*chains, *others], key=len, reverse=True)


def _usable_frames(frames: Mapping[float, NDArray[np.uint8]], recipe: Recipe, faces: FaceReader) -> list[VideoPhoto]:
    # A phone records the wrong rotation if it lies flat when the recording starts.
    turns = upright_turns(list(frames.values())[:: max(1, len(frames) // _ORIENTATION_FRAMES)], faces)
    usable = []
    problems = []
    for seconds, pixels in frames.items():
        file = io.BytesIO()
        Image.fromarray(np.rot90(pixels, turns)).save(file, "JPEG", quality=95, subsampling=0)
        try:
            photo = check_photo(file.getvalue(), "a typical frame", recipe, faces, Copies())
        except PhotoError as error:
            problems.append((error.code, error.problem))
            continue
        face = cast(Face, photo.face)
        usable.append(VideoPhoto(seconds, file.getvalue(), face, *_sharpness_and_noise(photo.pixels, face)))
    if not usable:
        code = statistics.mode(code for code, _ in problems)
        raise PhotoError(
            f"none of {len(frames)} frames is usable with the recipe {recipe.name}: {dict(problems)[code]}",
            "film one person from nearby, and name the recipe that you will train with in --recipe",
            code,
        )
    return usable


def _sharpness_and_noise(pixels_HWC: NDArray[np.uint8], face: Face) -> tuple[float, float]:
    """Measure a face's `sharpness` and `noise`, as `VideoPhoto` defines them."""
    x1, y1, x2, y2 = face.box.clip(0).astype(int)
    crop = Image.fromarray(pixels_HWC[y1:y2, x1:x2]).convert("L").resize((_FACE_PX, _FACE_PX))
    grey = np.asarray(crop, np.float32)
    detail = cv2.Laplacian(cv2.GaussianBlur(grey, (0, 0), _GRAIN_PX), cv2.CV_32F)
    variance = max(float(detail.var()), 1e-6)
    # Edges cover little of a face, but noise covers all of it, so the median measures the noise alone.
    noise = min(1.0, float(median_abs_deviation(detail, axis=None, scale="normal")) ** 2 / variance)
    return (1 - noise) * variance / max(float(grey.var()), 1.0), noise


def _clearest(photos: list[VideoPhoto]) -> list[VideoPhoto]:
    """Drop the frames whose face is more blurred, noisy or hidden than usual. At least one frame remains."""
    max_noise = np.quantile([photo.noise for photo in photos], 0.25) + _MAX_EXTRA_NOISE
    clean = [photo for photo in photos if photo.noise <= max_noise]
    min_sharpness = _MIN_SHARPNESS * np.median([photo.sharpness for photo in clean])
    sharp = [photo for photo in clean if photo.sharpness >= min_sharpness]
    min_score = np.median([photo.face.score for photo in sharp]) - _MAX_SCORE_DROP
    return [photo for photo in sharp if photo.face.score >= min_score]


def _best_of_each_pose(photos: list[VideoPhoto], count: int) -> list[VideoPhoto]:
    """Divide the frames into `count` poses by their landmarks, and keep the face with the highest score in each.

    Choosing distant embeddings instead would favour covered faces, because those resemble the person least.
    """
    if len(photos) <= count:
        return photos
    poses = [(photo.face.landmarks - photo.face.box[:2]).ravel() / photo.face.shorter_side for photo in photos]
    labels = cut_tree(linkage(poses, "ward"), n_clusters=count).ravel()
    best = [max(np.flatnonzero(labels == label), key=lambda index: photos[index].face.score) for label in set(labels)]
    return [photos[index] for index in sorted(best)]
