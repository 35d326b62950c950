"""Runs a video model's transformer: single velocity predictions, and the full denoising loop."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import torch
from diffusers import FlowMatchEulerDiscreteScheduler
from torch import Tensor

from magicid.backbones import faster, offload
from magicid.backbones.base import Steers, TextEmbeddings
from magicid.backbones.encoding import NEGATIVE_PREFIX
from magicid.backbones.loading import LoadedPipeline
from magicid.backbones.scheduler import EvenStepsScheduler, float32_velocity


class SamplingMixin(LoadedPipeline):
    """The methods of `PipelineBackbone` that run the transformer on text embeddings."""

    def predict_velocity(
        self, latents_BCFHW: Tensor, sigma_B: Tensor, text: TextEmbeddings, guidance_scale: float | Tensor
    ) -> Tensor:
        """Predict the float32 velocity (B, C, F, H, W) at noise level sigma (0..1), using the active adapters.

        The result is differentiable. The timestep is 1000 * sigma. `guidance_scale` is a scalar or a tensor (B,). Only
        models that take the guidance scale as an input, such as HunyuanVideo, use it.
        """
        latents = latents_BCFHW.to(self.transformer.dtype)
        positive = {name: tensor.to(latents) for name, tensor in text.items() if not name.startswith(NEGATIVE_PREFIX)}
        with offload.saved_activations(self.recipe):
            return self.transformer(
                hidden_states=latents,
                timestep=self.model.timesteps(1000 * sigma_B.to(latents.device, torch.float32), latents),
                return_dict=False,
                **positive,
                **self.model.guidance_inputs(self._config("transformer"), guidance_scale, latents),
            )[0].float()

    @torch.no_grad()
    def sample_text(
        self,
        text: TextEmbeddings,
        seeds: Sequence[int],
        after_step: Callable[..., dict[str, Tensor]] | None = None,
        steering: Sequence[Steers] = (),
    ) -> Tensor:
        """Sample float32 latents (B, C, F, H, W) from text embeddings, with the active adapter and no text encoder.

        Each seed has its own CPU generator, so the noise is the same on every device and in every batch. If the model
        was loaded for inference only (`only_clips`), the recipe's `backbone.cache` applies to batches of one prompt.

        Args:
            after_step: the pipeline's `callback_on_step_end`. Passing one disables the step cache.
            steering: one object per clip that adjusts its latents between steps, or empty for no steering. If it is
                given, `after_step` is ignored.

        Raises:
            ValueError: the number of seeds differs from the number of rows in `text`.
        """
        rows = len(next(iter(text.values())))
        if rows != len(seeds):
            raise ValueError(f"{rows} prompts need as many seeds, not {len(seeds)}")
        if steering:
            after_step = self._step_callback(seeds, steering=steering)
        sampling, cached = self.recipe.sampling, self.only_clips and rows == 1 and after_step is None
        self.pipeline.scheduler = self.new_scheduler()
        for transformer in self._transformers(self.pipeline):
            faster.begin_clip(transformer, self.recipe.backbone.cache if cached else "")
        with float32_velocity(self._transformers(self.pipeline)):
            latents = self.pipeline(
                height=sampling.height,
                width=sampling.width,
                num_frames=sampling.frames,
                num_inference_steps=sampling.steps,
                latents=self._initial_noise(seeds),
                output_type="latent",
                return_dict=False,
                callback_on_step_end=after_step,
                **self.call_arguments({name: t.to(self.device, self.transformer.dtype) for name, t in text.items()}),
            )[0]
        return latents.float()

    def _step_callback(
        self,
        seeds: Sequence[int],
        on_prediction: Callable[[float, Tensor], None] = lambda sigma, clean: None,
        steering: Sequence[Steers] = (),
    ) -> Callable[..., dict[str, Tensor]]:
        """Return a callback for the pipeline to run after each sampling step.

        The callback passes the noise level and the predicted clean latents to `on_prediction`. It then lets `steering`
        adjust the noisy latents.
        """
        previous_latents = self._initial_noise(seeds)

        def after_step(pipeline: Any, step: int, timestep: Tensor, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
            nonlocal previous_latents
            sigma, next_sigma = pipeline.scheduler.sigmas[step : step + 2].tolist()
            latents = tensors["latents"].float()
            clean = latents - next_sigma * (latents - previous_latents) / (next_sigma - sigma)
            on_prediction(next_sigma, clean)
            if any(clip.is_due(next_sigma) for clip in steering):
                rows = zip(steering, latents.split(1), clean.split(1))
                latents = torch.cat([clip.move(noisy, predicted, next_sigma) for clip, noisy, predicted in rows])
            previous_latents = latents
            return {**tensors, "latents": latents.to(tensors["latents"])}

        return after_step

    def _initial_noise(self, seeds: Sequence[int]) -> Tensor:
        shape = self.latent_shape()
        noise = [torch.randn(shape, generator=torch.Generator().manual_seed(seed)) for seed in seeds]
        return torch.stack(noise).to(self.device)

    def call_arguments(self, text: TextEmbeddings) -> dict[str, Any]:
        """Return the guidance and text embeddings as keyword arguments for calling the pipeline."""
        return self.model.call_arguments(text, self.recipe.sampling)

    def new_scheduler(self) -> FlowMatchEulerDiscreteScheduler:
        """Return a scheduler with the recipe's shift. Schedulers are stateful, so each clip needs a new one."""
        shift = self.recipe.sampling.shift
        settings = copy.deepcopy(dict(self.pipeline.scheduler.config))
        if isinstance(self.pipeline.scheduler, FlowMatchEulerDiscreteScheduler):
            return EvenStepsScheduler.from_config(settings, shift=shift)
        return EvenStepsScheduler(shift=shift)
