"""The list of the losses on single clips, which training, the plan and the report read. It does not import torch."""

from __future__ import annotations

from magicid.recipe import Hpo
from magicid.training.losses.face_identity import FaceIdentityLoss
from magicid.training.losses.face_loss import FaceLoss
from magicid.training.losses.head_colour import HeadColourLoss
from magicid.training.losses.interface import ClipLoss
from magicid.training.losses.reference import ReferenceLoss

CLIP_LOSSES: list[type[ClipLoss]] = [
    FaceIdentityLoss,  # `hpo.likeness`: backpropagates a face recogniser's similarity to the photos
    HeadColourLoss,  # `hpo.head_colour`: keeps the skin and hair colours within the photos' range
    ReferenceLoss,  # `hpo.hold`: ties the adapter to its reference, and applies motion guidance
]


def enabled_losses(hpo: Hpo) -> list[type[ClipLoss]]:
    """Return the losses whose weight is above 0."""
    return [loss for loss in CLIP_LOSSES if getattr(hpo, loss.key)]


def decodes_faces(hpo: Hpo) -> bool:
    """Return whether a loss needs the VAE's decoder and the face recogniser."""
    return any(issubclass(loss, FaceLoss) for loss in enabled_losses(hpo))
