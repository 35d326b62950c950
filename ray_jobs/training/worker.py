"""A training worker, which holds the base transformer and the training engine, and trains one task at a time.

The text encoders are never loaded, because latents and text embeddings come from the run directory. The VAE and the
face recognisers are loaded only when SFT's stills or HPO's face-identity loss first need them.

A task is one person's SFT, or one of their HPO rounds. Stills are single images that are sampled during SFT to show
whether it learns the face.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Literal

import pyarrow as pa
import torch

from magicid import adapters, storage
from magicid.method.rounds import checkpoint_steps
from magicid.models.backbones import load_backbone
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.models.backbones.shared_reading import move_together
from magicid.models.backbones.token_parallel import split_tokens
from magicid.models.locations import resolve
from magicid.models.out_of_memory import explain_out_of_memory, training_stage
from magicid.operations._training_files import store_adapter
from magicid.operations.engine_tuning import EngineTuning
from magicid.people.images.heads import read_heads
from magicid.recipe import Fleet, Recipe
from magicid.rewards.identity import IdentityReward
from magicid.rewards.likeness import Likeness
from magicid.rewards.recogniser import Recogniser
from magicid.runs import _adapter_files, _training_inputs
from magicid.runs.directory import Run, faces_uri, pairs_uri, training_uri
from magicid.schema import FaceClip, Pair
from magicid.training._round_data import round_data
from magicid.training._still_maker import StillMaker
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engines import create_engine
from magicid.training.hpo import optimize
from magicid.training.loggers import Curves, remove_abandoned_folders, uses_server
from magicid.training.loop import LogRow, TrainingResult
from magicid.training.lora import LoraState
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.sft import read_examples, read_masks, train_sft
from ray_jobs.runtime import process_limits
from ray_jobs.runtime.gpu_time_limits import GpuTimeLimits
from ray_jobs.training.recent_metrics import RecentMetrics
from ray_jobs.training.turns import Training

CPU = torch.device("cpu")
WEIGHTS_FILE = adapters.WEIGHTS_NAME  # the published format; written last, so it marks the stage as complete

OnProgress = Callable[[int, dict[str, float]], None]
_TrainStage = Callable[[Training, Recipe, CheckpointStore, "_StepMonitor"], TrainingResult]


class TrainingWorker:
    """Keeps the base model and the training engine in memory, and trains one task after the other.

    With `token_group`, the workers of the default process group split each clip's tokens instead of the batch.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        device: torch.device = CPU,
        *,
        engine: Literal["deepspeed", "torch"] = "deepspeed",
        token_group: bool = False,
    ) -> None:
        process_limits.limit_threads(recipe.resources.threads)
        remove_abandoned_folders()
        self.recipe = recipe
        self.run = run
        unsharded = recipe.trainer.zero_stage < 3  # with ZeRO-3, the engine moves only this rank's shard to the GPU
        loading_device = device if unsharded and not token_group else CPU
        with explain_out_of_memory("training", recipe):
            self.backbone = load_backbone(recipe, parts=("transformer",), device=loading_device, expert=0)
            self.backbone.device = device
            if token_group:
                group = split_tokens(self.backbone.transformer)
                if unsharded:
                    move_together(self.backbone.transformer, device, group)
            self.engine = create_engine(
                self.backbone.transformer,
                self.backbone.lora_target_modules(),
                recipe.lora,
                recipe.trainer,
                kind=engine,
                device=device,
            )
        self._tuning = EngineTuning(self.engine, process_limits.allow_for_compilation)
        process_limits.limit_memory(recipe.fleet.memory_limit_gib)

    @cached_property
    def _decoder(self) -> PipelineBackbone:
        """The VAE, loaded on first use. Tiles keep a still's memory low; the face-identity loss turns them off."""
        recipe = self.recipe.with_overrides({"backbone.tile_vae": True})
        return load_backbone(recipe, parts=("vae",), device=self.engine.device)

    @cached_property
    def _faces(self) -> IdentityReward:
        """The face detector and recogniser for the stills and the photos, on the CPU, loaded on first use."""
        return IdentityReward.from_pretrained(
            resolve(self.recipe.rewards.identity),
            detection_size=self.recipe.rewards.detection_size,
            detection_threshold=self.recipe.identities.detection_threshold,
        )

    @cached_property
    def _likeness(self) -> Likeness:
        """The VAE and the face recogniser of the face-identity loss, loaded on first use."""
        recogniser = Recogniser.from_pretrained(resolve(self.recipe.rewards.identity), self.engine.device)
        return Likeness(self._decoder, recogniser)

    def train(self, task: Training, progress: OnProgress, later_tasks: Callable[[], float] = lambda: 0.0) -> None:
        """Train one stage of one identity and write its adapter, unless that adapter already exists.

        Args:
            later_tasks: returns the number of waiting tasks that this worker can expect, which also repay compiling.

        Raises:
            MagicIDError: the identity cannot be trained; its last good checkpoint is kept.
        """
        if task.is_stored(self.run):
            return
        recipe = self.recipe.for_identity(dict(task.overrides))
        curves = self._curves(task)
        limits = GpuTimeLimits(recipe, str(self.engine.device)).training()
        keep_snapshot = self._snapshot_callback(task, recipe, recipe.evaluation.every)
        monitor = _StepMonitor(progress, curves, keep_snapshot, limits, task.steps)
        stills = StillMaker(
            self.engine,
            self.backbone,
            self.run,
            task.identity_id,
            task.steps,
            curves,
            lambda: (self._decoder, self._faces),
        )
        train = partial(self._sft, stills) if task.stage == "sft" else self._hpo
        self.engine.on_update = monitor.between_steps
        try:
            progress(0, {})
            self._tuning.prepare(recipe, task.stage, lambda: self._remaining_share(task) + later_tasks())
            experts = range(len(self.backbone.model.experts))
            results = [self._train_expert(train, expert, task, recipe, monitor) for expert in experts]
            monitor.between_steps()
            if self.engine.rank == 0:
                self._write(task, results)
        finally:
            process_limits.start_time_limit(0)
            curves.close()

    def _path(self, task: Training, name: str) -> str:
        """Return the location of a file in the task's training folder."""
        return self.run.path(task.uri(name))

    def _remaining_share(self, task: Training) -> float:
        """Return the fraction of a task's steps that its checkpoints do not cover."""
        folders = [self._path(task, _name("checkpoints", expert)) for expert in range(len(self.backbone.model.experts))]
        done = sum(CheckpointStore(folder, task.stage).newest_step() for folder in folders)
        return max(0.0, 1 - done / (len(folders) * task.steps))

    def _train_expert(
        self, train: _TrainStage, expert: int, task: Training, recipe: Recipe, monitor: _StepMonitor
    ) -> TrainingResult:
        """Train the LoRA of one expert transformer on that expert's noise levels. Most models have one expert."""
        monitor.first_step()
        monitor.expert_position = (expert, len(self.backbone.model.experts))
        self.backbone.hold(expert)
        if monitor.expert_position[1] > 1:
            trainer = recipe.trainer.model_copy(update={"noise_range": self.backbone.noise_range})
            recipe = recipe.model_copy(update={"trainer": trainer})
        # The adapter is written right after the last expert, so only the earlier experts need a final checkpoint.
        is_last_expert = expert == monitor.expert_position[1] - 1
        saves_last_step = bool(recipe.trainer.checkpoint_every) or recipe.trainer.keep_files or not is_last_expert
        inputs = _training_inputs.read_revision(self.run, task.identity_id, task.stage)
        folder = self._path(task, _name("checkpoints", expert))
        checkpoints = CheckpointStore(folder, task.stage, saves_last_step, inputs)
        with explain_out_of_memory(training_stage(task.stage, recipe), recipe):
            return train(task, recipe, checkpoints, monitor)

    def _curves(self, task: Training) -> Curves:
        """Return the loggers (such as TensorBoard) for the task's training curves. They write only on rank 0."""
        settings = self.recipe.training
        name = self.run.stored_name(task.uri("")).removeprefix("training/").rstrip("/")  # such as ada/hpo-2
        place = storage.join(settings.folder, name) if settings.folder else self._path(task, "logs")
        names = settings.loggers if self.engine.rank == 0 else []
        # Deleting a person does not reach images outside the run directory.
        in_run = [logger for logger in names if not (settings.folder or uses_server(logger))]
        return Curves(names, place, name, self.run.location, names if self.recipe.stills.export else in_run)

    def _sft(
        self, stills: StillMaker, task: Training, recipe: Recipe, checkpoints: CheckpointStore, monitor: _StepMonitor
    ) -> TrainingResult:
        def on_step(step: int) -> None:
            stills.after_step(step)  # first, while the time limit for work between steps applies
            monitor.step(step)

        def on_start() -> None:
            stills.before_expert()
            monitor.first_step()  # so that the stills do not use up its time limit

        clips, texts = read_examples(self.run.location, task.examples, recipe.sft, self.backbone.model.frame_step)
        result = train_sft(
            self.engine,
            self.backbone,
            clips,
            texts,
            recipe.sft,
            recipe.trainer,
            checkpoints,
            masks=read_masks(self.run.location, task.examples),
            on_log=monitor.log,
            on_step=on_step,
            on_start=on_start,
        )
        monitor.between_steps()
        stills.after_expert()
        return result

    def _round_data(self, task: Training, recipe: Recipe) -> RoundData:
        """Return the pairs and clips of the task's HPO round, which load their tensors on first use."""
        run = self.run
        key = (task.identity_id, task.hpo_round)
        return round_data(
            run,
            recipe,
            self.backbone,
            pairs=run.read(pairs_uri(*key), Pair),
            faces=run.read(faces_uri(*key), FaceClip) if run.has(faces_uri(*key)) else [],
            retention=run.retention(*key),
            load_person=lambda: run.identity(task.identity_id),
            load_likeness=lambda: self._likeness,
            load_heads=lambda person: read_heads(run, person, self._faces),
        )

    def _hpo(
        self, task: Training, recipe: Recipe, checkpoints: CheckpointStore, monitor: _StepMonitor
    ) -> TrainingResult:
        context = TrainingContext(
            self.engine, self.backbone, recipe.hpo, recipe.trainer, recipe.sampling.guidance_scale
        )
        objective = build_objective(context, self._round_data(task, recipe))
        reference = self._reference(task, monitor.expert_position[0])
        return optimize(
            context,
            objective,
            reference,
            checkpoints,
            on_log=monitor.log,
            on_step=monitor.step,
            validate=self._snapshot_callback(task, recipe, recipe.hpo.validate_every),
        )

    def _reference(self, task: Training, expert: int) -> LoraState:
        """Return the LoRA of one expert transformer from which HPO starts, under PEFT's key names."""
        uri = task.reference_uri or training_uri(task.identity_id, "sft", WEIGHTS_FILE)
        prefix = f"{self.backbone.model.experts[expert]}."
        weights, _ = _adapter_files.read(self.run, uri)
        tensors = adapters.parse_weights(weights, uri)
        return {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}

    def _write(self, task: Training, results: list[TrainingResult]) -> None:
        """Write the training log of each expert transformer, and then the combined adapter file.

        The adapter file is written last, because its existence marks the stage as complete.
        """
        for expert, result in enumerate(results):
            log = self._path(task, _name("log.parquet", expert))
            storage.write_table(log, list(result.history), log_schema(result.history))
        weights = self._exported([result.lora_state for result in results])
        store_adapter(self.run, task.uri(WEIGHTS_FILE), weights, keep_files=self.recipe.trainer.keep_files)

    def _exported(self, states: list[LoraState]) -> bytes:
        """Serialise the LoRAs of all experts into one adapter file in the format that the sampler loads."""
        named: LoraState = {}
        for expert, state in enumerate(states):
            named |= self.backbone.lora_state_dict(state, expert)
        return adapters.to_bytes(named, self.recipe.lora.rank, self.recipe.lora.alpha)

    def _snapshot_callback(self, task: Training, recipe: Recipe, every: int) -> Callable[[int], None]:
        """Return a callback that saves the adapter every `every` steps, for learning curves and validation.

        The last step is skipped, because it has its own file. Nothing is saved for a model with several experts: they
        are trained one after the other, and generating a clip needs all of them.
        """
        if len(self.backbone.model.experts) > 1:
            every = 0

        def keep(step: int) -> None:
            if step in checkpoint_steps(task.steps, every):
                state = self.engine.lora_state()
                if self.engine.rank == 0:
                    uri = task.uri(f"steps/step-{step:06d}.safetensors")
                    _adapter_files.write(self.run, uri, self._exported([state]))

        return keep


def _name(name: str, expert: int) -> str:
    """Return the name of a file for expert transformer number `expert`, counted from 0.

    For example, `log.parquet` stays unchanged for expert 0 and becomes `log-2.parquet` for expert 1.
    """
    stem, dot, ending = name.partition(".")
    return f"{stem}-{expert + 1}{dot}{ending}" if expert else name


def log_schema(history: list[LogRow]) -> pa.Schema:
    """Return the schema of the training log: a float column for `step` and for each logged quantity."""
    # The rows from a checkpoint of an earlier release lack the newer columns.
    names = dict.fromkeys(name for row in history for name in row) or ["step"]
    return pa.schema([(name, pa.float64()) for name in names])


class _StepMonitor:
    """Reports the training loop's steps and metrics, and sets the time limits that end a hung worker.

    The time limit for a step is `fleet.step_limit_s`. The limit for work between steps, such as writing a checkpoint or
    waiting for the rank that writes it, is `fleet.clip_limit_s`. The first step includes resuming, so its limit is the
    sum of the two. Compiling extends the running limit.
    """

    def __init__(
        self, progress: OnProgress, curves: Curves, keep: Callable[[int], None], limits: Fleet, steps: int
    ) -> None:
        self.progress = progress
        self.curves = curves
        self.keep = keep
        self.limits = limits
        self.steps = steps
        self.metrics = RecentMetrics()
        # The current expert's index and the number of experts scale the reported step.
        self.expert_position = (0, 1)

    def first_step(self) -> None:
        """Start the time limit for the first step of a training."""
        both = (self.limits.clip_limit_s, self.limits.step_limit_s)
        process_limits.start_time_limit(sum(both) if all(both) else 0)

    def between_steps(self) -> None:
        """Start the time limit for the work between two steps."""
        process_limits.start_time_limit(self.limits.clip_limit_s)

    def log(self, row: LogRow) -> None:
        self.metrics.add(row)
        earlier_experts_steps = self.expert_position[0] * self.steps
        self.curves.log({**row, "step": earlier_experts_steps + row["step"]})

    def step(self, step: int) -> None:
        self.keep(step)
        expert, experts = self.expert_position
        self.progress((expert * self.steps + step) // experts, self.metrics.means())
        process_limits.start_time_limit(self.limits.step_limit_s)
