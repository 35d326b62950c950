"""Rewards that compare a clip with the person's photos.

All people share the base model's clips, so a clip's row stores features instead of a score, and the comparison happens
when the person is known. The photos' features are in the rows of the person's photo clips, and are deleted with them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import ArrayLike, NDArray

from magicid.errors import RewardError
from magicid.rewards.base import Frames, Reward
from magicid.rewards.still_copies import still_frames
from magicid.schema import STATIC_CLIP, ScoredClip

MAX_FEATURES = 16_384  # Rows travel between processes, so they must not hold pixels or feature maps.


class PersonReward(Reward):
    """A reward that knows the person. A subclass needs a `name` and `features`; see examples/head_similarity.py."""

    kinds = (*Reward.kinds, STATIC_CLIP)

    def features(self, frames: Frames) -> ArrayLike:
        """Describe uint8 RGB frames (F, H, W, 3) as one vector (D,). A photo arrives as a clip of one frame.

        An exception or a NaN fails only this clip or photo.
        """
        raise NotImplementedError("it has no `features` method")

    @staticmethod
    def compare(clip: NDArray[np.float64], photos: NDArray[np.float64]) -> float:
        """Rate a clip's features (D,) against those of the person's photos (N, D). Higher is better.

        The default is the mean cosine similarity. This method runs in a process that has not called `setup`.
        """
        return float(np.mean(photos @ clip / (np.linalg.norm(photos, axis=1) * np.linalg.norm(clip))))

    def apply(self, clip: ScoredClip, frames: Frames, fps: int, rates_still_copy: bool = False) -> ScoredClip:
        """Return the clip with its features, and if asked with its still copy's. Raises RewardError or StorageError."""
        features = self._vector((frames[:1] if clip.kind == STATIC_CLIP else frames).copy())
        clip = replace(clip, extra_features={**clip.extra_features, self.name: features})
        if not (clip.still_uri and rates_still_copy):
            return clip
        features = self._vector(still_frames(frames))
        return replace(clip, still_extra_features={**clip.still_extra_features, self.name: features})

    @classmethod
    def with_score(cls, clip: ScoredClip, photos: Sequence[ScoredClip]) -> ScoredClip:
        """Return the clip with its score against the photo clips, or with the reason why it has none."""
        if cls.name not in clip.extra_features:
            return clip
        own = clip.extra_features[cls.name]
        known = [photo.extra_features[cls.name] for photo in photos if cls.name in photo.extra_features]
        if not known:
            reason = next(filter(None, (photo.reward_error(cls.name) for photo in photos)), "they were not computed")
            return clip.with_reward_error(cls.name, f"no photo has features: {reason}")
        try:
            score = cls._finite_result("compare", lambda: float(cls.compare(np.array(own), np.array(known))))
        except RewardError as error:
            return clip.with_reward_error(cls.name, str(error))
        return replace(clip, extra_rewards={**clip.extra_rewards, cls.name: float(score)})

    def _vector(self, frames: Frames) -> list[float]:
        vector = self._finite_result("features", lambda: self.features(frames))
        if vector.ndim != 1 or not 0 < vector.size <= MAX_FEATURES:
            raise RewardError(
                f"the reward {self.name} returned features of shape {vector.shape}",
                f"return one vector of 1 to {MAX_FEATURES} numbers, such as the mean over the frames",
            )
        return list(map(float, vector))


def with_person_rewards(
    rewards: Iterable[type[Reward]], clips: Sequence[ScoredClip], own_clips: Iterable[ScoredClip]
) -> list[ScoredClip]:
    """Return the clips with their score by each `PersonReward` among `rewards`.

    Args:
        own_clips: Scored clips that include one person's photo clips, and no other person's.
    """
    photos = sorted((clip for clip in own_clips if clip.kind == STATIC_CLIP), key=lambda clip: clip.clip_id)
    for reward in rewards:
        if issubclass(reward, PersonReward):
            clips = [reward.with_score(clip, photos) for clip in clips]
    return list(clips)
