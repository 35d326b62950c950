"""Runs a video model's transformer: single velocity predictions, and whole clips."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from diffusers import FlowMatchEulerDiscreteScheduler
from torch import Tensor

from magicid.errors import BackboneError
from magicid.models.backbones import faster, offload
from magicid.models.backbones.base import Steers, TextEmbeddings
from magicid.models.backbones.denoising import ClipState, Forward, ForwardPass, denoise
from magicid.models.backbones.encoding import NEGATIVE_PREFIX, EncodingMixin
from magicid.models.backbones.experts import experts_for
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.scheduler import EvenStepsScheduler
from magicid.recipe import FAST
from magicid.video_models.base import TEXT_MASK


class SamplingMixin(EncodingMixin):
    """The methods of `PipelineBackbone` that run the transformer on text embeddings."""

    _distillation: tuple[LoraWeights, MixedLora] | None = None

    @cached_property
    def _input_dtype(self) -> torch.dtype:
        """The transformer's dtype. diffusers visits all modules to find it, which is too slow for every pass."""
        dtype: torch.dtype = self.transformer.dtype
        return dtype

    def load_distillation(self, lora: LoraWeights) -> None:
        """Install fast mode's LoRA, which only the backbones from `with_quality("fast")` apply.

        Call this once, before any adapter is loaded and before the first clip: compiled blocks ignore later hooks.
        `magicid.clips.distillation.load` reads the LoRA.
        """
        self._distillation = lora, MixedLora(self.transformer, ".*", keep_ranks=bool(self.recipe.backbone.compile))

    @contextmanager
    def _distilled(self, clips: int) -> Iterator[None]:
        """Return a context in which a batch of clips uses the distillation LoRA, if this backbone is in fast mode."""
        if self.quality != FAST:
            yield
            return
        if self._distillation is None:
            raise BackboneError("fast mode's LoRA is not loaded", "call load_distillation before with_quality")
        lora, hooks = self._distillation
        hooks.set_rows([[lora]] * clips)
        try:
            yield
        finally:
            hooks.set_rows([[]])

    def predict_velocity(
        self,
        latents_BCFHW: Tensor,
        sigma_B: Tensor,
        text: TextEmbeddings,
        guidance_scale: float | Tensor,
        first_frames: Sequence[Tensor | None] = (),
    ) -> Tensor:
        """Predict the float32 velocity (B, C, F, H, W) at noise level sigma (0..1), using the active adapters.

        The result is differentiable. The timestep is 1000 * sigma. `guidance_scale` is a scalar or a tensor (B,). Only
        models that take the guidance scale as an input, such as HunyuanVideo, use it.

        Args:
            first_frames: for each clip, the result of `encode_first_frame` or None. The transformer receives a given
                frame without noise. Its velocity leads exactly to it, so schedulers, guidance and steering need no
                special case.
        """
        given = {row: frame[0] for row, frame in enumerate(first_frames) if frame is not None}
        latents = latents_BCFHW.to(self._input_dtype, copy=bool(given))
        for row, frame in given.items():
            latents[row, :, :1] = frame
        sigma = sigma_B.to(latents.device, torch.float32)
        timesteps = self.model.timesteps(1000 * sigma, latents, list(given))
        positive = {name: tensor for name, tensor in text.items() if not name.startswith(NEGATIVE_PREFIX)}
        mask = positive.pop(TEXT_MASK, None) if self.model.accepts_host_text_mask else None
        inputs = _cast_text(positive, latents.device, latents.dtype)
        if mask is not None:
            inputs |= _cast_text({TEXT_MASK: mask}, mask.device, latents.dtype)
        inputs |= self.model.guidance_inputs(self._config("transformer"), guidance_scale, latents)
        with offload.saved_activations(self.recipe):
            velocity = self.model.velocity(self.transformer, latents, timesteps, inputs).float()
        for row, frame in given.items():
            velocity[row, :, :1] = (latents_BCFHW[row, :, :1] - frame) / sigma[row]
        return velocity

    def sample_text(
        self,
        text: TextEmbeddings,
        seeds: Sequence[int],
        after_step: Callable[..., dict[str, Tensor]] | None = None,
        steering: Sequence[Steers] = (),
        first_frames: Sequence[np.ndarray | None] = (),
    ) -> Tensor:
        """Sample float32 latents (B, C, F, H, W) from text embeddings, with the active adapter and no text encoder.

        Each seed has its own CPU generator, so the noise is the same on every device and in every batch. If the model
        was loaded for inference only (`only_clips`), `backbone.cache` applies to a single standard, unsteered clip.

        Args:
            after_step: a function like diffusers' `callback_on_step_end`, which may replace the latents. Passing one
                disables the step cache.
            steering: one object per clip that adjusts its latents between steps, or empty for no steering. If it is
                given, `after_step` is ignored.
            first_frames: for each clip, the uint8 RGB frame (H, W, 3) with which it begins, or None.

        Raises:
            BackboneError: an expert or fast mode's LoRA is not loaded, or `encode_first_frame` rejects a frame.
            ValueError: the number of seeds or first frames differs from the number of rows in `text`.
        """
        clips = self.start_batch(text, seeds, steering, first_frames)
        callback = partial(self._call_back, after_step, clips) if after_step and not steering else None
        may_cache = self.only_clips and len(clips) == 1 and not (after_step or steering) and self.quality != FAST
        return self._denoise(clips, cache=self.recipe.backbone.cache if may_cache else "", after_step=callback)

    @torch.no_grad()
    def _denoise(
        self,
        clips: Sequence[ClipState],
        *,
        lora: MixedLora | None = None,
        cache: str = "",
        after_step: Callable[[], None] | None = None,
    ) -> Tensor:
        """Take all steps of new clips, with fast mode's LoRA if it applies and with the step cache named `cache`."""
        if self.expert is not None and set(clips[0].experts) != {self.expert}:
            raise BackboneError("a whole clip needs both experts", "call load_backbone without `expert`")
        with self.step_cache(cache, lambda batch: batch.run(self, lora)) as forward, self._distilled(len(clips)):
            return denoise(clips, self, forward, after_step)

    @contextmanager
    def step_cache(self, cache: str, forward: Forward) -> Iterator[Forward]:
        """Yield `forward` with the step cache named `cache`, for the steps of one clip. An empty name disables it."""
        transformers = self._transformers(self.pipeline)

        def cached_forward(batch: ForwardPass) -> Tensor:
            with ExitStack() as contexts:
                for transformer in transformers if cache else ():
                    contexts.enter_context(transformer.cache_context("uncond" if batch.is_negative else "cond"))
                return forward(batch)

        for transformer in transformers:
            faster.begin_clip(transformer, cache)
        try:
            yield cached_forward
        finally:
            for transformer in transformers:  # Free the cached activations before the clip is decoded.
                faster.begin_clip(transformer, cache)

    def _call_back(self, callback: Callable[..., dict[str, Tensor]], clips: Sequence[ClipState]) -> None:
        """Call a function after a step, with the arguments that a diffusers pipeline gives `callback_on_step_end`."""
        scheduler = self.pipeline.scheduler = clips[0].scheduler
        scheduler.clean = torch.cat([clip.scheduler.clean for clip in clips])
        step = clips[0].done - 1
        latents = torch.cat([clip.latents for clip in clips])
        changes = callback(self.pipeline, step, scheduler.timesteps[step], {"latents": latents})
        for clip, changed in zip(clips, changes.get("latents", latents).split(1)):
            clip.latents = changed

    def start_batch(
        self,
        text: TextEmbeddings,
        seeds: Sequence[int],
        steering: Sequence[Steers] = (),
        first_frames: Sequence[np.ndarray | None] = (),
    ) -> list[ClipState]:
        """Return the initial state of one clip per seed. `sample_text` describes the arguments and errors."""
        rows = len(next(iter(text.values())))
        for name, count in (("seeds", len(seeds)), ("first frames", len(first_frames) or rows)):
            if count != rows:
                raise ValueError(f"{rows} prompts need as many {name}, not {count}")
        clips = [
            self.start_clip({name: tensor[row : row + 1] for name, tensor in text.items()}, seed)
            for row, seed in enumerate(seeds)
        ]
        for clip, steers in zip(clips, steering):
            clip.steering = steers
        for clip, frame in zip(clips, first_frames):
            clip.first_frame = None if frame is None else self.encode_first_frame(frame)
        return clips

    def start_clip(self, text: TextEmbeddings, seed: int) -> ClipState:
        """Return the initial state of a clip with this backbone's sampling settings, for one prompt's embeddings.

        Raises:
            BackboneError: guidance needs the negative prompt, which `text` lacks, and the text encoders are not loaded.
        """
        sampling = self.recipe.sampling
        if self.model.uses_negative(sampling) and not any(name.startswith(NEGATIVE_PREFIX) for name in text):
            text = self.encode_prompts([""]) | text  # This adds only the negative prompt's embeddings.
        text = _cast_text(text, self.device, self._input_dtype)
        noise, scheduler = self.start_clips([seed])
        self.model.set_steps(scheduler, sampling.steps)
        scheduler.set_begin_index(0)
        experts = experts_for(scheduler.timesteps, self.boundary)
        return ClipState(
            noise,
            scheduler,
            {name: text[name] for name in text if not name.startswith(NEGATIVE_PREFIX)},
            {name.removeprefix(NEGATIVE_PREFIX): text[name] for name in text if name.startswith(NEGATIVE_PREFIX)},
            sampling.guidance_scale,
            [self.model.true_guidance(sampling, expert) for expert in experts],
            experts,
        )

    def start_clips(self, seeds: Sequence[int]) -> tuple[Tensor, EvenStepsScheduler]:
        """Return the initial noise (B, C, F, H, W) and a new scheduler for one clip per seed.

        A schedule that adds fresh noise between steps draws it from the generators that made the initial noise.
        """
        scheduler = self.new_scheduler()
        shape = self.latent_shape()
        scheduler.generators = [torch.Generator().manual_seed(seed) for seed in seeds]
        noise = [torch.randn(shape, generator=generator) for generator in scheduler.generators]
        return torch.stack(noise).to(self.device), scheduler

    def call_arguments(self, text: TextEmbeddings) -> dict[str, Any]:
        """Return the guidance and text embeddings as keyword arguments for calling the pipeline."""
        return self.model.call_arguments(text, self.recipe.sampling)

    def new_scheduler(self) -> EvenStepsScheduler:
        """Return a scheduler for this backbone's mode. Schedulers are stateful, so each clip needs a new one."""
        current = self.pipeline.scheduler
        fast = self.recipe.fast
        settings = copy.deepcopy(dict(current.config)) if isinstance(current, FlowMatchEulerDiscreteScheduler) else {}
        # The pipeline may hold an earlier clip's scheduler, so all settings that depend on the mode are given.
        scheduler: EvenStepsScheduler = EvenStepsScheduler.from_config(
            settings, shift=self.recipe.sampling.shift, stochastic_sampling=self.quality == FAST and fast.fresh_noise
        )
        scheduler.noise_levels = fast.noise_levels if self.quality == FAST else ()
        return scheduler


def _cast_text(text: TextEmbeddings, device: torch.device, dtype: torch.dtype) -> TextEmbeddings:
    """Move and cast text inputs. A boolean mask stays boolean, because attention adds a float mask to its scores."""
    return {name: value.to(device, torch.bool if value.dtype == torch.bool else dtype) for name, value in text.items()}
