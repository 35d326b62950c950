"""The continuous batch: videos that come and go while all of them are denoised together.

Each row has its own prompt, adapters, guidance, seed, number of steps and progress. Rows whose latents have one shape
share a forward of the transformer, with two experts those on one side of their boundary; what a row becomes does not
depend on the others. Every row equals the clip that `PipelineBackbone.sample` makes: the same noise, the same
scheduler, the same true classifier-free guidance. Videos of several people are rows like all others; the linear layers
see the whole batch, and only attention takes more calls for them.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from magicid.backbones.base import Steers, TextEmbeddings, stack_text
from magicid.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.backbones.people import People, attending
from magicid.backbones.pipeline import PipelineBackbone
from magicid.errors import GenerationError, GpuMemoryError, MagicIDError
from magicid.out_of_memory import explained
from serve.schema import VideoRequest

_NEGATIVE = "negative_"  # prefix of the negative prompt's embeddings, as `encode_prompts` gives them


@dataclass(frozen=True)
class Sample:
    """A row that left the batch: its latents float32 (1, C, F, H, W), or why there are none."""

    key: str
    latents: Tensor | None = None
    error: MagicIDError | None = None


@dataclass
class _Row:
    """One video on its way."""

    key: str
    loras: tuple[LoraWeights, ...]  # what they add to the base model is summed
    text: TextEmbeddings
    negative: TextEmbeddings  # empty without true classifier-free guidance
    guidance_scale: float
    true_guidance: list[float]  # of each step
    above: list[bool]  # whether the step's noise is above the boundary between two experts
    scheduler: Any
    latents: Tensor  # float32 (1, C, F, H, W)
    steps: int
    people: People | None = None  # of a video that shows several
    steering: Steers | None = None
    done: int = 0


class BatchFull(GenerationError):
    """The batch has no row left; it passes when a video leaves."""


class BatchSampler:
    """Denoises up to `max_batch` videos together, one step of each at a time.

    `step` is for one thread. `admit`, `drop` and `progress`, and decoding in one other, may go on meanwhile.

    Args:
        backbone: with all its parts loaded. It must not be used otherwise, and carries no adapter of its own.
        compiler: backend of torch.compile for the transformer; empty: not compiled. Another identity compiles nothing
            anew; another number of rows, another shape or a higher rank than any before does, once.
    """

    def __init__(self, backbone: PipelineBackbone, *, max_batch: int, compiler: str = "") -> None:
        self._backbone, self.max_batch = backbone, max_batch
        # Any linear layer: adapters from elsewhere have more of them than the recipe's.
        self._lora = MixedLora(
            backbone.transformer,
            ".*",
            keep_ranks=bool(compiler) or backbone.recipe.backbone.compile,
            text_layers=backbone.model.text_layers,
        )
        if compiler:
            backbone.transformer.compile(backend=compiler)
        self._rows: dict[str, _Row] = {}
        self._admitting = threading.Lock()  # tokenizers are not safe for several threads
        self._decoding = threading.Lock()  # nor is the autoencoder

    def admit(
        self,
        key: str,
        request: VideoRequest,
        lora: LoraWeights | None = None,
        *further: LoraWeights,
        steering: Steers | None = None,
    ) -> None:
        """Encode the prompt and put a video into the batch; it moves with the next `step`.

        As in the pipeline, a negative prompt acts only where true classifier-free guidance is on: with Wan above
        guidance 1, with HunyuanVideo above the recipe's true_cfg_scale 1. Without one the recipe's is taken.

        Args:
            lora: acts at `request.lora_scale` times its own scale; None: the base model.
            further: are added to it, each at its own scale. With `request.people` the first adapters are a person each.
            steering: moves the clip while it is made.

        Raises:
            BatchFull: there is no row left.
            GenerationError: the key is in the batch.
            BackboneError: frames, height or width do not fit the model.
            AdapterError: an adapter has modules that are not adapted here.
            GpuMemoryError: the prompt could not be encoded; the batch is unchanged.
        """
        with self._admitting:
            if key in self._rows:
                raise GenerationError(f"video {key} is in the batch already", "admit it once")
            if len(self._rows) >= self.max_batch:
                problem = f"video {key} cannot join: the batch of {self.max_batch} is full"
                raise BatchFull(problem, "admit it when another has left")
            loras = (*([] if lora is None else [lora.scaled(request.lora_scale)]), *further)
            if request.people:  # the mean of them all, until it is known who stands where
                loras = (
                    *(each.scaled(1 / request.people) for each in loras[: request.people]),
                    *loras[request.people :],
                )
            for each in loras:
                self._lora.check(each)
            with explained("text encoding", self._backbone.recipe):
                self._rows[key] = replace(self._make_row(key, request, loras), steering=steering)

    @torch.inference_mode()
    def _make_row(self, key: str, request: VideoRequest, loras: tuple[LoraWeights, ...]) -> _Row:
        backbone = self._backbone.with_sampling(**_sampling(request))  # it keeps no prompts: there is no end of them
        text = backbone.encode_prompts([request.prompt])
        text = {name: tensor.to(backbone.device, backbone.transformer.dtype) for name, tensor in text.items()}
        generator = torch.Generator().manual_seed(request.seed)
        noise = torch.randn((1, *backbone.latent_shape()), generator=generator)
        scheduler = backbone.new_scheduler()  # the row's own, set as the pipeline sets it
        backbone.model.set_steps(scheduler, request.steps)
        scheduler.set_begin_index(0)
        above = [float(step) >= 1000 * backbone.boundary for step in scheduler.timesteps]
        sampling, model = backbone.recipe.sampling, backbone.model
        return _Row(
            key,
            loras,
            {name: tensor for name, tensor in text.items() if not name.startswith(_NEGATIVE)},
            {name.removeprefix(_NEGATIVE): tensor for name, tensor in text.items() if name.startswith(_NEGATIVE)},
            request.guidance_scale,
            [model.true_guidance(sampling, 0 if first else 1) for first in above],
            above,
            scheduler,
            noise.to(backbone.device),
            request.steps,
            backbone.people(request.people) if request.people else None,
        )

    @torch.inference_mode()
    def step(self) -> list[Sample]:
        """One denoising step of every row; those that are done leave, and those that failed, with their error.

        Rows with true classifier-free guidance take a second forward under their negative prompts. When a forward
        runs out of memory its rows are tried one by one.
        """
        groups: dict[tuple[int, ...], list[_Row]] = defaultdict(list)
        for row in list(self._rows.values()):
            groups[(*row.latents.shape, row.above[row.done])].append(row)
        return [sample for rows in groups.values() for sample in self._step(rows)]

    def _step(self, rows: list[_Row]) -> list[Sample]:
        try:
            with explained("generation", self._backbone.recipe):
                velocity = self._guided_velocity(rows)
        except GpuMemoryError as error:
            if len(rows) == 1:
                return self._fail(rows[0], error)
        else:
            return [sample for row, own in zip(rows, velocity.split(1)) for sample in self._advance(row, own)]
        # Each row may fit alone. The retry comes after the `except` block, whose exception refers to the failed batch.
        return [sample for row in rows for sample in self._step([row])]

    def _advance(self, row: _Row, velocity: Tensor) -> list[Sample]:
        """Take one Euler step of a row. Return its sample if it is finished or has failed."""
        try:
            with explained("generation", self._backbone.recipe):
                if not velocity.isfinite().all():
                    raise GenerationError(
                        f"video {row.key} became NaN or infinite at step {row.done + 1} of {row.steps}",
                        "check the adapters, lower their scales, or use another precision",
                    )
                timestep = row.scheduler.timesteps[row.done]
                row.latents = row.scheduler.step(velocity, timestep, row.latents, return_dict=False)[0]
                row.done += 1
                self._look(row, velocity)
        except MagicIDError as error:
            return self._fail(row, error)
        return self._leave(row, Sample(row.key, row.latents)) if row.done == row.steps else []

    def _look(self, row: _Row, velocity: Tensor) -> None:
        """Locate the people in the clip that the model predicts, and steer the clip, if either is due.

        Raises:
            PeopleNotFound: the clip shows too few people.
            GenerationError: the predicted clip cannot be decoded.
            GpuMemoryError: decoding or steering ran out of memory.
        """
        sigma, recipe = float(row.scheduler.sigmas[row.done]), self._backbone.recipe
        clean = row.latents - sigma * velocity
        if row.people is not None and row.people.is_due(sigma):
            with self._decoding, explained("decoding", recipe):
                frames = self._backbone.decode(clean)[0]
            row.people.look(frames, sigma)
        if row.steering is not None and row.steering.is_due(sigma):
            with self._decoding, explained("steering", recipe):
                row.latents = row.steering.move(row.latents, clean, sigma)

    def _fail(self, row: _Row, error: MagicIDError) -> list[Sample]:
        """Take a row out with its error. The error loses its traceback, whose frames would keep tensors alive."""
        if isinstance(error, GpuMemoryError):
            smaller = "request a smaller video" + (" or steering 0" if row.steering else "")
            error = GpuMemoryError(
                f"video {row.key} does not fit into memory: {error.problem}",
                f"{smaller}, or on the server {error.action}",
            )
        error.__traceback__ = error.__context__ = error.__cause__ = None
        return self._leave(row, Sample(row.key, error=error))

    def _leave(self, row: _Row, sample: Sample) -> list[Sample]:
        """Take a row out; no sample of it when it was dropped meanwhile."""
        if self._rows.get(row.key) is not row:
            return []
        self.drop(row.key)
        return [sample]

    def _guided_velocity(self, rows: Sequence[_Row]) -> Tensor:
        """Velocity float32 (B, C, F, H, W) of rows of one shape, with true classifier-free guidance where it is on."""
        velocity = self._velocity(rows, [row.text for row in rows])
        guided = [number for number, row in enumerate(rows) if row.negative]
        if guided:
            chosen = [rows[number] for number in guided]
            unconditional = self._velocity(chosen, [row.negative for row in chosen])
            scales = [row.true_guidance[row.done] for row in chosen]
            scale = torch.tensor(scales, device=velocity.device).view(-1, 1, 1, 1, 1)
            velocity[guided] = unconditional + scale * (velocity[guided] - unconditional)
        return velocity

    def _velocity(self, rows: Sequence[_Row], texts: Sequence[TextEmbeddings]) -> Tensor:
        """One forward under these texts."""
        apart = [None if row.people is None else row.people.apart for row in rows]
        shares = [None if one is None else one.shares_of(len(row.loras)) for one, row in zip(apart, rows)]
        self._lora.set_rows([row.loras for row in rows], shares)
        with attending(self._backbone.transformer, apart) if any(apart) else nullcontext():
            return self._backbone.predict_velocity(
                torch.cat([row.latents for row in rows]),
                torch.stack([row.scheduler.sigmas[row.done] for row in rows]),
                stack_text(texts),
                torch.tensor([row.guidance_scale for row in rows]),
            )

    def drop(self, key: str) -> None:
        """Take a video out of the batch, if it is there; its computing ends with the step under way."""
        self._rows.pop(key, None)

    def progress(self) -> dict[str, int]:
        """Denoising steps done of each video in the batch, in per cent, 0..99."""
        return {row.key: 100 * row.done // row.steps for row in list(self._rows.values())}

    @property
    def swaps(self) -> int:
        """How often a row of the batch got other adapters, since the start."""
        return self._lora.swaps

    def decode_all(self, finished: Sequence[tuple[Tensor, VideoRequest]]) -> list[np.ndarray]:
        """Finished videos, uint8 RGB (F, H, W, 3); on a CPU those of one shape together, which takes half the time.

        On a GPU one after another: little would be gained, and memory is what limits the size of a batch.

        Raises:
            GenerationError: a video is not finite or does not have the requested size.
            GpuMemoryError: decoding ran out of memory.
        """
        groups: dict[tuple[int, ...], list[int]] = defaultdict(list)
        for number, (latents, _) in enumerate(finished):
            groups[tuple(latents.shape) if latents.device.type == "cpu" else (number,)].append(number)
        videos: dict[int, np.ndarray] = {}
        for numbers in groups.values():
            with self._decoding, explained("decoding", self._backbone.recipe):
                clips = self._backbone.decode(torch.cat([finished[number][0] for number in numbers]))
            videos |= dict(zip(numbers, clips))
        for number, (_, request) in enumerate(finished):
            shape, expected = videos[number].shape, (request.frames, request.height, request.width, 3)
            if shape != expected:
                raise GenerationError(f"a clip has the shape {shape}, not {expected}", "correct frames and size")
        return [videos[number] for number in range(len(finished))]


def _sampling(request: VideoRequest) -> dict[str, Any]:
    """The request's sampling settings, in the recipe's names."""
    names = ("frames", "height", "width", "fps", "steps", "guidance_scale")
    changes = {name: getattr(request, name) for name in names}
    if request.negative_prompt is not None:
        changes["negative_prompt"] = request.negative_prompt
    return changes
