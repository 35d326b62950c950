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

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from magicid.recipe.training import FACE_MAX_NOISE, Hpo
from magicid.training.losses.face_loss import FaceLoss
from magicid.training.losses.interface import ClipBatch, Prediction, RoundData

if TYPE_CHECKING:
    from torch import Tensor

    from magicid.rewards.likeness import Likeness


@dataclass
class FaceIdentityLoss(FaceLoss):
    """One minus the similarity between the predicted faces and the person. The similarity is logged as `likeness`.

    Attributes:
        embedding: the person's unit face embedding (D,).
    """

    key = "likeness"
    title = "face-identity loss"
    column = "likeness"

    weight: float
    scorer: Likeness
    embedding: Tensor
    seed: int = 0
    max_noise: float = FACE_MAX_NOISE

    @classmethod
    def build(cls, hpo: Hpo, data: RoundData) -> Self:
        """Create the loss with the person's face embedding."""
        return cls(hpo.likeness, *data.load_face(), hpo.seed, hpo.face_max_noise)

    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's loss and cosine similarity (B,). Raises TrainingError for a clip that is not usable."""
        faces = self.faces(batch, prediction)
        cosine = self.scorer.similarity(faces, self.embedding.to(batch.noisy.device).expand(len(faces), -1))
        return 1 - cosine, {self.column: cosine}
