"""Choose frames of a video as a person's photos: upright, of one person, sharp and varied."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.spatial.distance import pdist

from magicid.people.images.faces import FaceReader
from magicid.people.images.photos import Copies, decode_photo
from magicid.people.video_stills._face_measures import MIN_TURN
from magicid.people.video_stills._sightings import Sightings, find_people
from magicid.people.video_stills._still_choice import Frame, good_frames, rank_across_poses
from magicid.people.video_stills._video_files import SAMPLED_FRAMES as SAMPLED_FRAMES
from magicid.people.video_stills.video_display import without_black_bars
from magicid.recipe import Recipe
from magicid.rewards.identity import Face

MAX_STILLS = 12  # from an uploaded video, or from one in a manifest
# With SFace, the mean cosine was 0.80 to 0.90 between frames of steady clips, and 0.62 to 0.76 between photos from
# different days. For other recognisers, this limit is an estimate.
_ALIKE_SIMILARITY = 0.8
_TURN_QUANTILE = 0.03  # One frame with misplaced landmarks is no turn.
_MIN_AREA = 0.5  # of the recipe's clips. This limit is an estimate.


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
        ranked: The chosen frames. Any number of first ones covers the head's poses as well as it can.
        distinct: The number of the person's good frames that are no copies of each other.
        is_small: Whether training would enlarge the frames to more than twice their pixels.
    """

    ranked: list[Frame]
    sightings: Sightings
    distinct: int
    is_small: bool

    @property
    def similarity(self) -> float:
        """The mean cosine similarity between the chosen faces, or 0 for a single one."""
        similarities = 1 - pdist([frame.face.embedding for frame in self.ranked], "cosine")
        return float(similarities.mean()) if len(similarities) else 0.0

    @property
    def is_alike(self) -> bool:
        return self.similarity >= _ALIKE_SIMILARITY

    @property
    def turns_both_ways(self) -> bool:
        turns = [frame.pose[0] for frame in self.sightings.person]
        left, right = np.quantile(turns, [_TURN_QUANTILE, 1 - _TURN_QUANTILE])
        return bool(min(-left, right) >= MIN_TURN)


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
    selection = select_frames(frames, count, recipe, faces)
    photos = [
        VideoPhoto(frame.seconds, frame.jpeg, frame.face, frame.sharpness, frame.noise)
        for frame in sorted(selection.ranked, key=lambda frame: frame.seconds)
    ]
    return photos, [*_people_warnings(selection.sightings, len(frames)), *_filming_warnings(selection, recipe)]


def _people_warnings(sightings: Sightings, samples: int) -> list[str]:
    action = "check that the photos show the person who consented, or trim the video"
    warnings = []
    if sightings.is_crowded:
        warnings.append(f"several people appear together in {sightings.crowded} of {samples} sampled frames: {action}")
    if sightings.has_two_people:
        first, second = map(len, sightings.people[:2])
        warnings.append(f"two people appear often, in {first} and {second} of {samples} sampled frames: {action}")
    return warnings


def _filming_warnings(selection: _Selection, recipe: Recipe) -> list[str]:
    min_photos = recipe.identities.min_photos
    warnings = []
    if selection.is_small:
        warnings.append(
            f"the video's resolution is low for clips of {recipe.sampling.width}x{recipe.sampling.height}, so an "
            "adapter may learn a blurred face: use the original file, or record at a higher resolution"
        )
    if selection.distinct < min_photos:
        warnings.append(
            f"the frames are too alike or unusable: training needs {min_photos} photos, and the video gives "
            f"{selection.distinct}; add photos, or film the head from several sides"
        )
        return warnings
    if not selection.turns_both_ways:
        warnings.append("the head does not turn to both sides: add photos of it from the side, or film it as it turns")
    if selection.is_alike:
        warnings.append(
            f"the photos are too alike (mean face similarity {selection.similarity:.2f}), so an adapter may also learn "
            "their light and background: add photos from other days and places"
        )
    return warnings


def select_frames(
    frames: Mapping[float, NDArray[np.uint8]], count: int, recipe: Recipe, faces: FaceReader
) -> _Selection:
    """Choose the frames for `choose_frames`. If none is usable, raise a PhotoError with their most frequent code."""
    sightings = find_people(without_black_bars(frames), recipe, faces)
    copies = Copies()
    distinct = {
        frame: quality
        for frame, quality in good_frames(sightings.person).items()
        if not copies.earlier(decode_photo(frame.jpeg, "a frame", recipe.identities), "a frame", frame.face.box)
    }
    ranked = rank_across_poses(distinct, count)
    is_small = max(frame.area_px for frame in ranked) < _MIN_AREA * recipe.sampling.width * recipe.sampling.height
    return _Selection(ranked, sightings, len(distinct), is_small)
