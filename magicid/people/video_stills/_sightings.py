"""Check a video's frames by the rules for photos, turn them upright, and group them by the person whom they show."""

from __future__ import annotations

import io
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import cast

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from scipy.cluster.hierarchy import fcluster, linkage

from magicid.errors import PhotoError
from magicid.people.images.faces import FaceReader, group_by_person, has_second_person, upright_turns
from magicid.people.images.photo_rules import check_photo
from magicid.people.images.photos import Copies
from magicid.people.video_stills._still_choice import Frame
from magicid.recipe import Recipe
from magicid.rewards.identity import Face

_ORIENTATION_FRAMES = 6
_TURNED_PHONE_FRAMES = 2  # Each costs four detections.
_LINK_SIMILARITY = 0.55  # This is below the 0.62 of photos from different days, so that a cut divides no person.
_LINK_MARGIN = 0.3  # below a video's median link, which lowers the limit for poor footage
_PROFILE_TURN = 0.5  # in the units of `head_pose`
_CROWDED = "several_faces"


@dataclass(frozen=True)
class Sightings:
    """The people in a video.

    Attributes:
        people: The usable frames of each person in the video's order, with the most frequent person first.
        crowded: The number of frames that show several people together.
    """

    people: list[list[Frame]]
    crowded: int

    @property
    def person(self) -> list[Frame]:
        """The frames of the most frequent person."""
        return self.people[0]

    @property
    def has_two_people(self) -> bool:
        """Whether a second person often appears alone."""
        return has_second_person([range(len(frames)) for frames in self.people])

    @property
    def is_crowded(self) -> bool:
        """Whether frames with several people outnumber the usable frames with one person."""
        return self.crowded > sum(map(len, self.people))


def find_people(frames: Mapping[float, NDArray[np.uint8]], recipe: Recipe, faces: FaceReader) -> Sightings:
    """Find the people in RGB frames (H, W, 3), which are given by their time in seconds.

    Raises:
        PhotoError: No frame is usable. The error has the frames' most frequent code.
    """
    # A phone records the wrong rotation if it lies flat when the recording starts.
    turns = upright_turns(list(frames.values())[:: max(1, len(frames) // _ORIENTATION_FRAMES)], faces)
    results = {seconds: _check(seconds, np.rot90(pixels, turns), recipe, faces) for seconds, pixels in frames.items()}
    people = _group(results, recipe)
    if not people:
        problems = [result for result in results.values() if isinstance(result, PhotoError)]
        code = statistics.mode(problem.code for problem in problems)
        typical = next(problem for problem in problems if problem.code == code)
        raise PhotoError(
            f"none of {len(frames)} frames is usable with the recipe {recipe.name}: {typical.problem}",
            "film one person from nearby, and name the recipe that you will train with in --recipe",
            code,
        )

    # If the phone is turned while it records, a sideways face looks like a stranger's, or is not found at all.
    explained = {frame.seconds for frame in people[0]} | {each for each in results if _is_crowded(results[each])}
    others = {seconds: np.rot90(pixels, turns) for seconds, pixels in frames.items() if seconds not in explained}
    if has_second_person([range(len(people[0])), range(len(others))]):
        turned = _upright_again(others, people[0], recipe, faces)
        if not turned and len(people) > 1:  # The sideways frames may also be the largest group.
            largest = {frame.seconds: np.rot90(frames[frame.seconds], turns) for frame in people[0]}
            turned = _upright_again(largest, people[1], recipe, faces)
        results |= turned
        people = _group(results, recipe)
    return Sightings(people, sum(map(_is_crowded, results.values())))


def _check(seconds: float, pixels_HWC: NDArray[np.uint8], recipe: Recipe, faces: FaceReader) -> Frame | PhotoError:
    file = io.BytesIO()
    Image.fromarray(pixels_HWC).save(file, "JPEG", quality=95, subsampling=0)
    try:
        photo = check_photo(file.getvalue(), "a typical frame", recipe, faces, Copies())
    except PhotoError as error:
        return error.with_traceback(None)  # The traceback would keep the decoded pixels in memory.
    return Frame.measure(seconds, file.getvalue(), photo.pixels, cast(Face, photo.face))


def _is_crowded(result: Frame | PhotoError) -> bool:
    return isinstance(result, PhotoError) and result.code == _CROWDED


def _upright_again(
    others: Mapping[float, NDArray[np.uint8]], person: list[Frame], recipe: Recipe, faces: FaceReader
) -> dict[float, Frame]:
    """Return those of the other frames that show the person after a rotation, which a few of them determine."""
    probes = np.array_split(list(others), min(len(others), _TURNED_PHONE_FRAMES))
    turns = upright_turns([others[times[len(times) // 2]] for times in probes], faces)
    if not turns:
        return {}
    references = np.stack([frame.face.embedding for frame in person])
    turned = (_check(seconds, np.rot90(pixels, turns), recipe, faces) for seconds, pixels in others.items())
    return {
        frame.seconds: frame
        for frame in turned
        if isinstance(frame, Frame)
        and (references @ frame.face.embedding).mean() >= recipe.identities.outlier_similarity
    }


def _group(results: Mapping[float, Frame | PhotoError], recipe: Recipe) -> list[list[Frame]]:
    """Return each person's usable frames, with the most frequent person first."""
    usable = [result for result in results.values() if isinstance(result, Frame)]
    if not usable:
        return []
    embeddings = np.stack([frame.face.embedding for frame in usable])
    groups = _group_embeddings(embeddings, recipe.identities.outlier_similarity)
    person, *others = ([usable[index] for index in group] for group in groups)
    # A recogniser may not know a profile, and a person who turns as advised must not count as two people.
    return [person, *(group for group in others if any(abs(frame.pose[0]) < _PROFILE_TURN for frame in group))]


def _group_embeddings(embeddings: NDArray[np.float32], threshold: float) -> list[list[int]]:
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
