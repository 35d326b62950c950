"""The base class of losses on single clips, and the data that they receive.

Preference optimization (HPO) applies these losses beside its DPO loss on pairs. The reference is a frozen copy of the
LoRA from which the round started. Motion guidance shifts a loss's target to restore the base model's motion.

The plan and the report read the losses' classes, so this module and theirs import torch only inside functions.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Self

if TYPE_CHECKING:
    from torch import Tensor

    from magicid.models.backbones.base import TextEmbeddings
    from magicid.recipe import Hpo
    from magicid.rewards.head_colours import HeadColours
    from magicid.rewards.likeness import DecodedFaces, Likeness
    from magicid.training.lora import AdapterName
    from magicid.training.losses.preference import Pairs
    from magicid.training.own_clips import OwnClip
    from magicid.training.pairs import Visit

NoiseRange = tuple[float, float]


@dataclass(frozen=True)
class RoundData:
    """The data of one person's HPO round.

    Attributes:
        clips: the reference adapter's clips that show a face, by id.
        frame_step: the video frames per latent frame.
        load_face: returns the face scorer and the person's unit embedding (D,). Only a `FaceLoss` calls it.
        motion_weight: the person's weight of the motion guidance, from `magicid.method.retention`.
        neutral_text: the embeddings of `NEUTRAL_PROMPT`, without which `hpo.prompt_contrast` has no effect.
        load_head_colours: measures the head in the person's photos, and returns None if too few of them show it.
        sparing_exponent: the exponent of the factors that spare fast clips, from the same measurement as the weight.
    """

    pairs: Pairs
    clips: Mapping[str, OwnClip]
    frame_step: int
    load_face: Callable[[], tuple[Likeness, Tensor]]
    motion_weight: float
    neutral_text: TextEmbeddings | None = None
    load_head_colours: Callable[[], HeadColours | None] = lambda: None
    sparing_exponent: float = 1.0


@dataclass(frozen=True)
class ClipBatch:
    """B clips of one shape, cut to their first `hpo.face_frames` frames and noised.

    Attributes:
        visits: each clip's id and how often training has used it, from which a loss can seed its random numbers.
        noisy: the noised latents (B, C, F, H, W).
        sigma: the noise levels (B,).
        with_hair: whether one of the losses has `needs_hair`.
    """

    clips: Sequence[OwnClip]
    visits: Sequence[Visit]
    noisy: Tensor
    sigma: Tensor
    with_hair: bool = False


@dataclass(frozen=True)
class Prediction:
    """The models' outputs for a `ClipBatch`, all of shape (B, C, F, H, W).

    Attributes:
        velocity: the trained adapter's velocity, with a gradient.
        clean: the clean latents that follow from it, with a gradient.
        frozen: the velocity of each model that a loss names in `frozen_models`.
        neutral: the reference's velocity for a prompt without an action, if `ClipLosses` has that prompt.
        decoded_faces: the cache of `FaceLoss.faces`, through which the losses share one decoding.
    """

    velocity: Tensor
    clean: Tensor
    frozen: Mapping[AdapterName, Tensor]
    neutral: Tensor | None = None
    decoded_faces: list[DecodedFaces] = field(default_factory=list)


class ClipLoss(ABC):
    """A loss on the trained adapter's prediction for single clips.

    Attributes:
        key: the key of its weight in the recipe's `hpo` section.
        title: its name in the report.
        column: a log column that it always writes, which tells the report that the loss has trained.
        weight: the multiplier of the loss. With 0, the loss is left out.
        frozen_models: the frozen models whose velocities the loss reads, among "reference" and "base".
        is_velocity_error: whether the loss is a squared velocity error. Its weight then follows `hpo.error_level`, and
            its gradient may be zero.
        needs_other_loss: whether the loss only restrains other clip losses, and is skipped without them.
        needs_hair: whether the whole head is decoded, as far as the memory limit allows, instead of only the face.
    """

    key: ClassVar[str]
    title: ClassVar[str]
    column: ClassVar[str]
    weight: float
    frozen_models: tuple[AdapterName, ...] = ()
    is_velocity_error = False
    needs_other_loss = False
    needs_hair = False

    @classmethod
    def build(cls, hpo: Hpo, data: RoundData) -> Self | None:
        """Create the loss for one person's round, or return None if it cannot apply to this person."""
        loss = cls()
        loss.weight = getattr(hpo, cls.key)
        return loss

    @classmethod
    def planned_passes(cls, hpo: Hpo) -> set[str]:
        """Name the forward passes without gradients that the loss may need. The plan counts each name once."""
        return set(cls.frozen_models)

    @classmethod
    def planned_experts(cls, hpo: Hpo, experts: int) -> int:
        """Return how many of the model's expert transformers the loss would train without any other clip loss."""
        return 0 if cls.needs_other_loss else experts

    @abstractmethod
    def __call__(self, batch: ClipBatch, prediction: Prediction) -> tuple[Tensor, dict[str, Tensor]]:
        """Return each clip's unweighted loss (B,), and its metrics (B,) by log column."""

    def usable_noise(self, noise_range: NoiseRange) -> NoiseRange | None:
        """Return the part of the noise levels at which the loss applies, or None if there is none."""
        return noise_range

    def usable_clips(self, clips: Mapping[str, OwnClip]) -> Mapping[str, OwnClip]:
        """Return the clips to which the loss applies."""
        return clips
