"""The face-identity loss, which trains an adapter with the gradient of a face recogniser.

A stored clip from the SFT adapter is noised, and one forward pass predicts the clean clip. A few frames are decoded
around the face, and the face's embedding is compared with the person's photos. A step therefore costs one forward and
backward pass and a small decode, rather than sampling a clip. The loss of a clip is 1 - cosine. Only its weight
relative to the other losses matters, because AdamW normalizes the gradient's scale.

Only the first nine frames are used, because decoding a frame requires decoding all earlier frames. Wan 2.2 A14B applies
the loss to its low-noise expert only, because no face is recognisable at high noise.

Source: Xu et al., ImageReward (reward feedback learning), arXiv:2304.05977; Li et al., PersonalVideo, arXiv:2411.17048.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from magicid.errors import TrainingError
from magicid.recipe.training import FACE_MAX_NOISE
from magicid.rewards.likeness import Likeness
from magicid.training.losses.clip_loss import ClipBatch, ClipLoss, NoiseRange, Prediction
from magicid.training.own_clips import OwnClip

_log = logging.getLogger(__name__)


@dataclass
class FaceIdentityLoss(ClipLoss):
    """One minus the similarity between the predicted faces and the person. The similarity is logged as `likeness`.

    Attributes:
        weight: the recipe's `hpo.likeness`.
        scorer: decodes and embeds the faces.
        embedding: the person's unit face embedding (D,).
        seed: the seed for choosing and augmenting the faces.
        max_noise: the highest noise level at which the loss applies.
    """

    weight: float
    scorer: Likeness
    embedding: Tensor
    seed: int = 0
    max_noise: float = FACE_MAX_NOISE

    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's loss and cosine similarity (B,). Raises TrainingError for a clip that is not usable."""
        faces = []
        for clip, visit in zip(batch.clips, batch.visits):
            chosen = self.scorer.look(clip.clip_id, clip.landmarks, self.seed, visit.number)
            if chosen is None:
                raise TrainingError(
                    f"clip {clip.clip_id} has no face that can be decoded within the memory limit",
                    "select the clips with `usable_clips` or `with_decodable_faces` first",
                )
            faces.append(chosen)
        cosine = self.scorer(prediction.clean, faces, self.embedding.to(batch.noisy.device).expand(len(faces), -1))
        return 1 - cosine, {"likeness": cosine}

    def usable_noise(self, noise_range: NoiseRange) -> NoiseRange | None:
        """Return the noise levels up to `max_noise`, or None if too few remain."""
        return noise_with_faces(noise_range, self.max_noise)

    def usable_clips(self, clips: Mapping[str, OwnClip]) -> Mapping[str, OwnClip]:
        """Return the clips whose faces can be decoded within the memory limit, and warn about the others."""
        kept = {name: clip for name, clip in clips.items() if self.scorer.look(name, clip.landmarks, 0, 0) is not None}
        if skipped := len(clips) - len(kept):
            _log.warning(
                "The face-identity loss skips %d of %d clips, whose close-up appears too late to be decoded.",
                skipped,
                len(clips),
            )
        return kept


def noise_with_faces(noise_range: NoiseRange, max_noise: float) -> NoiseRange | None:
    """Cut a range of noise levels off at `max_noise`. Return None if the rest is at most 0.1 wide."""
    low, high = noise_range[0], min(noise_range[1], max_noise)
    return (low, high) if high - low > 0.1 else None
