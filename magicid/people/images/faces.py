"""Check the number, size and rotation of the faces in a person's photos, and that they all show the same person."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain, product
from typing import Protocol

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import recipe
from magicid.errors import PhotoError

_ROTATE_ACTION = "rotate the photo and save it again"

# The keys are counterclockwise quarter turns, as in np.rot90.
_ROTATION_NAMES = {1: "a quarter turn to the left", 2: "half a turn", 3: "a quarter turn to the right"}
_MAX_TILT_DEGREES = 60  # People tilt their heads by up to 45 degrees.
_BACKGROUND_FRACTION = 0.5  # A face below this fraction of the main face's size is in the background.
# A detection below this fraction of the best score is uncertain. Beside a face of 0.94, YuNet gave a wall up to 0.62,
# and the whole faces of a group at least 0.78.
_CONFIDENT_FRACTION = 0.75
_SECOND_PERSON_FRACTION = 0.2  # of the most frequent person's photos
_MIN_TURNED_GAIN = 1.02  # YuNet scored six upright faces 1.03 to 1.09 times as high as their best rotation.
_MAX_TURNED_SIDE = 2048  # Rotations are tried on a copy of at most this many pixels a side, because copying is slow.


class Face(Protocol):
    """One detected face, with its bounding box, embedding and detector score.

    A face may also have `landmarks` of shape (5, 2), with the eyes first and the mouth corners last. They are used to
    detect rotated photos.
    """

    @property
    def box(self) -> NDArray[np.float32]:
        """The bounding box (x1, y1, x2, y2) in pixels."""

    @property
    def embedding(self) -> NDArray[np.float32]:
        """The unit-length face embedding, of shape (D,)."""

    @property
    def score(self) -> float:
        """The detector's confidence, from 0 to 1."""


class FaceReader(Protocol):
    """A face detector and embedder, such as `magicid.rewards.identity.IdentityReward`."""

    def detect(self, image_HWC: NDArray[np.uint8]) -> Sequence[Face]:
        """Return all faces in an RGB photo, the largest first."""


def find_main_face(pixels_HWC: NDArray[np.uint8], name: str, limits: recipe.Identities, faces: FaceReader) -> Face:
    """Return a photo's main face, which must be at least `limits.min_face_px` pixels wide and high.

    Faces of less than half its size are in the background and are ignored, whatever the photo's resolution. So are
    detections that are far less certain than the best one, such as a pattern on a wall.

    Args:
        name: The photo's name in error messages.

    Raises:
        PhotoError: The photo has no face, several large faces or only small faces, or it is rotated.
    """
    detected = _detect(pixels_HWC, limits, faces)
    if not detected:
        if problem := detect_rotation(pixels_HWC, limits, faces):
            raise PhotoError(f"{name} {problem}", _ROTATE_ACTION, "rotated")
        raise PhotoError(f"{name} shows no face", "use a photo in which the face is clearly visible", "no_face")
    large = _foreground_faces(detected)
    size = max(shorter_side(face) for face in large)
    if size < limits.min_face_px:
        raise PhotoError(
            f"{name} shows a face of {size:.0f} px, {limits.min_face_px} are needed",
            "give a larger photo of the face",
            "face_too_small",
        )
    if len(large) > 1:
        raise PhotoError(f"{name} shows {len(large)} faces", "give a photo of one person, or crop it", "several_faces")
    if quarter_turns := _quarter_turns_from_landmarks(large[0]):
        raise PhotoError(f"{name} {_rotation_problem(quarter_turns)}", _ROTATE_ACTION, "rotated")
    return large[0]


def group_by_person(embeddings: NDArray[np.float32], threshold: float) -> list[list[int]]:
    """Cluster face embeddings (N, D), and return each person's indices. The largest and then earliest group is first.

    Args:
        threshold: The mean cosine similarity at which two clusters are merged.
    """
    from scipy.cluster.hierarchy import fcluster, linkage

    if len(embeddings) < 2:
        return [[0]] if len(embeddings) else []
    labels = fcluster(linkage(embeddings.astype(np.float64), "average", metric="cosine"), 1 - threshold, "distance")
    return sorted((np.flatnonzero(labels == label).tolist() for label in dict.fromkeys(labels)), key=len, reverse=True)


def has_second_person(groups: Sequence[Sequence[int]]) -> bool:
    """Return whether the second of the groups of `group_by_person` is large enough to be the intended person."""
    return len(groups) > 1 and len(groups[1]) >= max(2, _SECOND_PERSON_FRACTION * len(groups[0]))


def find_outliers(embeddings: NDArray[np.float32], threshold: float) -> dict[int, float]:
    """Find the outliers among N face embeddings of shape (N, D), meaning the faces that belong to other people.

    The embeddings are clustered, and the largest cluster is taken to be the person. In a tie, the first cluster wins.

    Args:
        threshold: The mean cosine similarity at which two clusters are merged.

    Returns:
        A mapping from each outlier's index to its mean cosine similarity with the person's embeddings.
    """
    if len(embeddings) < 2:
        return {}
    faces = embeddings.astype(np.float64)
    person, *others = group_by_person(embeddings, threshold)
    return {index: float((faces[person] @ faces[index]).mean()) for index in sorted(chain.from_iterable(others))}


def detect_rotation(
    pixels_HWC: NDArray[np.uint8],
    limits: recipe.Identities,
    faces: FaceReader,
    person: NDArray[np.float32] | None = None,
) -> str:
    """Return a message that says how to rotate a sideways or upside-down photo, or "" if no rotation makes it usable.

    Args:
        person: The embeddings (N, D) of N known photos of the person, which the rotated face must match. None accepts
            any face.
    """
    factor = math.ceil(max(pixels_HWC.shape[:2]) / _MAX_TURNED_SIDE)
    small_HWC = np.asarray(Image.fromarray(pixels_HWC).reduce(factor))
    best_turns = 0
    best_score = 0.0
    for quarter_turns in _ROTATION_NAMES:
        for face in _detect(np.ascontiguousarray(np.rot90(small_HWC, quarter_turns)), limits, faces):
            matches = person is None or float((person @ face.embedding).mean()) >= limits.outlier_similarity
            if matches and face.score > best_score and factor * shorter_side(face) >= limits.min_face_px:
                best_turns = quarter_turns
                best_score = face.score
    return _rotation_problem(best_turns) if best_turns else ""


def upright_turns(images: Sequence[NDArray[np.uint8]], faces: FaceReader) -> int:
    """Return the counterclockwise quarter turns that make the faces upright in RGB images (H, W, 3) from one camera.

    A detector can find an upside-down face and give it upright landmarks, but its score is then lower.
    """
    scores = np.zeros(4)
    for image, turns in product(images, range(4)):
        detected = faces.detect(np.ascontiguousarray(np.rot90(image, turns)))
        scores[turns] += max((face.score for face in detected if not _quarter_turns_from_landmarks(face)), default=0)
    return int(scores.argmax()) if scores.max() > _MIN_TURNED_GAIN * scores[0] else 0


def shorter_side(face: Face) -> float:
    """Return the shorter side of the face's bounding box, in pixels."""
    x1, y1, x2, y2 = face.box
    return float(min(x2 - x1, y2 - y1))


def _detect(pixels_HWC: NDArray[np.uint8], limits: recipe.Identities, faces: FaceReader) -> list[Face]:
    return [face for face in faces.detect(pixels_HWC) if face.score >= limits.detection_threshold]


def _foreground_faces(detected: Sequence[Face]) -> list[Face]:
    """Return the large and confident faces. Size comes first, so a distant bystander never replaces a covered face."""
    size = max(shorter_side(face) for face in detected)
    large = [face for face in detected if shorter_side(face) >= _BACKGROUND_FRACTION * size]
    best_score = max(face.score for face in large)
    return [face for face in large if face.score >= _CONFIDENT_FRACTION * best_score]


def _quarter_turns_from_landmarks(face: Face) -> int:
    """Return how many counterclockwise quarter turns make a face upright, or 0 if it has no landmarks."""
    landmarks = getattr(face, "landmarks", None)
    if landmarks is None:
        return 0
    right, down = landmarks[3:].mean(axis=0) - landmarks[:2].mean(axis=0)
    angle = float(np.degrees(np.arctan2(-right, down)))
    return round(angle / 90) % 4 if abs(angle) > _MAX_TILT_DEGREES else 0


def _rotation_problem(turn: int) -> str:
    return f"is rotated: its face is upright after {_ROTATION_NAMES[turn]}"
