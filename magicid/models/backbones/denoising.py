"""The denoising loop that the job, the endpoint and the training stills share.

Each clip has its own `ClipState`, so clips with different prompts, adapters, schedules and progress can share a forward
pass. A step consists of `guided_velocity` for the batch and `ClipState.advance` for each clip. `denoise` repeats that
for a fixed batch, whereas the endpoint lets clips join and leave between steps.

An expert is a whole transformer for a range of noise levels. Wan 2.2 A14B has two, and the other models have one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from magicid.models.backbones.base import Steers, TextEmbeddings, stack_text
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.backbones.people import People, TokenAssignment, separate_attention
from magicid.models.backbones.scheduler import EvenStepsScheduler
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.recipe import Recipe

_NO_LOCK = nullcontext()


class Denoiser(Protocol):
    """The part of `PipelineBackbone` that the loop uses."""

    recipe: Recipe
    expert: int | None

    @property
    def transformer(self) -> Any: ...
    def decode(self, latents: Tensor, /) -> np.ndarray: ...
    def predict_velocity(
        self, latents: Tensor, sigma: Tensor, text: TextEmbeddings, scale: Tensor, frames: Sequence[Tensor | None], /
    ) -> Tensor: ...


@dataclass(eq=False)
class ClipState:
    """The state of one clip during denoising. Create it with `PipelineBackbone.start_clip`.

    Attributes:
        latents: the current float32 latents (1, C, F, H, W).
        text, negative: the embeddings of the prompt and of the negative prompt, which may be empty.
        guidance_scale: the input of a guidance-distilled transformer.
        true_guidance: the classifier-free guidance scale of each step.
        experts: the index of the expert that takes each step.
        first_frame: the clean latent frame (1, C, 1, H, W) with which the clip begins.
        loras: the LoRAs that a `MixedLora` applies to this clip. Their updates are summed.
        people: the positions of the people, in a clip that shows several.
        steering: moves the latents toward the person's face at some steps.
        done: the number of finished steps.
    """

    latents: Tensor
    scheduler: EvenStepsScheduler
    text: TextEmbeddings
    negative: TextEmbeddings
    guidance_scale: float
    true_guidance: list[float]
    experts: list[int]
    first_frame: Tensor | None = None
    loras: tuple[LoraWeights, ...] = ()
    people: People | None = None
    steering: Steers | None = None
    done: int = 0

    @property
    def steps(self) -> int:
        """The total number of steps."""
        return len(self.experts)

    @property
    def expert(self) -> int | None:
        """The index of the expert that takes the next step, or None if the clip is finished."""
        return self.experts[self.done] if self.done < self.steps else None

    @property
    def sigma(self) -> float:
        """The current noise level, from 1 down to 0."""
        return float(self.scheduler.sigmas[self.done])

    def resume(self, latents: Tensor, expert: int) -> None:
        """Skip the steps of the experts before `expert`, whose result is `latents`. Call this before any step."""
        self.latents = latents
        self.done = sum(earlier < expert for earlier in self.experts)
        self.scheduler.set_begin_index(self.done)

    def advance(
        self,
        velocity: Tensor,
        backbone: Denoiser,
        vae_lock: AbstractContextManager[object] = _NO_LOCK,
        decode: Callable[[Tensor], np.ndarray] | None = None,
    ) -> None:
        """Take one step along `velocity` (1, C, F, H, W). Then locate the people and steer, if either is due.

        Args:
            vae_lock: held while the backbone's VAE decodes the predicted clip.
            decode: replaces `backbone.decode`, for example to use several GPUs.

        Raises:
            PeopleNotFound: the clip shows too few people.
            GenerationError: the predicted clip cannot be decoded.
            GpuMemoryError: decoding or steering ran out of memory.
        """
        timestep = self.scheduler.timesteps[self.done]
        self.latents = self.scheduler.step(velocity, timestep, self.latents, return_dict=False)[0]
        self.done += 1

        sigma = self.sigma
        predicted_clean = self.scheduler.clean
        if self.people is not None and self.people.is_due(sigma):
            with vae_lock, explain_out_of_memory("decoding", backbone.recipe):
                frames = (decode or backbone.decode)(predicted_clean)[0]
            self.people.locate(frames, sigma)
        if self.steering is not None and self.steering.is_due(sigma):
            with vae_lock, explain_out_of_memory("steering", backbone.recipe):
                self.latents = self.steering.move(self.latents, predicted_clean, sigma)


@dataclass(frozen=True)
class ForwardPass:
    """All inputs of one transformer call on B clips. Any process that holds the model can run it.

    Attributes:
        latents: float32 (B, C, F, H, W).
        sigma, guidance_scale: (B,), on the CPU.
        loras, first_frames: those of each clip's `ClipState`.
        apart: for each clip, the assignment of tokens to people that keeps them apart, or None if it has none.
        is_negative: whether `text` holds the negative prompts.
    """

    latents: Tensor
    sigma: Tensor
    text: TextEmbeddings
    guidance_scale: Tensor
    loras: Sequence[Sequence[LoraWeights]]
    apart: Sequence[TokenAssignment | None]
    first_frames: Sequence[Tensor | None]
    is_negative: bool = False

    @classmethod
    def from_clips(cls, clips: Sequence[ClipState], *, is_negative: bool = False) -> ForwardPass:
        """Collect the inputs for the next step of clips that have the same shape and need the same expert."""
        return cls(
            torch.cat([clip.latents for clip in clips]),
            torch.tensor([clip.sigma for clip in clips]),
            stack_text([clip.negative if is_negative else clip.text for clip in clips]),
            torch.tensor([clip.guidance_scale for clip in clips]),
            [clip.loras for clip in clips],
            [None if clip.people is None else clip.people.apart for clip in clips],
            [clip.first_frame for clip in clips],
            is_negative,
        )

    def run(self, backbone: Denoiser, lora: MixedLora | None = None) -> Tensor:
        """Return the float32 velocity (B, C, F, H, W). `lora` applies `loras`, and is needed only if there are any."""
        if lora is not None:
            token_weights = [
                None if assignment is None else assignment.shares_of(len(loras))
                for assignment, loras in zip(self.apart, self.loras)
            ]
            lora.set_rows(self.loras, token_weights)
        text = self.text.get("encoder_hidden_states")
        text_tokens = 0 if text is None else text.shape[1]
        with separate_attention(backbone.transformer, self.apart, text_tokens) if any(self.apart) else nullcontext():
            return backbone.predict_velocity(
                self.latents, self.sigma, self.text, self.guidance_scale, self.first_frames
            )


Forward = Callable[[ForwardPass], Tensor]
"""Runs a forward pass in the caller's context, such as a step cache, autocast or a group of GPUs."""


def guided_velocity(clips: Sequence[ClipState], forward: Forward) -> Tensor:
    """Predict the float32 velocity (B, C, F, H, W) of clips that have the same shape and need the same expert.

    The clips that use classifier-free guidance take a second forward pass, with their negative prompts.
    """
    velocity = forward(ForwardPass.from_clips(clips))
    guided = {row: clip for row, clip in enumerate(clips) if clip.true_guidance[clip.done] > 1}
    if guided:
        negatives = forward(ForwardPass.from_clips(list(guided.values()), is_negative=True))
        for (row, clip), negative in zip(guided.items(), negatives):
            velocity[row] = negative + clip.true_guidance[clip.done] * (velocity[row] - negative)
    return velocity


def denoise(
    clips: Sequence[ClipState], backbone: Denoiser, forward: Forward, after_step: Callable[[], None] | None = None
) -> Tensor:
    """Denoise clips that have the same shape and schedule, and return their float32 latents (B, C, F, H, W).

    A backbone that holds only one of several experts stops at the first step of another expert.
    """
    while clips[0].expert is not None and backbone.expert in (None, clips[0].expert):
        for clip, velocity in zip(clips, guided_velocity(clips, forward).split(1)):
            clip.advance(velocity, backbone)
        if after_step is not None:
            after_step()
    return torch.cat([clip.latents for clip in clips])
