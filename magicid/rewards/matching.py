"""Finds a person's face among the faces of a clip, and measures their likeness (`rewards.definition = "person"`).

The faces of consecutive frames are linked into tracks, and the track that best matches the person's photos is the
person. The decision is made per track and not per frame, so a bystander never takes the person's place while the person
looks away. The thresholds are estimates. They only choose among the faces of one clip and verify no one. Stored scores
depend on them, so they are the same for all recognisers, unlike those in `magicid.recipe.recognisers`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from magicid.rewards.identity import Face, identity_reward

MAX_FACES = 5  # The most faces per frame that are stored or compared, largest first.
BRIEF_SECONDS = 1.0  # A person may look away for this long in total without losing reward,
BRIEF_FRACTION = 1 / 3  # but for at most this fraction of a short clip.

_SAME_TRACK = 0.5  # The cosine with one of a track's faces at which a face continues that track.
_NEARBY_BONUS = 0.2  # It is added to that cosine if the face is where the track was last seen.
_RECOGNISED = 0.3  # The cosine with the photos at which a track shows the person, whatever other tracks score.
_TIE = 0.1  # Tracks whose cosines with the photos differ by less than this match equally well.
_FLEETING = 0.25  # An unrecognised track with less than this fraction of the longest track's frames is not the person,
_FEW_FRAMES = 3  # unless it has this many frames and clearly matches better than the long tracks beside it.

Track = dict[int, int]  # Maps the number of a frame to the index of the track's face in that frame.


@dataclass(frozen=True)
class FrameFaces:
    """The N faces of one frame, largest first: unit embeddings (N, D), and landmarks (N, 5, 2) in pixels or NaN."""

    embeddings: NDArray[np.floating[Any]]
    landmarks: NDArray[np.floating[Any]]

    @classmethod
    def of(cls, faces: Sequence[Face]) -> FrameFaces:
        """Collect the faces that `IdentityReward.detect` found in a frame."""
        return cls(np.array([face.embedding for face in faces]), np.array([face.landmarks for face in faces]))

    def __len__(self) -> int:
        return len(self.embeddings)


@dataclass(frozen=True)
class Match:
    """Where a person appears in a clip, and how closely they resemble their photos.

    Attributes:
        faces: The person's face in each frame that shows it.
        scored_faces: These faces, and in the other frames any face that has taken the person's place.
        is_certain: False if no face resembles the person and several match equally badly. `faces` is then the most
            prominent of them.
        likeness: The mean cosine (-1..1) of `scored_faces` with the photos. Every other frame counts as 0, unless the
            person is only briefly absent.
        presence: The fraction of the clip (0..1) in which the person is visible or only briefly absent.
    """

    faces: Track
    scored_faces: Track
    is_certain: bool
    likeness: float
    presence: float


def match_person(frames: Sequence[FrameFaces], references: NDArray[Any], duration_s: float | None) -> Match | None:
    """Find a person in a clip, or return None if no frame has a face. A clip's only face is always the person's.

    Args:
        frames: The faces of all frames, or of evenly spaced ones.
        references: The unit embeddings (photos, D) of the person's photos.
        duration_s: The clip's duration in seconds, or None if it is unknown.

    Raises:
        RewardError: The references are empty or not finite, or come from another recogniser.
    """
    tracks = _link(frames)
    if not tracks:
        return None
    person, others, is_certain = _choose(frames, tracks, references)
    # A face that is never seen beside the person may be the person's own, drifted, so it is not excused as a bystander.
    substitutes = {frame: face for track in others if track.keys().isdisjoint(person) for frame, face in track.items()}
    counted = substitutes | person
    excused = excused_frames(list(counted), len(frames), duration_s, last_seen=max(person))
    similarity = _similarity(frames, counted, references)
    likeness = scale_by_coverage(similarity, len(counted) / (len(frames) - excused))
    return Match(person, counted, is_certain, likeness, (len(person) + excused) / len(frames))


def without_bystanders(frames: Sequence[FrameFaces], people: Sequence[NDArray[Any]]) -> list[list[int]]:
    """Return, for each frame, the indices of the faces that belong to one of several people.

    `people` holds the unit embeddings (photos, D) of each person's photos. All faces are kept if no frame has more
    faces than there are people.
    """
    if max(map(len, frames)) <= len(people):
        return [list(range(len(faces))) for faces in frames]
    tracks = _link(frames)
    best = [max(_similarity(frames, track, photos) for track in tracks) for photos in people]
    chosen = []
    for position in np.argsort(best)[::-1].tolist():  # The person who is recognised best chooses first.
        if tracks:
            person, tracks, _ = _choose(frames, tracks, people[position])
            chosen.append(person)
    return [sorted(person[frame] for person in chosen if frame in person) for frame in range(len(frames))]


def excused_frames(seen: Sequence[int], count: int, duration_s: float | None, last_seen: int) -> float:
    """Return how many of a clip's `count` frames are a brief absence, given the numbers of the frames with a face.

    The frames after `last_seen` are never excused, because the person has left.
    """
    missing = last_seen + 1 - sum(frame <= last_seen for frame in seen)
    fraction = min(BRIEF_FRACTION, BRIEF_SECONDS / duration_s) if duration_s else BRIEF_FRACTION
    return min(missing, fraction * count)


def scale_by_coverage(similarity: float, visible: float) -> float:
    """Multiply a cosine similarity by the share of frames that show the face. A negative similarity is unchanged."""
    return min(similarity, similarity * visible)


def is_nearby(first_52: NDArray[Any], second_52: NDArray[Any]) -> bool:
    """Return whether two faces' landmarks (5, 2) are less than the first one's extent apart. NaN gives False."""
    return bool(np.linalg.norm(first_52.mean(0) - second_52.mean(0)) < np.ptp(first_52, axis=0).max())


def embeddings_of(frames: Sequence[FrameFaces], track: Track) -> NDArray[np.floating[Any]]:
    """Return the embeddings (faces, D) of a track's faces."""
    return np.stack([frames[frame].embeddings[face] for frame, face in track.items()])


def landmarks_of(frames: Sequence[FrameFaces], track: Track) -> NDArray[np.float32]:
    """Return a track's landmarks (F, 5, 2) in pixels, with NaN for the frames that do not show it."""
    landmarks = np.full((len(frames), 5, 2), np.nan, np.float32)
    for frame, face in track.items():
        landmarks[frame] = frames[frame].landmarks[face]
    return landmarks


def _link(frames: Sequence[FrameFaces]) -> list[Track]:
    """Link a clip's faces into tracks. In each frame, the most similar face and track are linked first."""
    tracks: list[Track] = []
    for number, faces in enumerate(frames):
        unlinked = set(range(len(faces)))
        links = [(_affinity(frames, track, faces, face), face, track) for track in tracks for face in unlinked]
        for affinity, face, track in sorted(links, key=lambda link: -link[0]):
            if affinity >= _SAME_TRACK and face in unlinked and number not in track:
                track[number] = face
                unlinked.remove(face)
        tracks += [{number: face} for face in sorted(unlinked)]
    return tracks


def _affinity(frames: Sequence[FrameFaces], track: Track, faces: FrameFaces, face: int) -> float:
    last = max(track)
    nearby = is_nearby(frames[last].landmarks[track[last]], faces.landmarks[face])
    return float((embeddings_of(frames, track) @ faces.embeddings[face]).max()) + _NEARBY_BONUS * nearby


def _choose(
    frames: Sequence[FrameFaces], tracks: Sequence[Track], references: NDArray[Any]
) -> tuple[Track, list[Track], bool]:
    """Return the person's faces, the tracks of everyone else, and whether the choice is certain."""
    scores = [_similarity(frames, track, references) for track in tracks]
    plausible = _plausible(tracks, scores)
    best = max(scores[i] for i in plausible)
    if best >= _RECOGNISED:
        plausible = [i for i in plausible if scores[i] >= _RECOGNISED]
    tied = [i for i in plausible if scores[i] > best - _TIE]
    main = max(tied, key=lambda i: _prominence(frames, tracks[i]))
    person = dict(tracks[main])
    # A weak adapter's face is unstable and breaks into several tracks, none of which is recognised.
    least = _RECOGNISED if best >= _RECOGNISED else best - _TIE
    others = []
    for i in sorted(set(range(len(tracks))) - {main}, key=lambda i: -scores[i]):
        if scores[i] >= least and tracks[i].keys().isdisjoint(person):
            person |= tracks[i]
        else:
            others.append(i)
    return person, [tracks[i] for i in others], best >= _RECOGNISED or set(others).isdisjoint(tied)


def _plausible(tracks: Sequence[Track], scores: Sequence[float]) -> list[int]:
    """Return the indices of the tracks that may be the person, given their cosines with the photos."""
    shortest = _FLEETING * max(map(len, tracks))
    long = [i for i, track in enumerate(tracks) if len(track) >= shortest]
    clearly_better = max(scores[i] for i in long) + _TIE

    def stands_out(i: int) -> bool:
        # A face that is never seen beside a long track may be that track's own face at a better moment.
        is_someone_else = any(tracks[i].keys() & tracks[other].keys() for other in long)
        return is_someone_else and len(tracks[i]) >= _FEW_FRAMES and scores[i] > clearly_better

    return [i for i in range(len(tracks)) if i in long or scores[i] >= _RECOGNISED or stands_out(i)]


def _similarity(frames: Sequence[FrameFaces], track: Track, references: NDArray[Any]) -> float:
    return identity_reward(embeddings_of(frames, track), references) or 0.0


def _prominence(frames: Sequence[FrameFaces], track: Track) -> float:
    """Return the sum of a track's face sizes, in pixels. A face without landmarks counts as one pixel."""
    sizes = np.ptp(landmarks_of(frames, track)[list(track)], axis=1).max(1)
    return float(np.nan_to_num(sizes, nan=1.0).sum())
