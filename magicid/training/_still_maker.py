"""Generates, scores and stores the stills of one person's SFT, between the steps of a training worker.

Stills are single sample images, which show during supervised fine-tuning (SFT) whether the adapter learns the face.

Every worker takes the same forward passes, as ZeRO-3 requires. Rank 0 alone reads, decodes, scores and writes. A
failure is logged and stored in place of the stills, and the training continues. Only a failed forward pass on a
sharded model ends the worker, because the other workers are waiting for its shards. The training then resumes.

A model with two experts trains them one after the other, and an image needs both. The finished high-noise expert
therefore denoises each still's first part once, and the low-noise expert completes it at every interval. The stills
at step 0 need both experts untrained, so they are missing if the training resumes in between.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from magicid import storage
from magicid.clips.wanted import text_settings_sha256
from magicid.errors import GenerationError, cause
from magicid.models.backbones.base import TextEmbeddings, stack_text
from magicid.rewards.identity import IdentityReward, identity_reward
from magicid.runs import stills
from magicid.runs.directory import Run, text_uri
from magicid.runs.stills import Still, StillSet
from magicid.training.pairs import read_text
from magicid.training.stills import denoise, still_prompts

if TYPE_CHECKING:
    from magicid.models.backbones.pipeline import PipelineBackbone
    from magicid.training.engine import Engine
    from magicid.training.loggers import Curves

MAX_ATTEMPTS = 2  # so that stills which crash the process do not use up the training's own attempts
UNFINISHED = "they are being generated, or their process was interrupted"

_log = logging.getLogger(__name__)

Prompted = list[tuple[str, TextEmbeddings]]


class WorkersOutOfStepError(RuntimeError):
    """A worker has left a forward pass that needs all workers. It is no MagicIDError, so the training is retried."""


class StillMaker:
    """Makes the stills of one SFT training. All workers must make the same calls.

    Args:
        steps: the number of SFT steps of each expert.
        load_models: returns a backbone with the VAE, and the face recogniser. It is called only when they are needed.
    """

    def __init__(
        self,
        engine: Engine,
        backbone: PipelineBackbone,
        run: Run,
        identity_id: str,
        steps: int,
        curves: Curves,
        load_models: Callable[[], tuple[PipelineBackbone, IdentityReward]],
    ) -> None:
        self._engine = engine
        self._backbone = backbone
        self._run = run
        self._identity_id = identity_id
        self._steps = steps
        self._curves = curves
        self._load_models = load_models
        self._due_steps = backbone.recipe.stills.due_steps(steps)
        self._last_expert = len(backbone.model.experts) - 1
        self._is_sharded = backbone.recipe.trainer.zero_stage == 3 and engine.world_size > 1
        self._attempts: dict[int, int] = {}  # by step, including the current attempt
        # The high-noise expert's result for each still, by whether that expert was trained.
        self._starts: dict[bool, list[Tensor]] = {}

    def before_expert(self) -> None:
        """Do the work that needs the untrained expert in memory."""
        if 0 in self._due_steps:
            self._start_or_make(0)

    def after_step(self, step: int) -> None:
        """Make stills if they are due after this step. The last step is left to `after_expert`."""
        if step in self._due_steps[:-1] and self._backbone.expert == self._last_expert:
            self._make(step)

    def after_expert(self) -> None:
        """Do the work that needs the finished LoRA of the expert in memory, also if it came from a checkpoint."""
        if self._due_steps:
            self._start_or_make(self._steps)

    def _start_or_make(self, step: int) -> None:
        if self._backbone.expert == self._last_expert:
            self._make(step)
        elif prompted := self._on_all_workers(self._read_prompts):
            with self._tolerating_failure():
                self._starts[step > 0] = self._denoise(prompted)

    def _make(self, step: int) -> None:
        if not (prompted := self._on_all_workers(lambda: self._begin(step), step)):
            return
        with self._tolerating_failure(step):
            starts = self._starts.get(step > 0)
            if self._last_expert and not starts:
                raise GenerationError("the high-noise expert did not start them", "see the worker's log")
            latents = self._denoise(prompted, starts)
            if self._engine.rank == 0:
                self._finish(step, [prompt for prompt, _ in prompted], latents)

    def _on_all_workers(self, read: Callable[[], Prompted], step: int | None = None) -> Prompted:
        """Call `read` on rank 0 and return its result everywhere, so that all workers generate stills or none does."""
        prompted: Prompted = []
        if self._engine.rank == 0:
            with self._tolerating_failure(step):
                prompted = read()
        return list(self._engine.broadcast_object(prompted))

    def _begin(self, step: int) -> Prompted:
        """Record an attempt at this step's stills and return their prompts, or [] if none is left or needed."""
        earlier = [stored for stored in stills.read(self._run, self._identity_id) if stored.step == step]
        attempts = sum(stored.attempts for stored in earlier if stored.error)
        has_baseline = step == 0 and any(stored.stills for stored in earlier)  # A restart would not change them.
        if attempts >= MAX_ATTEMPTS or has_baseline:
            return []
        self._attempts[step] = attempts + 1
        self._store_error(step, UNFINISHED)
        return self._read_prompts()

    def _store_error(self, step: int, error: str) -> None:
        stills.store(self._run, self._identity_id, StillSet(step, error=error, attempts=self._attempts.get(step, 1)))

    def _read_prompts(self) -> Prompted:
        """Return each still's prompt with the embeddings that were stored when the photos were encoded."""
        recipe = self._backbone.recipe
        settings_sha256 = text_settings_sha256(recipe, self._run.stored_base_sha256() or self._backbone.base_sha256)
        prompts = still_prompts(recipe.stills, self._run.identity(self._identity_id).class_word)
        uris = [text_uri(prompt, settings_sha256) for prompt in prompts]
        if not all(map(self._run.has, uris)):
            raise GenerationError("their prompts were not encoded with the photos", "only later people get stills")
        return [(prompt, read_text(self._run.location, uri)) for prompt, uri in zip(prompts, uris)]

    def _denoise(self, prompted: Prompted, starts: list[Tensor] | None = None) -> list[Tensor]:
        """Return each still's latents. It has the same seed at every step, so that only the adapter differs."""
        # As in training, gradient checkpointing means that memory is short, and that a batch holds one sample.
        batch_size = 1 if self._backbone.recipe.trainer.gradient_checkpointing else len(prompted)
        latents: list[Tensor] = []
        for first in range(0, len(prompted), batch_size):
            seeds = range(first, first + batch_size)
            text = stack_text([prompted[seed][1] for seed in seeds])
            start = torch.cat([starts[seed] for seed in seeds]) if starts else None
            try:
                latents += denoise(self._engine, self._backbone, text, seeds, start).split(1)
            except Exception as error:
                if not self._is_sharded:
                    raise
                # The cause is only logged, because a chained lack of memory would count as the person's failure.
                _log.warning("%s: the stills failed: %s", self._identity_id, storage.public_text(cause(error)))
                raise WorkersOutOfStepError("the stills failed on one of the workers that share the model") from None
        return latents

    def _finish(self, step: int, prompts: list[str], latents: list[Tensor]) -> None:
        """Decode, score and store a step's stills, and send them to the loggers."""
        decoder, faces = self._load_models()
        references = np.asarray(self._run.identity(self._identity_id).references)
        scored = []
        images = []
        for number, (prompt, clean) in enumerate(zip(prompts, latents), 1):
            pixels = decoder.decode(clean[:, :, :1])[0, 0]  # the VAEs are causal, so the first frame needs no other
            scores = [identity_reward(face.embedding[None], references) for face in faces.detect(pixels)]
            uri = stills.image_uri(self._identity_id, step, number)
            images.append(Image.fromarray(pixels))
            storage.write_bytes(self._run.path(uri), _jpeg(images[-1]))
            scored.append(Still(prompt, uri, max((score for score in scores if score is not None), default=None)))
        still_set = StillSet(step, scored)
        stills.store(self._run, self._identity_id, still_set)
        self._curves.log_stills(self._last_expert * self._steps + step, still_set.likeness, images)

    @contextmanager
    def _tolerating_failure(self, step: int | None = None) -> Iterator[None]:
        """Log any error of the block instead of raising it, and store it as the outcome of `step` if there is one."""
        try:
            yield
        except WorkersOutOfStepError:
            raise
        except Exception as error:
            problem = storage.public_text(cause(error))
            _log.warning("%s: the stills failed, and the training continues: %s", self._identity_id, problem)
            if step is not None and self._engine.rank == 0:
                with suppress(Exception):  # the storage itself may be the cause
                    self._store_error(step, problem)


def _jpeg(image: Image.Image) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "JPEG", quality=95, subsampling=0)
    return buffer.getvalue()
