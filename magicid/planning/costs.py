"""Floating-point operations of a recipe's clips and training steps, counted from the sizes of its video model.

Nothing is loaded and nothing needs to be there: without a model folder the published sizes count. Left out are the
autoencoder, the text encoders, the reward models and the LoRA's own products (under 1 % of a step).
"""

from __future__ import annotations

from dataclasses import dataclass

from magicid import schema, video_models
from magicid.clips.wanted import sampling_steps
from magicid.planning.sizes import Sizes
from magicid.planning.sizes import sizes as sizes  # released under this module's name
from magicid.recipe import Recipe
from magicid.video_models.base import Flops

# The backward pass of attention against its forward: five products to two, since the scores are not kept but made again
# (FlashAttention-2, arXiv 2307.08691, section 4.1).
ATTENTION_BACKWARD = 2.5


def training_flops(forward: Flops, *, checkpointing: bool) -> float:
    """Forward and backward pass of a clip through a frozen transformer with a LoRA.

    A frozen layer gets no gradient of its weights, so its backward pass is as dear as its forward.

    Args:
        checkpointing: the forward is computed again on the way back.
    """
    forwards = 2 if checkpointing else 1
    return forwards * forward.total + forward.linear + ATTENTION_BACKWARD * forward.attention


@dataclass(frozen=True)
class Costs:
    """FLOPs of the pieces that a run is made of, by recipe and sizes."""

    recipe: Recipe
    sizes: Sizes

    def forward(self, frames: int = 0) -> Flops:
        """One forward of one clip of so many frames; 0: the recipe's."""
        return self.sizes.model.forward_flops(self.sizes.transformer, *self.sizes.tokens(self.recipe, frames))

    def clip(self, kind: str = schema.EVALUATION_CLIP) -> float:
        """A sampled clip: with true classifier-free guidance every step is two forwards."""
        sampling = self.recipe.sampling
        forwards = 2 if video_models.get(self.recipe.backbone.kind).uses_negative(sampling) else 1
        return sampling_steps(self.recipe, kind) * forwards * self.forward().total

    def sft_step(self) -> float:
        """A step of SFT, all of its batch, on average."""
        sft, checkpointing = self.recipe.sft, self.recipe.trainer.gradient_checkpointing
        clip, picture = (training_flops(self.forward(n), checkpointing=checkpointing) for n in (sft.frames, 1))
        return sft.batch_size * ((1 - sft.pictures) * clip + sft.pictures * picture)

    def hpo_step(self) -> float:
        """A step of HPO, all of its batch, where the reference's errors are known: winner, loser, and where a face is
        followed the clip for it, which the reference sees too. The mean of all experts, of which one follows faces."""
        one = training_flops(self.forward(), checkpointing=self.recipe.trainer.gradient_checkpointing)
        experts = len(video_models.get(self.recipe.backbone.kind).experts)
        followed = (one + self.forward().total) / experts if self.recipe.hpo.likeness else 0.0
        return self.recipe.hpo.batch_size * (2 * one + followed)

    def reference_errors(self) -> float:
        """The reference's errors of a pair under one draw, which are computed once and kept."""
        return 2 * self.forward().total


def new_draws(recipe: Recipe) -> int:
    """How often HPO meets a pair under a draw that it has not met, where selection finds as many pairs as it may.

    Pairs are visited as `magicid.training.pairs.PairOrder` has it, each with `hpo.noise_draws` draws in turn.
    """
    hpo, selection = recipe.hpo, recipe.selection
    visits = hpo.steps * hpo.batch_size
    static, dynamic = selection.static_pairs, selection.dynamic_pairs + selection.still_pairs
    if not hpo.noise_draws or not static + dynamic:
        return visits
    share = static / (static + dynamic)
    of_static = int(visits * (min(share, hpo.static_share) if static and dynamic else share))
    return min(of_static, static * hpo.noise_draws) + min(visits - of_static, dynamic * hpo.noise_draws)
