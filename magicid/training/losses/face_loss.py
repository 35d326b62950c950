"""The base class of losses on decoded pixels around the person's face."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Self

from magicid.errors import TrainingError
from magicid.training.losses.interface import ClipBatch, ClipLoss, NoiseRange, Prediction, RoundData

if TYPE_CHECKING:
    from magicid.recipe import Hpo
    from magicid.rewards.likeness import DecodedFaces, Likeness
    from magicid.training.own_clips import OwnClip

_log = logging.getLogger(__name__)


class FaceLoss(ClipLoss):
    """A loss on a few decoded frames of the predicted clip. All such losses share one decoding in each step.

    Attributes:
        scorer: chooses and decodes the faces.
        seed: the seed for choosing and augmenting the faces.
        max_noise: the highest noise level at which the loss applies.
    """

    scorer: Likeness
    seed: int
    max_noise: float

    @classmethod
    def build(cls, hpo: Hpo, data: RoundData) -> Self | None:
        """Create the loss with the round's face scorer."""
        if loss := super().build(hpo, data):
            loss.scorer = data.load_face()[0]
            loss.seed = hpo.seed
            loss.max_noise = hpo.face_max_noise
        return loss

    @classmethod
    def planned_experts(cls, hpo: Hpo, experts: int) -> int:
        """Return 1, because only the expert for low noise predicts a recognisable face."""
        return 1

    def faces(self, batch: ClipBatch, prediction: Prediction) -> list[DecodedFaces]:
        """Return each clip's decoded frames, with a gradient. Raises TrainingError for a clip that is not usable."""
        if not prediction.decoded_faces:
            looks = []
            for clip, visit in zip(batch.clips, batch.visits):
                chosen = self.scorer.look(clip.clip_id, clip.landmarks, self.seed, visit.number)
                if chosen is None:
                    raise TrainingError(
                        f"clip {clip.clip_id} has no face that can be decoded within the memory limit",
                        "select the clips with `usable_clips` or `with_decodable_faces` first",
                    )
                looks.append(chosen)
            prediction.decoded_faces.extend(self.scorer.decode(prediction.clean, looks, batch.with_hair))
        return prediction.decoded_faces

    def usable_noise(self, noise_range: NoiseRange) -> NoiseRange | None:
        """Return the noise levels up to `max_noise`, or None if too few remain."""
        return noise_with_faces(noise_range, self.max_noise)

    def usable_clips(self, clips: Mapping[str, OwnClip]) -> Mapping[str, OwnClip]:
        """Return the clips whose faces can be decoded within the memory limit, and warn about the others."""
        kept = {name: clip for name, clip in clips.items() if self.scorer.look(name, clip.landmarks, 0, 0) is not None}
        if skipped := len(clips) - len(kept):
            _log.warning(
                "The %s skips %d of %d clips, whose close-up appears too late to be decoded.",
                self.title,
                skipped,
                len(clips),
            )
        return kept


def noise_with_faces(noise_range: NoiseRange, max_noise: float) -> NoiseRange | None:
    """Cut a range of noise levels off at `max_noise`. Return None if the rest is at most 0.1 wide."""
    low = noise_range[0]
    high = min(noise_range[1], max_noise)
    return (low, high) if high - low > 0.1 else None
