"""Choose whose faces a video is steered toward, and score how closely the finished clip resembles those people."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from magicid.errors import MagicIDError, RewardError, StorageError
from magicid.people.first_frames import first_frame
from magicid.people.photos import MAX_CHECKED_PIXELS, decode_photo
from magicid.people.taken_down import load_identity
from magicid.recipe import Identities, Recipe
from magicid.rewards.duplicates import duplicate_faces
from magicid.rewards.frames import evenly_spaced
from magicid.rewards.identity import Face, FloatArray, IdentityReward
from magicid.rewards.matching import MAX_FACES
from magicid.rewards.several import likenesses
from magicid.rewards.verification import RATED_FRAMES, evaluation_recogniser, rate_faces
from magicid.schema import PERSON_DEFINITION
from serve.replica.photo_cache import PhotoCache
from serve.replica.run_recipe import stored_recipe
from serve.schema import Job, Likeness, SteeringStatus, Target

if TYPE_CHECKING:
    from magicid.clips.steering import Steering

_log = logging.getLogger("magicid.serve")

Embeddings = list[list[float]]


@dataclass(frozen=True)
class SteeringTargets:
    """The people toward whom a video is steered. Iterating yields their embeddings, from left to right.

    Attributes:
        embeddings: Maps the index of an adapter in the job to the face embeddings of that person's photos, with the
            shape (photos, embedding size).
        skipped: Why the video is not steered, if `embeddings` is empty.
    """

    embeddings: Mapping[int, Embeddings] = field(default_factory=dict)
    skipped: SteeringStatus = "not_requested"

    def __iter__(self) -> Iterator[Embeddings]:
        return iter(self.embeddings.values())

    def outcome(self, steering: Steering | None) -> tuple[SteeringStatus, tuple[int, ...]]:
        """Return a clip's steering status, and the indices of the adapters whose people it was steered toward.

        `steering` is the object that steered the clip, or None if the clip was not steered.
        """
        if steering is None:
            return self.skipped, ()
        moved = tuple(adapter for person, adapter in enumerate(self.embeddings) if person in steering.moved_toward)
        return "applied" if moved else "no_face", moved


def steered_toward(run: str, job: Job, recogniser: str) -> SteeringTargets:
    """Choose the people toward whom a video is steered.

    If the request has `people`, the video is steered toward those people. Otherwise it is steered only if exactly one
    of its adapters, in any position, belongs to a person with photos. A blend of several people is not steered, because
    it is not meant to look like any one of them.

    Args:
        recogniser: The location of the model that steers. The run's embeddings must come from the same model.

    Raises:
        StorageError: The run cannot be read.
    """
    side_by_side = job.request.people
    embeddings = {}
    for position, adapter in enumerate(job.adapters[: side_by_side or None]):
        person = load_identity(run, str(adapter.target.identity_id)) if adapter.scale else None
        if person is not None and person.references:
            embeddings[position] = person.references
    if len(embeddings) < (side_by_side or 1):
        return SteeringTargets(skipped="no_photos")
    if len(embeddings) > (side_by_side or 1):
        return SteeringTargets(skipped="blend")
    return SteeringTargets(embeddings) if _embeds_with(run, recogniser) else SteeringTargets(skipped="other_recogniser")


def _embeds_with(run: str, recogniser: str) -> bool:
    """Return whether the run's face embeddings were computed by this recogniser. Only the folder names are compared."""
    if (stored := stored_recipe(run)) is None:
        return False
    return stored.rewards.identity.rstrip("/").rpartition("/")[2] == recogniser.rstrip("/").rpartition("/")[2]


class Judge:
    """Scores how closely clips resemble their people's photos, using a face recogniser that training did not use.

    Args:
        same_person: The lowest cosine at which two faces count as the same person; None if it is unknown.
        run: The location of the run whose adapters are served.
        definition: "person" rates the face that matches the person and counts their absence, and "frame" rates each
            frame's largest face.
        fps: The frame rate of the clips, by which a brief absence is measured.
        photo_limits: The limits on the photos that are animated.
    """

    def __init__(
        self,
        faces: IdentityReward,
        same_person: float | None,
        run: str,
        definition: str = PERSON_DEFINITION,
        fps: float | None = None,
        photo_limits: Identities | None = None,
    ) -> None:
        self.faces = faces
        self.same_person = same_person
        self._cache = PhotoCache(run, faces)
        self.definition = definition
        self.fps = fps
        self.photo_limits = photo_limits or Identities()

    @classmethod
    def from_recipe(cls, recipe: Recipe, run: str, cores: int = 1) -> Judge | None:
        """Create a `Judge` that runs the recipe's `evaluation.identity` face recogniser on `cores` CPU cores.

        If the recogniser is missing or unusable, log the reason and return None.

        Raises:
            StorageError: The recogniser's storage did not respond. A later call may succeed.
        """
        try:
            faces = evaluation_recogniser(recipe, cores)
        except StorageError:
            raise
        except MagicIDError as error:
            _log.warning("videos are generated without a likeness rating: %s", error)
            return None
        return cls(
            faces, recipe.evaluation.same_person, run, recipe.rewards.definition, recipe.sampling.fps, recipe.identities
        )

    def first_frame(self, job: Job, photo: bytes) -> NDArray[np.uint8]:
        """Crop a photo's file to a frame (height, width, 3) of the job's size that shows only the job's person.

        Raises:
            PhotoError: The frame shows another face, or not the person's.
            RewardError: The person's face cannot be verified.
        """
        references = self._photos(job.target)
        if references is None or self.same_person is None:
            raise RewardError("the person's photos or the threshold are missing", "check the run and the recipe")
        pixels = decode_photo(photo, "the photo", self.photo_limits, MAX_CHECKED_PIXELS)
        return first_frame(pixels, job.request.height, job.request.width, self.faces, references, self.same_person)

    def rate(self, job: Job, frames: NDArray[np.uint8]) -> tuple[Likeness | None, ...]:
        """Return the clip's face similarity to each adapter's person, with None for an adapter that has no photos.

        `frames` has the shape (frames, height, width, 3). In a video with several people side by side, the faces are
        matched one-to-one to the people, using the assignment that scores best. A given first frame does not count.

        Raises:
            MagicIDError: A photo cannot be read, or the recogniser fails.
        """
        photos = [self._photos(adapter.target) for adapter in job.adapters]
        frames = frames[1:] if job.request.source else frames
        sampled = frames[evenly_spaced(len(frames), RATED_FRAMES)]
        people = job.request.people
        duration_s = len(frames) / self.fps if self.fps else None
        known = [person for person in photos[: people or None] if person is not None]
        if len(known) < (people or 1):  # Faces can be assigned to people side by side only if all have photos.
            return (None,) * len(photos)
        found = self.faces.detect_all(sampled, None if people else MAX_FACES)
        if not people:
            return tuple(None if person is None else self._rate_alone(found, person, duration_s) for person in photos)
        # The definition "frame" could take a stranger's face for the person's.
        scores = likenesses(found, known, PERSON_DEFINITION if job.request.strangers else self.definition, duration_s)
        cosines = [0.0] * people if scores is None else scores.right.tolist()
        return (*self._verify(found, known, cosines), *(None for _ in photos[people:]))

    def prepare(self, job: Job) -> None:
        """Embed the photos of a job's people before its clip exists. Raises the same errors as `rate`."""
        for adapter in job.adapters:
            self._photos(adapter.target)

    def evict_stale(self) -> None:
        """Drop the cached embeddings of photos that may no longer be used."""
        self._cache.evict_stale()

    def _photos(self, target: Target) -> FloatArray | None:
        return self._cache.embeddings(str(target.identity_id))

    def _rate_alone(self, found: Sequence[Sequence[Face]], photos: FloatArray, duration_s: float | None) -> Likeness:
        return self._verify(found, [photos], [rate_faces(found, photos, self.definition, duration_s)])[0]

    def _verify(
        self, found: Sequence[Sequence[Face]], people: Sequence[FloatArray], cosines: Sequence[float]
    ) -> list[Likeness]:
        if self.same_person is None:
            return [Likeness(round(cosine, 3), None) for cosine in cosines]
        return [
            Likeness(round(cosine, 3), cosine >= self.same_person, is_duplicate)
            for cosine, is_duplicate in zip(cosines, duplicate_faces(found, people, self.same_person))
        ]
