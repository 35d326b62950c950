"""The head-colour loss, which keeps the colours of the skin and the hair within the range of the person's photos.

A face recogniser is trained to ignore colour, and the motion guidance pulls it toward the base model's. This loss needs
no network and stores nothing: each round measures the photos again.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Self

from magicid.training.losses.face_loss import FaceLoss
from magicid.training.losses.interface import ClipBatch, Prediction, RoundData

if TYPE_CHECKING:
    from torch import Tensor

    from magicid.recipe import Hpo
    from magicid.rewards.head_colours import HeadColours

_log = logging.getLogger(__name__)


class HeadColourLoss(FaceLoss):
    """The mean distance of the predicted head's colours from the photos' range, as a fraction of the RGB scale."""

    key = "head_colour"
    title = "head-colour loss"
    column = "head_colour"
    needs_hair = True

    colours: HeadColours

    @classmethod
    def build(cls, hpo: Hpo, data: RoundData) -> Self | None:
        """Create the loss from the person's photos, or return None with a warning if they give no range."""
        if (colours := data.load_head_colours()) is None:
            _log.warning("The head-colour loss is skipped, because it needs two colour photos that show the head.")
            return None
        if loss := super().build(hpo, data):
            loss.colours = colours
        return loss

    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's distance (B,), as the loss and as its metric."""
        import torch

        distance = torch.stack(
            [
                self.colours.distance(faces.pictures, clip.landmarks[faces.frames] - faces.corner)
                for clip, faces in zip(batch.clips, self.faces(batch, prediction))
            ]
        )
        return distance, {self.column: distance}
