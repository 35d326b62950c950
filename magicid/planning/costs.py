"""Counts the floating-point operations (FLOPs) of sampling clips and of training steps, from the model's sizes.

No model is loaded. The count excludes the VAE, the text encoders and the reward models. It also excludes the LoRA's own
matrix products, which are under 1 % of a step.
"""

from __future__ import annotations

from dataclasses import dataclass

from magicid import schema, video_models
from magicid.clips.wanted import passes
from magicid.planning.sizes import Sizes
from magicid.recipe import Quality, Recipe
from magicid.video_models.base import Flops

# Attention's backward pass takes five matrix products to its forward pass's two, because it recomputes the scores
# (FlashAttention-2, arXiv 2307.08691, section 4.1).
ATTENTION_BACKWARD = 2.5


def training_flops(forward: Flops, *, checkpointing: bool) -> float:
    """Return the FLOPs of one clip's forward and backward pass through a frozen transformer with a LoRA.

    A frozen linear layer needs no weight gradient, so its backward pass costs as much as its forward pass.

    Args:
        checkpointing: whether gradient checkpointing repeats the forward pass.
    """
    forwards = 2 if checkpointing else 1
    return forwards * forward.total + forward.linear + ATTENTION_BACKWARD * forward.attention


@dataclass(frozen=True)
class Costs:
    """Computes the FLOPs of one forward pass, one clip or one training step, for a given recipe and model size."""

    recipe: Recipe
    sizes: Sizes

    def forward(self, frames: int = 0) -> Flops:
        """Return the FLOPs of one forward pass over a clip of `frames` frames. 0 uses `sampling.frames`."""
        return self.sizes.model.forward_flops(self.sizes.transformer, *self.sizes.tokens(self.recipe, frames))

    def clip(self, kind: str = schema.EVALUATION_CLIP, quality: Quality | None = None) -> float:
        """Return the FLOPs of sampling one of a run's clips. If `quality` is None, the recipe decides the mode."""
        return passes(self.recipe, kind, quality) * self.forward().total

    def video(self, quality: Quality) -> float:
        """Return the FLOPs of sampling one video that a user requests with the recipe's defaults."""
        return self.recipe.passes(quality) * self.forward().total

    def still(self) -> float:
        """Return the FLOPs of sampling one of the stills that SFT generates."""
        stills = self.recipe.stills
        return self.recipe.passes(steps=stills.steps) * self.forward(stills.frames).total

    def sft_step(self) -> float:
        """Return the mean FLOPs of one SFT step over its whole batch."""
        sft, checkpointing = self.recipe.sft, self.recipe.trainer.gradient_checkpointing
        clip, picture = (training_flops(self.forward(n), checkpointing=checkpointing) for n in (sft.frames, 1))
        return sft.batch_size * ((1 - sft.pictures) * clip + sft.pictures * picture)

    def sft_clip_share(self) -> float:
        """Return the fraction of SFT's FLOPs that its steps on whole clips take."""
        sft, checkpointing = self.recipe.sft, self.recipe.trainer.gradient_checkpointing
        clip = training_flops(self.forward(sft.frames), checkpointing=checkpointing)
        return sft.batch_size * (1 - sft.pictures) * clip / self.sft_step()

    def hpo_step(self) -> float:
        """Return the FLOPs of one HPO step over the whole batch, assuming that the reference model's errors are cached.

        Each preference pair costs two training passes, one for the winner and one for the loser. The face-identity loss
        adds one training pass and one forward pass of the reference model, both over `hpo.face_frames`. If the model
        has several expert transformers, only one of them uses that loss, so its cost is divided by their number.
        """
        hpo = self.recipe.hpo
        checkpointing = self.recipe.trainer.gradient_checkpointing
        face_forward = self.forward(min(hpo.face_frames, self.recipe.sampling.frames))
        face_loss = training_flops(face_forward, checkpointing=checkpointing) + face_forward.total
        experts = len(video_models.get(self.recipe.backbone.kind).experts)
        pair = 2 * training_flops(self.forward(), checkpointing=checkpointing)
        return hpo.batch_size * (pair + (face_loss / experts if hpo.likeness else 0.0))

    def reference_errors(self) -> float:
        """Return the FLOPs of computing the frozen reference model's errors for one pair and one noise sample.

        This takes two forward passes. Training caches the result, so the cost is paid once per pair and noise sample.
        """
        return 2 * self.forward().total


def new_draws(recipe: Recipe) -> int:
    """Return how many distinct (preference pair, noise sample) combinations HPO trains on.

    The reference model must be evaluated once for each of them. The count assumes that selection finds as many pairs as
    the recipe allows. Training takes the pairs in the order of `magicid.training.pairs.PairOrder`, and each pair cycles
    through `hpo.noise_draws` fixed noise samples.
    """
    hpo, selection = recipe.hpo, recipe.selection
    visits = hpo.steps * hpo.batch_size
    static, dynamic = selection.static_pairs, selection.dynamic_pairs + selection.still_pairs
    if not hpo.noise_draws or not static + dynamic:
        return visits
    share = static / (static + dynamic)
    static_visits = int(visits * (min(share, hpo.static_share) if static and dynamic else share))
    return min(static_visits, static * hpo.noise_draws) + min(visits - static_visits, dynamic * hpo.noise_draws)
