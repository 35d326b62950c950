"""Decides how many candidate clips a video gets, and which one is delivered.

Candidates are attempts at the same request with different seeds. A candidate is verified if a face recogniser accepts
its faces as those of the requested people.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from magicid.models.backbones.people import PeopleNotFound
from magicid.videos._generation.request import (
    LIKENESS_UNKNOWN,
    NOT_VERIFIED,
    GenerationResult,
    Likeness,
    SteeringStatus,
    VideoRejected,
    VideoRequest,
)


@dataclass
class Candidates:
    """The candidate clips of one video.

    Attributes:
        count: The number of candidates whose denoising has finished or failed. The caller increases it.
        best: The frames (frames, height, width, 3) and scores of the preferred candidate so far.
    """

    request: VideoRequest
    count: int = 0
    best: tuple[np.ndarray, GenerationResult] | None = None

    @property
    def next_request(self) -> VideoRequest:
        """The request, with its seed replaced by the seed for the next candidate clip."""
        return self.request.candidate(self.count)

    @property
    def are_enough(self) -> bool:
        """Whether to stop generating candidate clips.

        This is true if the best clip is verified and has no duplicate face, if it could not be scored, or if the
        request's maximum number of candidates is reached.
        """
        best = self.best[1] if self.best else None
        is_final = best is not None and ((best.verified and not best.duplicate_face) or best.likeness is None)
        return is_final or self.count >= self.request.candidates

    def keep_if_best(
        self,
        frames: np.ndarray,
        people: tuple[Likeness | None, ...],
        steering: SteeringStatus,
        steered: tuple[int, ...],
    ) -> None:
        """Keep the newest candidate if it is the best so far. `GenerationResult` describes the arguments."""
        result = GenerationResult(self.request.candidate(self.count - 1).seed, self.count, people, steering, steered)
        if self.best is None or result.preference > self.best[1].preference:
            self.best = (frames, result)

    def may_retry(self, error: Exception) -> bool:
        """Return whether another candidate follows a failed one. A new seed helps only if people were missing."""
        return isinstance(error, PeopleNotFound) and not self.are_enough

    def chosen(self) -> tuple[np.ndarray, GenerationResult]:
        """Return the frames and the result of the best candidate, which must exist."""
        assert self.best is not None, "a video without a usable candidate has already failed"
        return self.best[0], replace(self.best[1], candidates=self.count)

    def rejection(self) -> VideoRejected | None:
        """Return the error of a video that had to be verified but is not, and otherwise None."""
        _, result = self.chosen()
        if result.verified or not self.request.require_verified:
            return None
        if result.verified is None:
            action = "check the person's photos and the recipe's evaluation.identity"
            return VideoRejected("the faces could not be verified", action, LIKENESS_UNKNOWN, result)
        problem = f"no candidate passed face verification, and the best likeness is {result.likeness}"
        return VideoRejected(problem, "request more candidates", NOT_VERIFIED, result)
