"""Continuous batching: videos are denoised together one step at a time, and may join or leave between steps.

Each video is one row of the batch, with its own prompt, adapters, guidance, seed, schedule and progress. Rows with
the same latent shape share a forward pass of the transformer, even if only some of them are fast. In a model with two
experts, such as Wan 2.2, they must also need the same expert.

A row's result does not depend on the other rows. It equals the result of `PipelineBackbone.sample`, because both take
their steps with `magicid.models.backbones.denoising`. A video with several people or a given first frame is an ordinary
row.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from magicid.errors import GenerationError, GpuMemoryError, MagicIDError
from magicid.models.backbones.base import Steers
from magicid.models.backbones.denoising import ClipState, denoise, guided_velocity
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.people import scale_for_average
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.videos._generation.model import LocalModel
from magicid.videos._generation.request import VideoRequest


@dataclass(frozen=True)
class Sample:
    """The result of denoising one video: either its latents or the error that stopped it.

    The latents are float32 and have the shape (1, channels, frames, height, width).
    """

    key: str
    latents: Tensor | None = None
    error: MagicIDError | None = None


class BatchFull(GenerationError):
    """The batch already holds its maximum number of videos. Room becomes free when a video finishes."""


class FastUnavailable(GenerationError):
    """A fast video was requested from a sampler that has no distillation LoRA."""


class BatchSampler:
    """Denoises up to `max_batch` videos together, one step of each at a time.

    Call `step` from one thread only. `admit`, `drop`, `progress` and one decoding thread may run concurrently with it.

    Args:
        backbone: A backbone with all components loaded and no adapter. The sampler must be its only user.
            With `backbone.compile`, each new batch size, shape or highest LoRA rank compiles the blocks once more.
            Switching adapters does not.
        distillation: The recipe's distillation LoRA, which is added to fast videos. None disables fast mode.
        model: Runs the backbone's passes, by default in this process. A replica with several GPUs passes its `Leader`.
            `step` and `decode_all` then raise `RankFailure` if a rank fails or runs out of memory.
    """

    def __init__(
        self,
        backbone: PipelineBackbone,
        *,
        max_batch: int,
        distillation: LoraWeights | None = None,
        model: LocalModel | None = None,
    ) -> None:
        self._backbone = backbone
        self.max_batch = max_batch
        self._distillation = distillation
        self._model = model or LocalModel(backbone)
        self._lora = self._model.lora
        self._rows: dict[str, ClipState] = {}
        self._admitting = threading.Lock()  # Tokenizers are not thread-safe.
        self._decoding = threading.Lock()  # The autoencoder is not thread-safe either.

    def admit(
        self,
        key: str,
        request: VideoRequest,
        lora: LoraWeights | None = None,
        *further: LoraWeights,
        steering: Steers | None = None,
        first_frame: np.ndarray | None = None,
    ) -> None:
        """Encode the prompt and add a video to the batch. Denoising starts with the next `step`.

        As in the diffusers pipeline, a negative prompt has an effect only with classifier-free guidance. Wan uses that
        guidance if the guidance scale exceeds 1. HunyuanVideo uses it if the recipe's `true_cfg_scale` exceeds 1. If
        the request has no negative prompt, the recipe's negative prompt is used.

        Args:
            lora: The first adapter, whose scale is multiplied by `request.lora_scale`; None for the base model.
            further: More adapters, each at its own scale. The first `request.people` adapters render one person each.
            steering: Steers the clip toward its people's faces during denoising.
            first_frame: The uint8 RGB frame (height, width, 3) with which the video begins.

        Raises:
            BatchFull: The batch has no free row.
            GenerationError: The key is already in the batch.
            FastUnavailable: The request is for a fast video, but the sampler has no distillation LoRA.
            BackboneError: The model does not support the frame count, height, width or first frame.
            AdapterError: An adapter targets modules that this transformer does not adapt.
            GpuMemoryError: The prompt or the first frame could not be encoded. The batch is unchanged.
        """
        with self._admitting:
            if key in self._rows:
                raise GenerationError(f"video {key} is in the batch already", "admit it once")
            if len(self._rows) >= self.max_batch:
                problem = f"video {key} cannot join: the batch of {self.max_batch} is full"
                raise BatchFull(problem, "admit it when another has left")
            loras = (*([] if lora is None else [lora.scaled(request.lora_scale)]), *further)
            self._rows[key] = self._new_row(request, loras, steering, first_frame)

    @torch.inference_mode()
    def sample(
        self,
        request: VideoRequest,
        loras: tuple[LoraWeights, ...],
        steering: Steers | None,
        first_frame: np.ndarray | None,
        cache: str = "",
    ) -> Tensor:
        """Take all steps of one video while the batch is empty, and return its latents (1, C, F, H, W).

        Args:
            loras: The video's adapters, each at its own scale.
            cache: The name of a step cache. It applies only to a standard, unsteered video of one person.

        Raises:
            MagicIDError: The errors of `admit` and `ClipState.advance`.
        """
        row = self._new_row(request, loras, steering, first_frame)
        may_cache = not (request.people or request.is_fast or steering)
        with (
            explain_out_of_memory("generation", self._backbone.recipe),
            self._backbone.step_cache(cache if may_cache else "", self._model.forward) as forward,
        ):
            return denoise([row], self._backbone, forward)

    def _new_row(
        self,
        request: VideoRequest,
        loras: tuple[LoraWeights, ...],
        steering: Steers | None,
        first_frame: np.ndarray | None,
    ) -> ClipState:
        if request.people:  # Average the people's adapters until their positions are known.
            loras = (*scale_for_average(request.with_strangers(loras[: request.people])), *loras[request.people :])
        if request.is_fast:
            if self._distillation is None:
                raise FastUnavailable("this replica has no distillation LoRA", "see the log of its start")
            loras = (*loras, self._distillation)
        for adapter in loras:
            self._lora.check(adapter)
        row = self._start(request, first_frame)
        row.loras = loras
        row.steering = steering
        return row

    @torch.inference_mode()
    def _start(self, request: VideoRequest, first_frame: np.ndarray | None) -> ClipState:
        # Each row gets a copy of the backbone, so that prompts are not cached without bound.
        backbone = self._backbone.with_quality(request.quality).with_sampling(**_sampling(request))
        with explain_out_of_memory("text encoding", self._backbone.recipe):
            row = backbone.start_clip(backbone.encode_prompts([request.prompt]), request.seed)
            row.people = backbone.people(request.people + len(request.strangers)) if request.people else None
        if first_frame is not None:
            with self._decoding, explain_out_of_memory("video encoding", self._backbone.recipe):
                row.first_frame = backbone.encode_first_frame(first_frame)
        return row

    @torch.inference_mode()
    def step(self) -> list[Sample]:
        """Run one denoising step for every video in the batch. Remove and return the videos that finished or failed.

        Videos with classifier-free guidance need a second forward pass with their negative prompts. If a forward pass
        runs out of memory, its videos are retried one at a time.
        """
        groups: dict[tuple[torch.Size, int | None], dict[str, ClipState]] = defaultdict(dict)
        for key, row in self._rows.copy().items():
            groups[row.latents.shape, row.expert][key] = row
        return [sample for rows in groups.values() for sample in self._step(rows)]

    def _step(self, rows: dict[str, ClipState]) -> list[Sample]:
        try:
            with explain_out_of_memory("generation", self._backbone.recipe):
                velocities = guided_velocity(list(rows.values()), self._model.forward).split(1)
        except GpuMemoryError as error:
            if len(rows) == 1:
                [(key, row)] = rows.items()
                return self._fail(key, row, error)
        else:
            return [
                sample for key, velocity in zip(rows, velocities) for sample in self._advance(key, rows[key], velocity)
            ]
        # Each row may fit alone. The retry comes after the `except` block, whose exception refers to the failed batch.
        return [sample for key, row in rows.items() for sample in self._step({key: row})]

    def _advance(self, key: str, row: ClipState, velocity: Tensor) -> list[Sample]:
        """Apply one step to a video. Return `[sample]` if it finished or failed, and otherwise an empty list."""
        try:
            with explain_out_of_memory("generation", self._backbone.recipe):
                if not velocity.isfinite().all():
                    raise GenerationError(
                        f"video {key} became NaN or infinite at step {row.done + 1} of {row.steps}",
                        "check the adapters, lower their scales, or use another precision",
                    )
                row.advance(velocity, self._backbone, self._decoding, self._model.decode)
        except MagicIDError as error:
            return self._fail(key, row, error)
        return self._remove_row(row, Sample(key, row.latents)) if row.done == row.steps else []

    def _fail(self, key: str, row: ClipState, error: MagicIDError) -> list[Sample]:
        """Remove a failed video from the batch and return its error as a `Sample` in a list.

        The error's traceback is cleared, because its stack frames would keep tensors in memory.
        """
        if isinstance(error, GpuMemoryError):
            smaller = "request a smaller video" + (" or steering 0" if row.steering else "")
            error = GpuMemoryError(
                f"video {key} does not fit into memory: {error.problem}",
                f"{smaller}, or on the server {error.action}",
            )
        error.__traceback__ = error.__context__ = error.__cause__ = None
        return self._remove_row(row, Sample(key, error=error))

    def _remove_row(self, row: ClipState, sample: Sample) -> list[Sample]:
        """Remove a video from the batch and return `[sample]`. Return an empty list if it was already dropped."""
        if self._rows.get(sample.key) is not row:
            return []
        self.drop(sample.key)
        return [sample]

    def drop(self, key: str) -> None:
        """Remove a video from the batch if it is there. A step that is already running still computes it."""
        self._rows.pop(key, None)

    def clear_adapters(self) -> None:
        """Remove the sampler's copies of adapters from all GPUs. Call this between steps; the batch is not affected."""
        self._model.clear_adapters()

    def progress(self) -> dict[str, int]:
        """Return the percentage of denoising steps done, from 0 to 99, for each video in the batch."""
        return {key: 100 * row.done // row.steps for key, row in self._rows.copy().items()}

    @property
    def swaps(self) -> int:
        """The total number of times that a row of the batch has switched to different adapters."""
        return self._lora.swaps

    def decode_all(self, finished: Sequence[tuple[Tensor, VideoRequest]]) -> list[np.ndarray]:
        """Decode finished latents into uint8 RGB videos of shape (frames, height, width, 3).

        On a CPU, videos of one shape are decoded together, which halves the time. On a GPU they are decoded one at a
        time, because batching would gain little and memory limits the batch size.

        Raises:
            GenerationError: A video contains NaN or infinite values, or does not have the requested size.
            GpuMemoryError: Decoding ran out of memory.
        """
        groups: dict[tuple[int, ...], list[int]] = defaultdict(list)
        for number, (latents, _) in enumerate(finished):
            groups[tuple(latents.shape) if latents.device.type == "cpu" else (number,)].append(number)
        videos: dict[int, np.ndarray] = {}
        for numbers in groups.values():
            with self._decoding, explain_out_of_memory("decoding", self._backbone.recipe):
                clips = self._model.decode(torch.cat([finished[number][0] for number in numbers]))
            videos |= dict(zip(numbers, clips))
        for number, (_, request) in enumerate(finished):
            shape = videos[number].shape
            expected = (request.frames, request.height, request.width, 3)
            if shape != expected:
                raise GenerationError(f"a clip has the shape {shape}, not {expected}", "correct frames and size")
        return [videos[number] for number in range(len(finished))]


def _sampling(request: VideoRequest) -> dict[str, object]:
    """Return the request's sampling parameters under the names of the recipe's `sampling` keys.

    A fast video's steps and guidance are left out, because they belong to the LoRA that this replica has loaded.
    """
    names = ["frames", "height", "width", "fps", *([] if request.is_fast else ["steps", "guidance_scale"])]
    changes = {name: getattr(request, name) for name in names}
    if request.negative_prompt is not None:
        changes["negative_prompt"] = request.negative_prompt
    return changes
