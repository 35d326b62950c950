"""Scores how closely a finished clip resembles its people."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from magicid import storage
from magicid.errors import MagicIDError, RewardError, StorageError
from magicid.people.images.first_frames import first_frame
from magicid.people.images.photos import MAX_CHECKED_PIXELS, decode_photo
from magicid.recipe import Identities, Recipe
from magicid.rewards.duplicates import duplicate_faces
from magicid.rewards.frames import evenly_spaced
from magicid.rewards.identity import Face, FloatArray, IdentityReward
from magicid.rewards.matching import MAX_FACES
from magicid.rewards.several import likenesses
from magicid.rewards.verification import RATED_FRAMES, evaluation_recogniser, rate_faces
from magicid.schema import PERSON_DEFINITION
from magicid.videos._generation.photo_cache import PhotoCache
from magicid.videos._generation.request import AppliedAdapter, Likeness, RequestedVideo, VideoRequest

_log = logging.getLogger(__name__)


def must_wait_for_rating(request: VideoRequest, error: Exception) -> bool:
    """Return whether a rating failed in an outage, and the request depends on it. Otherwise the clip stays unrated."""
    return request.needs_rating and isinstance(error, StorageError) and not storage.is_missing(error)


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

    def first_frame(self, video: RequestedVideo, photo: bytes) -> NDArray[np.uint8]:
        """Crop a photo's file to a frame (height, width, 3) of the video's size that shows only the video's person.

        Raises:
            PhotoError: The frame shows another face, or not the person's.
            RewardError: The person's face cannot be verified.
        """
        references = self._photos(video.adapters[0])
        if references is None or self.same_person is None:
            raise RewardError("the person's photos or the threshold are missing", "check the run and the recipe")
        pixels = decode_photo(photo, "the photo", self.photo_limits, MAX_CHECKED_PIXELS)
        return first_frame(pixels, video.request.height, video.request.width, self.faces, references, self.same_person)

    def rate(self, video: RequestedVideo, frames: NDArray[np.uint8]) -> tuple[Likeness | None, ...]:
        """Return the clip's face similarity to each adapter's person, with None for an adapter that has no photos.

        `frames` has the shape (frames, height, width, 3). In a video with several people side by side, the faces are
        matched one-to-one to the people, using the assignment that scores best. A given first frame does not count.

        Raises:
            MagicIDError: A photo cannot be read, or the recogniser fails.
        """
        photos = [self._photos(adapter) for adapter in video.adapters]
        frames = frames[1:] if video.request.source else frames
        sampled = frames[evenly_spaced(len(frames), RATED_FRAMES)]
        people = video.request.people
        duration_s = len(frames) / self.fps if self.fps else None
        known = [person for person in photos[: people or None] if person is not None]
        if len(known) < (people or 1):  # Faces can be assigned to people side by side only if all have photos.
            return (None,) * len(photos)
        found = self.faces.detect_all(sampled, None if people else MAX_FACES)
        if not people:
            return tuple(None if person is None else self._rate_alone(found, person, duration_s) for person in photos)
        # The definition "frame" could take a stranger's face for the person's.
        scores = likenesses(found, known, PERSON_DEFINITION if video.request.strangers else self.definition, duration_s)
        cosines = [0.0] * people if scores is None else scores.right.tolist()
        return (*self._verify(found, known, cosines), *(None for _ in photos[people:]))

    def prepare(self, video: RequestedVideo) -> None:
        """Embed the photos of a video's people before its clip exists. Raises the same errors as `rate`."""
        for adapter in video.adapters:
            self._photos(adapter)

    def evict_stale(self) -> None:
        """Drop the cached embeddings of photos that may no longer be used."""
        self._cache.evict_stale()

    def _photos(self, adapter: AppliedAdapter) -> FloatArray | None:
        return self._cache.embeddings(str(adapter.identity_id))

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
