"""Defines one pipeline stage per model. Each takes a block of clip rows and returns them with more columns.

| stage           | reads                     | adds                                                        |
|-----------------|---------------------------|-------------------------------------------------------------|
| GenerateClips   | prompt, seed, adapter_uri | video_uri, latents_uri, text_uri, attempts, error           |
| Score<Reward>   | video_uri, prompt         | the reward or its error; one stage for each reward          |
| MeasureClips    | video_uri, prompt         | a MetricRow beside the clip                                 |

The last stage writes the rows to the run directory and returns a summary to the driver (rows.py). Rewards are computed
for the clips that are used to choose preference pairs or an adapter, and metrics for the evaluation clips. A scorer
passes on unchanged any clip that it need not score, so one pipeline handles both kinds and loads the video model only
once. Rows contain no pixels, only each video's URI and SHA-256.

If a clip is at fault, the reason is stored in its row and the job continues. On GPUs, a second GPU decides that
(`runtime/trials.py`). A clip that hangs or exhausts host memory kills its process, and is abandoned after its last
attempt. Each stage imports its model's libraries in `setup`, because importing the libraries of all stages would cost
every process several seconds.

Stages report each clip's outcome to a *referee*, which forwards it to the actor that watches the job's GPUs (the
supervisor). A plain `Referee()` forwards nothing.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from magicid import storage, video_models
from magicid._faults import Rejection, reading_input, retry_outages
from magicid.clips.model_lock import ModelLock
from magicid.clips.mp4 import Frames, decode_mp4
from magicid.clips.wanted import FAST_SUFFIX
from magicid.errors import AdapterError, IdentityError, MagicIDError, RewardError, StorageError, error_message
from magicid.models import out_of_memory
from magicid.models.backbones import PARTS
from magicid.recipe import Pool, Recipe
from magicid.recipe.needed import rates_still_copies
from magicid.rewards import registry
from magicid.rewards.base import Reward
from magicid.rewards.built_in import BUILT_IN
from magicid.rewards.person import PersonReward
from magicid.runs._fault_rule import FaultRule
from magicid.runs._referee import Referee, referee, refereed_by
from magicid.runs.attempts import Attempts, clip_key
from magicid.runs.directory import Run, identity_uri
from magicid.schema import EVALUATION_CLIP, REWARD_NAMES, STATIC_CLIP, Clip, ScoredClip
from ray_jobs.clips.overlap import Overlap, overlaps, own_stream
from ray_jobs.clips.rows import MeasuredClip, deduplicate_rows, is_measured, keep, metric_row
from ray_jobs.runtime import process_limits, worker_activity
from ray_jobs.runtime.cluster import own_device
from ray_jobs.runtime.imports import preload
from ray_jobs.runtime.ray_data import pack_block, unpack_block

_log = logging.getLogger(__name__)
_last_decoded = threading.local()


def _decode_once(video: bytes) -> tuple[Frames, int]:
    """Decode an MP4, unless this thread has just done so for an earlier stage. The frames must not be changed."""
    kept = vars(_last_decoded)
    key = storage.sha256_bytes(video)
    if key not in kept:
        kept.clear()
        kept[key] = decode_mp4(video)
    frames, fps = kept[key]
    return frames, fps


class ClipStage:
    """Base class of the stages that generate or score clips. A stage must preserve the order of the clips in a block.

    Args:
        job: the id of this driver process, under which attempts are counted.
        last: whether this is the last stage, which stores the rows.
    """

    name = ""  # the class's name: Ray Data subclasses the class, so `type(self)` has another one
    pool = ""  # the section of the recipe's `resources` that says what the stage needs
    gpu_stage: str | None = None  # its name in out-of-memory errors; None: torch runs none of it
    torch_modules: tuple[str, ...] = ()  # the modules that `setup` imports and that need torch

    def __init__(self, recipe: Recipe, run: Run, job: str, last: bool = False) -> None:
        self.recipe = recipe
        self.run = run
        self.job = job
        self.last = last
        self.device = own_device()
        self.model_lock = ModelLock()  # a `StageGroup` takes it for each clip
        self.rule = FaultRule(run.location)
        if self.torch_modules:
            preload(*self.torch_modules)
            process_limits.limit_threads(recipe.resources.threads)
        with self.on_gpu():
            self.setup()
        process_limits.limit_memory(recipe.fleet.memory_limit_gib)

    @classmethod
    def resources(cls, recipe: Recipe) -> Pool:
        """Return the resources of a process that runs only this stage."""
        return getattr(recipe.resources, cls.pool)

    @classmethod
    def gpu_share(cls, recipe: Recipe) -> float:
        """Return the fraction of one GPU that the stage needs; 0 if it runs on the CPU."""
        return float(cls.resources(recipe).gpus)

    @classmethod
    def model_keys(cls, recipe: Recipe) -> list[str]:
        """Return the recipe keys, or whole sections, that name the models which the stage loads."""
        return []

    def on_gpu(self) -> AbstractContextManager[None]:
        """Return a context that turns torch's out-of-memory error into a `GpuMemoryError` about this stage."""
        return out_of_memory.explain_out_of_memory(self.gpu_stage, self.recipe) if self.gpu_stage else nullcontext()

    @contextmanager
    def timed(self, seconds: dict[str, float]) -> Iterator[None]:
        """Enforce the time limit for one clip, and store the elapsed time in `seconds` under the stage's name."""
        began = time.perf_counter()
        with process_limits.time_limit(self.recipe.fleet.clip_limit_s):
            yield
        seconds[self.name] = time.perf_counter() - began

    def setup(self) -> None:
        """Load the model."""

    @classmethod
    def concerns(cls, recipe: Recipe, clip: Clip) -> bool:
        """Return whether this stage has work to do on the clip."""
        return True

    def process(self, clips: list[Any]) -> Iterator[ScoredClip]:
        """Yield each clip, in order, with the columns that this stage adds."""
        raise NotImplementedError(f"{self.name} must map its clips")

    def __call__(self, batch: pa.Table) -> pa.Table:
        results = list(self.process(unpack_block(batch)))
        return pack_block(retry_outages(lambda: keep(self.run, results)) if self.last and results else results)


class Scorer(ClipStage):
    """Base class of the stages that score one clip at a time.

    If scoring a clip raises an error or repeatedly crashes the process, the clip gets an error message instead of a
    score.
    """

    @functools.cached_property
    def _stream(self) -> Callable[[], AbstractContextManager[object]]:
        return own_stream(self.device)

    def process(self, clips: list[ScoredClip]) -> Iterator[ScoredClip]:
        attempts = Attempts(self.run, self.job, self.recipe.repository.attempts)
        for clip in clips:
            if not self.concerns(self.recipe, clip):
                yield clip
                continue
            seconds = dict(clip.seconds)
            key = clip_key(self.name, clip)
            try:
                with attempts.trying(key):
                    scored = retry_outages(functools.partial(self._read_and_score, clip, seconds))
                self.rule.succeeded(key)
            except Exception as error:
                self.rule.failed(error, key, [clip.identity_id])
                scored = self.failed(clip, error_message(error))
            yield dataclasses.replace(scored, seconds=seconds)

    def _read_and_score(self, clip: ScoredClip, seconds: dict[str, float]) -> ScoredClip:
        with self.timed(seconds), self.on_gpu(), self._stream():
            return self.score(clip, *self._frames(clip))

    def score(self, clip: ScoredClip, frames: np.ndarray, fps: int) -> ScoredClip:
        """Return the clip with this stage's scores added. The caller handles any error that this raises.

        Args:
            frames: the clip's pixels, uint8 with the shape (frames, height, width, 3).
        """
        raise NotImplementedError(f"{self.name} must score a clip")

    def failed(self, clip: ScoredClip, reason: str) -> ScoredClip:
        """Return the clip with `reason` in this stage's error column."""
        raise NotImplementedError(f"{self.name} must record a failure")

    def _frames(self, clip: Clip) -> tuple[np.ndarray, int]:
        """Read a clip, verify its SHA-256, and return its frames and frame rate."""
        if clip.error is not None or clip.video_uri is None:
            raise Rejection(f"clip {clip.clip_id} was not made: {clip.error}", "see its row")
        data = storage.read_bytes(self.run.path(clip.video_uri))
        if storage.sha256_bytes(data) != clip.video_sha256:
            raise RewardError(f"{clip.video_uri} differs from its hash", "remove the file and run again")
        return _decode_once(data)


class GenerateClips(ClipStage):
    """Generates clips with the video model, and reuses those that are already in storage."""

    name = "GenerateClips"
    pool = "generator"
    gpu_stage = "generation"
    torch_modules = ("magicid.models.backbones.pipeline",)
    parts: tuple[str, ...] = PARTS

    @classmethod
    def model_keys(cls, recipe: Recipe) -> list[str]:
        return ["backbone.path", "fast.lora"]

    def setup(self) -> None:
        from magicid.clips.generation import Generator
        from ray_jobs.runtime.gpu_time_limits import GpuTimeLimits

        self.generator = Generator(
            self.recipe,
            self.run,
            job=self.job,
            device=self.device,
            parts=self.parts,
            decode=_decode_once,
            on_error=lambda clip, error: self.rule.failed(error, clip.clip_id, [clip.identity_id]),
            keeps_all_latents=self.recipe.trainer.keep_files,
            on_compile=process_limits.allow_for_compilation,
        )
        self.model_lock = self.generator.model_lock
        self._limit_s = GpuTimeLimits(self.recipe, self.device).clip()

    def process(self, clips: list[Clip]) -> Iterator[ScoredClip]:
        for clip in clips:
            held_before = self.model_lock.held_seconds
            with process_limits.time_limit(self._limit_s):
                (made,) = self.generator.make([clip])
            if made.attempts and not made.error:  # A reused clip does not show that the model works.
                self.rule.succeeded(clip.clip_id)
            # While this clip is encoded and stored, the next clip pays for the GPU.
            seconds = {self.name: self.model_lock.held_seconds - held_before}
            worker_activity.item_finished()
            yield ScoredClip(**vars(made), seconds=seconds, definition=self.recipe.rewards.definition)


class EncodePhotos(GenerateClips):
    """Replaces `GenerateClips` in a pass that has only photos, which need no transformer.

    It also encodes the prompts of the stills that SFT generates, because a training worker has no text encoder.
    """

    parts = ("vae", "text")

    def process(self, clips: list[Clip]) -> Iterator[ScoredClip]:
        from magicid.training.stills import still_prompts

        for identity_id in {clip.identity_id for clip in clips if clip.identity_id and self.recipe.stills.times}:
            try:
                for prompt in still_prompts(self.recipe.stills, self.run.identity(identity_id).class_word):
                    with process_limits.time_limit(self._limit_s):
                        retry_outages(functools.partial(self.generator.store_prompt, prompt))
            except Exception as error:  # the person trains without stills
                self.rule.raise_unless_items_fault(error)
                _log.warning("%s: the stills' prompts could not be encoded: %s", identity_id, error_message(error))
        yield from super().process(clips)


class ScoreReward(Scorer):
    """Computes the reward that `pool` names. `scorer_of` creates the subclass for each reward."""

    @classmethod
    def resources(cls, recipe: Recipe) -> Pool:
        return registry.declared(recipe)[cls.pool].pool(recipe)

    @classmethod
    def model_keys(cls, recipe: Recipe) -> list[str]:
        return [registry.declared(recipe)[cls.pool].location(recipe)[0]]

    @classmethod
    def concerns(cls, recipe: Recipe, clip: Clip) -> bool:
        if clip.kind == EVALUATION_CLIP and cls.pool not in REWARD_NAMES:  # No metric shows an extra reward's effect.
            return is_measured(clip)
        return clip.kind in registry.clip_kinds_by_reward(recipe).get(cls.pool, ())

    def setup(self) -> None:
        threads = process_limits.thread_count(self.recipe.resources.threads)
        self.reward = registry.declared(self.recipe)[self.pool](self.recipe, self.device, threads)
        self.photo_clips = functools.lru_cache(maxsize=16)(self._photo_clips)

    def score(self, clip: ScoredClip, frames: np.ndarray, fps: int) -> ScoredClip:
        clip = self.reward.apply(clip, frames, fps, bool(clip.still_uri) and self._rates_still_copy(clip))
        if isinstance(self.reward, PersonReward) and is_measured(clip):  # A row of metrics stores no features.
            return self.reward.with_score(clip, self.photo_clips(str(clip.identity_id)))
        return clip

    def failed(self, clip: ScoredClip, reason: str) -> ScoredClip:
        return clip.with_reward_error(self.pool, reason)

    def _photo_clips(self, identity_id: str) -> list[ScoredClip]:
        rows = self.run.read_parts(f"scored/{identity_id}", ScoredClip, without=("embeddings", "other_embeddings"))
        return [row for row in deduplicate_rows(rows).values() if row.kind == STATIC_CLIP]

    def _rates_still_copy(self, clip: Clip) -> bool:
        """Return whether the person's settings also require a score for a copy that repeats the clip's first frame."""
        name = str(clip.identity_id)
        overrides = self.run.identity(name).overrides if self.run.has(identity_uri(name)) else {}
        return rates_still_copies(self.recipe.for_identity(overrides).selection)


def scorer_of(reward: type[Reward]) -> type[ScoreReward]:
    """Return the stage that computes a reward, such as `ScoreMotion`.

    The stage holds only the reward's name, so a worker that lacks its package can unpickle the stage and report that.
    """
    return _scorer_class(reward.name, tuple(reward.torch_modules))


@functools.cache
def _scorer_class(reward_name: str, torch_modules: tuple[str, ...]) -> type[ScoreReward]:
    name = "Score" + reward_name.title().replace("_", "")
    attributes = {"name": name, "pool": reward_name, "gpu_stage": reward_name, "torch_modules": torch_modules}
    return type(name, (ScoreReward,), attributes)


class MeasureClips(Scorer):
    """Computes a clip's evaluation metrics for its person, using models that are separate from the reward models."""

    name = "MeasureClips"
    pool = "identity"
    gpu_stage = "evaluation"
    torch_modules = ("magicid.evaluation.metrics",)

    @classmethod
    def model_keys(cls, recipe: Recipe) -> list[str]:
        return ["evaluation"]

    @classmethod
    def gpu_share(cls, recipe: Recipe) -> float:
        """Return the fraction of one GPU that the evaluation's models need.

        This is `resources.identity.gpus`. If any metric uses a torch model, it is at least `resources.motion.gpus`.
        """
        wanted = recipe.evaluation
        resources = recipe.resources
        in_torch = (
            wanted.motion not in ("", "dis")
            or wanted.pose not in ("", "landmarks")
            or wanted.vbench
            or wanted.clip
            or wanted.video
            or wanted.classifier
            or wanted.traits
        )
        return max(resources.identity.gpus, resources.motion.gpus if in_torch else 0.0)

    def setup(self) -> None:
        from magicid.evaluation._samples import sample_factory
        from magicid.evaluation.metrics import Metrics

        self.metrics = Metrics.from_recipe(self.recipe, device=self.device)
        self.base_sha256 = str(storage.read_json(self.run.path("run.json")).get("base_sha256", ""))
        self.person = functools.lru_cache(maxsize=1000)(functools.partial(sample_factory, self.run, self.metrics))

    @classmethod
    def concerns(cls, recipe: Recipe, clip: Clip) -> bool:
        return is_measured(clip)

    def score(self, clip: ScoredClip, frames: np.ndarray, fps: int) -> MeasuredClip:
        if clip.identity_id is None:
            return self._with_metrics(clip, self.metrics.only_motion().measure(frames, fps, clip.prompt))
        with reading_input():
            new_sample = self.person(clip.identity_id)
        (values,) = self.metrics.measure_many([new_sample(frames, fps, clip.prompt)])
        return self._with_metrics(clip, values)

    def _read_and_score(self, clip: ScoredClip, seconds: dict[str, float]) -> ScoredClip:
        from magicid.videos import _review_copies

        measured = super()._read_and_score(clip, seconds)
        try:
            _review_copies.prepare(self.run, clip)
        except (AdapterError, StorageError) as error:
            _log.warning("clip %s will be encoded at its first review: %s", clip.clip_id, error_message(error))
        return measured

    def failed(self, clip: ScoredClip, reason: str) -> MeasuredClip:
        sizes = {key: getattr(self.recipe.sampling, key) for key in ("fps", "frames", "height", "width")}
        return self._with_metrics(clip, {**sizes, "error": reason})

    def _with_metrics(self, clip: ScoredClip, values: dict[str, Any]) -> MeasuredClip:
        seed = {"sft": self.recipe.sft.seed, "hpo": self.recipe.hpo.seed}.get(clip.method.removesuffix(FAST_SUFFIX), 0)
        revision = video_models.get(self.recipe.backbone.kind).revision
        made_by = {"base_sha256": self.base_sha256, "train_seed": seed, "model_revision": revision}
        return MeasuredClip(**vars(clip), metrics=metric_row(clip, {**values, **made_by}))


class StageGroup(ClipStage):
    """A Ray Data actor that runs several stages in one process.

    It applies the stages in `of` to each clip in order. With a GPU, it works on two clips at once (overlap.py).
    """

    name = "StageGroup"

    def __init__(self, *, of: Sequence[type[ClipStage]], **arguments: Any) -> None:
        self._of = of
        super().__init__(**arguments)

    def setup(self) -> None:
        unlimited = self.recipe.with_overrides({"fleet.memory_limit_gib": 0})  # until all models are loaded
        self._stages = [stage(unlimited, self.run, self.job) for stage in self._of]
        gpus = sum(stage.gpu_share(self.recipe) for stage in self._of)
        self._overlap = self._new_overlap() if overlaps(self.recipe, gpus) else None

    def _new_overlap(self) -> Overlap[Clip, list[ScoredClip]]:
        attempts = Attempts(self.run, self.job, sys.maxsize)  # The stages enforce the limit.

        def carry(clip: Clip, on_turn: Callable[[], None]) -> list[ScoredClip]:
            blocks_referee = referee()
            try:
                with refereed_by(Referee()), attempts.trying(clip_key("Overlap", clip)), refereed_by(blocks_referee):
                    return self._carry(clip, on_turn)  # The supervisor judges the stages' attempts, and not this one.
            except IdentityError as error:  # The person was deleted, so the attempt cannot be counted.
                return [replace(ScoredClip(**vars(clip)), error=error.problem)]

        return Overlap(carry, lambda clip: clip.clip_id, lambda clip: attempts.count(clip_key("Overlap", clip)) > 0)

    def skips(self, clip: Clip) -> bool:
        """Return whether to leave out a clip that is about to be generated. A generated clip is always scored."""
        return False

    def process(self, clips: list[Any]) -> Iterator[ScoredClip]:
        if self._overlap:
            for rows in self._overlap.map(clips):
                yield from rows
        else:
            for clip in clips:
                yield from self._carry(clip)

    def _carry(self, clip: Any, on_turn: Callable[[], None] = lambda: None) -> list[ScoredClip]:
        """Take a clip through all stages, and return its row, or no row if the clip is skipped."""
        rows = [clip]
        for stage in self._stages:
            with stage.model_lock:
                for each in self._stages:
                    each.rule.check()
                on_turn()
                if stage.pool == "generator" and self.skips(clip):
                    return []
                # A stage on the CPU says nothing about the process's GPU.
                with refereed_by(referee() if stage.gpu_share(self.recipe) else Referee()):
                    rows = list(stage.process(rows))
            if [row.clip_id for row in rows] != [clip.clip_id]:
                raise MagicIDError(f"{stage.name} lost or reordered rows", "report this as a defect")
        return rows


ScoreIdentity, ScoreMotion, ScoreSemantics = map(scorer_of, BUILT_IN)
STAGES: tuple[type[ClipStage], ...] = (GenerateClips, ScoreMotion, ScoreSemantics, MeasureClips, ScoreIdentity)


def stages_of(recipe: Recipe) -> list[type[ClipStage]]:
    """Return `STAGES` with the stages of the recipe's extra rewards. The large face embeddings are still added last."""
    return [*STAGES[:-1], *map(scorer_of, registry.extra(recipe)), STAGES[-1]]


def with_work(recipe: Recipe, clips: Sequence[Clip]) -> list[type[ClipStage]]:
    """Return the stages that have work to do on these clips, in order."""
    stages = [stage for stage in stages_of(recipe) if any(stage.concerns(recipe, clip) for clip in clips)]
    if all(clip.kind == STATIC_CLIP for clip in clips):
        return [EncodePhotos if stage is GenerateClips else stage for stage in stages]
    return stages
