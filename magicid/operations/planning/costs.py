"""Counts the floating-point operations (FLOPs) of sampling clips and of training steps, from the model's sizes.

No model is loaded. The count excludes the text encoders and the reward models. It also excludes the LoRA's own
matrix products, which are under 2% of a step.

SFT is the fine-tuning on a person's photos. HPO is a variant of Diffusion-DPO that trains on pairs of clips, with
further losses on single clips that the adapter generated (its own clips).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from magicid import schema, video_models
from magicid.clips.wanted import frames_of, passes
from magicid.operations.planning._memory import kept_blocks, step_frames
from magicid.operations.planning.compilation_obstacles import compilation_obstacle
from magicid.operations.planning.sizes import Sizes
from magicid.recipe import Quality, Recipe
from magicid.training.losses.registry import enabled_losses
from magicid.training.step_kinds import StepKind
from magicid.video_models.base import Flops

# Attention's backward pass takes five matrix products to its forward pass's two, because it recomputes the scores
# (FlashAttention-2, arXiv 2307.08691, section 4.1).
ATTENTION_BACKWARD = 2.5
# The VAE's assumed FLOPs per second, relative to the transformer's. At the default speed, an H100 decodes 61 frames
# of 480x832 with Wan 2.1 in 2.5 s, or in 1.4 s with 16 bits.
VAE_SPEED_32_BITS = 0.21
VAE_SPEED_16_BITS = 0.38
MP4_S_PER_PIXEL = 0.47 / (61 * 480 * 832)  # measured on one 2.6 GHz core by benchmarks/bench_mp4.py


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

    def _with_sampling(self, changes: Mapping[str, float]) -> Costs:
        """Return the costs of clips with other `sampling` settings."""
        sampling = self.recipe.sampling.model_copy(update=changes)
        return replace(self, recipe=self.recipe.model_copy(update={"sampling": sampling}))

    def _with_one_block_of_each_kind(self) -> Costs:
        transformer = {**self.sizes.transformer, **dict.fromkeys(self.sizes.model.blocks, 1)}
        return replace(self, sizes=replace(self.sizes, transformer=transformer))

    def forward(self, frames: int = 0) -> Flops:
        """Return the FLOPs of one forward pass over a clip of `frames` frames. 0 uses `sampling.frames`."""
        return self.sizes.model.forward_flops(self.sizes.transformer, *self.sizes.tokens(self.recipe, frames))

    def _training_forward(self, frames: int = 0) -> Flops:
        """Return the FLOPs of one forward pass over the first `frames` frames of a training clip. 0 uses all."""
        length = self.recipe.training_frames
        return self.forward(min(frames or length, length))

    def _training_pass(self, kind: StepKind) -> float:
        """Return the FLOPs of one clip's pass with gradients, including what its blocks recompute."""
        forward = self.forward(step_frames(self.recipe, kind))
        linear_share, attention_share = self.recomputed_shares(kind)
        recomputed = linear_share * forward.linear + attention_share * forward.attention
        return training_flops(forward, checkpointing=False) + recomputed

    def recomputed_shares(self, kind: StepKind) -> tuple[float, float]:
        """Return the fractions of the blocks that recompute their linear layers, and their attention."""
        is_compiled = self.recipe.backbone.compile is not False and not compilation_obstacle(self.recipe, kind.stage)
        kept = kept_blocks(self.recipe, self.sizes, kind, is_compiled)
        return 1 - kept.whole / self.sizes.blocks, 1 - kept.attention / self.sizes.blocks

    def clip(self, kind: str = schema.EVALUATION_CLIP, quality: Quality | None = None) -> float:
        """Return the FLOPs of sampling one of a run's clips. If `quality` is None, the recipe decides the mode."""
        return passes(self.recipe, kind, quality) * self.forward(frames_of(self.recipe, kind)).total

    def video(self, quality: Quality) -> float:
        """Return the FLOPs of sampling one video that a user requests with the recipe's defaults."""
        return self.recipe.passes(quality) * self.forward().total

    def pixels(self) -> int:
        """Return the number of pixels in all frames of one clip."""
        sampling = self.recipe.sampling
        return sampling.frames * sampling.height * sampling.width

    def encoding(self) -> float:
        """Return the FLOPs of encoding one clip with the VAE."""
        return self._vae(self.sizes.model.vae_flops[0])

    def decoding(self) -> float:
        """Return the FLOPs of decoding one clip with the VAE."""
        return self._vae(self.sizes.model.vae_flops[1])

    def _vae(self, per_pixel: float) -> float:
        """Scale the published VAE's FLOPs per pixel to a clip, and to the number of this VAE's parameters."""
        published = self.sizes.model.published_as(self.recipe.backbone.path).parameters.vae
        return per_pixel * self.pixels() * self.sizes.parameters.vae / published if published else 0.0

    def vae_speed(self) -> float:
        """Return the VAE's assumed FLOPs per second, as a fraction of the transformer's."""
        return VAE_SPEED_32_BITS if self.sizes.model.vae_dtype == "float32" else VAE_SPEED_16_BITS

    def mp4_seconds(self) -> float:
        """Return the estimated seconds in which one CPU core encodes a clip as MP4."""
        return MP4_S_PER_PIXEL * self.pixels()

    def still(self) -> float:
        """Return the FLOPs of sampling one of the stills that SFT generates."""
        stills = self.recipe.stills
        return self.recipe.passes(steps=stills.steps) * self.forward(stills.frames).total

    def sft_step(self) -> float:
        """Return the mean FLOPs of one SFT step over its whole batch."""
        sft = self.recipe.sft
        return (1 - sft.pictures) * self._sft_batch(sft.trained_frames) + sft.pictures * self._sft_batch(1)

    def sft_clip_share(self) -> float:
        """Return the fraction of SFT's FLOPs that its steps on more than one frame take."""
        sft = self.recipe.sft
        if sft.trained_frames == 1:
            return 0.0
        return (1 - sft.pictures) * self._sft_batch(sft.trained_frames) / self.sft_step()

    def _sft_batch(self, frames: int) -> float:
        """Return the FLOPs of an SFT batch. Masks add a forward pass of the base model, without gradients."""
        sft = self.recipe.sft
        forward = self._training_forward(frames)
        training = self._training_pass(StepKind.FRAME if frames == 1 else StepKind.PHOTO_CLIP)
        return sft.batch_size * (training + (forward.total if sft.masked else 0.0))

    def hpo_step(self) -> float:
        """Return the FLOPs of an HPO step with pairs over the whole batch, if the reference's errors are cached."""
        return self._pair_loss() + self.own_clip_loss() * self._experts_with_own_clips() / self._experts()

    def hpo_round(self) -> float:
        """Return the FLOPs of an HPO round for all expert transformers, including the reference's errors."""
        hpo = self.recipe.hpo
        with_clips = self._experts_with_own_clips()

        def pairs(steps: int) -> float:
            return steps * self._pair_loss() + new_draws(self.recipe, steps) * self.reference_errors()

        both = hpo.steps * self.own_clip_loss() + pairs(math.ceil(hpo.steps / hpo.pair_every))
        return with_clips * both + (self._experts() - with_clips) * pairs(hpo.steps) + self._reward_pairs()

    def _own_clip_share(self) -> float:
        """Return the fraction of `hpo_round` that the losses on single clips take."""
        return self._experts_with_own_clips() * self.recipe.hpo.steps * self.own_clip_loss() / self.hpo_round()

    def _reward_pairs(self) -> float:
        """Return the FLOPs of a round's batches of reward pairs, whose reference errors are never reused."""
        if not (self.recipe.rewards.extra and self.recipe.selection.reward_pairs):
            return 0.0
        hpo = self.recipe.hpo
        batch = self._pair_loss() + hpo.batch_size * self.reference_errors()
        return self._experts() * math.ceil(hpo.steps / hpo.reward_every) * batch

    def _pair_loss(self) -> float:
        """Return the FLOPs of a batch of pairs: one training pass for each winner and one for each loser."""
        return self.recipe.hpo.batch_size * 2 * self._training_pass(StepKind.PAIR)

    def own_clip_loss(self) -> float:
        """Return the FLOPs of a batch of the losses on single clips, which use `hpo.face_frames` frames.

        They share one training pass and the frozen models' passes. Those of the motion guidance count for every person.
        """
        hpo = self.recipe.hpo
        forward = self._training_forward(hpo.face_frames)
        training = self._training_pass(StepKind.OWN_CLIP)
        frozen_passes = {name for loss in enabled_losses(hpo) for name in loss.planned_passes(hpo)}
        return hpo.batch_size * (training + len(frozen_passes) * forward.total)

    def _experts(self) -> int:
        return len(video_models.get(self.recipe.backbone.kind).experts)

    def _experts_with_own_clips(self) -> int:
        hpo = self.recipe.hpo
        return max((loss.planned_experts(hpo, self._experts()) for loss in enabled_losses(hpo)), default=0)

    def reference_errors(self) -> float:
        """Return the FLOPs of computing the frozen reference model's errors for one pair and one noise sample.

        This takes two forward passes. Training caches the result, so the cost is paid once per pair and noise sample.
        """
        return 2 * self._training_forward().total


def new_draws(recipe: Recipe, steps: int | None = None) -> int:
    """Return how many distinct (preference pair, noise sample) combinations HPO trains on.

    The reference model must be evaluated once for each of them. The count assumes that selection finds as many pairs as
    the recipe allows. Training takes the pairs in the order of `magicid.training.pairs.PairOrder`, and each pair cycles
    through `hpo.noise_draws` fixed noise samples. `steps` counts the steps with pairs, and defaults to `hpo.steps`.
    """
    hpo = recipe.hpo
    selection = recipe.selection
    visits = (hpo.steps if steps is None else steps) * hpo.batch_size
    static = selection.static_pairs
    dynamic = selection.dynamic_pairs + selection.still_pairs
    if not hpo.noise_draws or not static + dynamic:
        return visits
    share = static / (static + dynamic)
    static_visits = int(visits * (min(share, hpo.static_share) if dynamic else share))
    return min(static_visits, static * hpo.noise_draws) + min(visits - static_visits, dynamic * hpo.noise_draws)
