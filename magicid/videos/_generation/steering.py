"""Chooses whose faces a video is steered toward.

Steering uses a face recogniser's gradient during denoising to make a face resemble the person's photos more closely.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from magicid.people.privacy.taken_down import load_identity
from magicid.videos._generation.request import RequestedVideo, SteeringStatus, VideoRequest

if TYPE_CHECKING:
    from magicid.clips.steering import Steerer, Steering

Embeddings = list[list[float]]


@dataclass(frozen=True)
class SteeringTargets:
    """The people toward whom a video is steered. Iterating yields their embeddings, from left to right.

    Attributes:
        embeddings: Maps the index of an adapter in the video to the face embeddings of that person's photos, with the
            shape (photos, embedding size).
        skipped: Why the video is not steered, if `embeddings` is empty.
    """

    embeddings: Mapping[int, Embeddings] = field(default_factory=dict)
    skipped: SteeringStatus = "not_requested"

    def __iter__(self) -> Iterator[Embeddings]:
        return iter(self.embeddings.values())

    def for_clip(self, steerer: Steerer, request: VideoRequest) -> Steering:
        """Create the steering of one candidate clip."""
        return steerer.clip(request.with_strangers(self), request.steering, request.seed)

    def outcome(self, steering: Steering | None) -> tuple[SteeringStatus, tuple[int, ...]]:
        """Return a clip's steering status, and the indices of the adapters whose people it was steered toward.

        `steering` is the object that steered the clip, or None if the clip was not steered.
        """
        if steering is None:
            return self.skipped, ()
        moved = tuple(adapter for person, adapter in enumerate(self.embeddings) if person in steering.moved_toward)
        return "applied" if moved else "no_face", moved


def steering_targets(run: str, video: RequestedVideo) -> SteeringTargets:
    """Choose the people toward whom a video is steered.

    If the request has `people`, the video is steered toward those people. Otherwise it is steered only if exactly one
    of its adapters, in any position, belongs to a person with photos. A blend of several people is not steered, because
    it is not meant to look like any one of them.

    Raises:
        StorageError: The run cannot be read.
    """
    side_by_side = video.request.people
    embeddings = {}
    for position, adapter in enumerate(video.adapters[: side_by_side or None]):
        person = load_identity(run, str(adapter.identity_id)) if adapter.scale else None
        if person is not None and person.references:
            embeddings[position] = person.references
    if len(embeddings) < (side_by_side or 1):
        return SteeringTargets(skipped="no_photos")
    if len(embeddings) > (side_by_side or 1):
        return SteeringTargets(skipped="blend")
    return SteeringTargets(embeddings)
