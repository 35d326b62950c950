"""What one worker of a trainer holds, the base transformer and the engine, and how it trains one task.

The text encoders are not in memory: latents and text embeddings come from the run directory. The VAE and the face
recogniser are there only where HPO follows a face.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Literal

import pyarrow as pa
import safetensors.torch
import torch

from magicid import adapters, storage
from magicid.backbones import load_backbone
from magicid.models.locations import resolve
from magicid.out_of_memory import explained
from magicid.recipe import Fleet, Recipe
from magicid.rewards.recogniser import Recogniser
from magicid.runs.directory import Run, faces_uri, training_uri
from magicid.schema import FaceClip, Pair
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engines import create_engine
from magicid.training.hpo import train_hpo
from magicid.training.likeness import Followed, Likeness, OwnClips, person_of
from magicid.training.loggers import Curves
from magicid.training.loop import LogRow, TrainingResult
from magicid.training.lora import LoraState
from magicid.training.pairs import PairStore, read_latents, read_text
from magicid.training.sft import first_frames, train_sft
from ray_jobs import process_limits
from ray_jobs.training.turns import Training

CPU = torch.device("cpu")
RAW_FILE = "lora.safetensors"  # PEFT's names: what the next stage starts from
WEIGHTS_FILE = adapters.WEIGHTS_NAME  # the published form; written last, so where it is, all is
REPORTED = ("loss", "accuracy", "gradient_factor", "likeness")

OnProgress = Callable[[int, dict[str, float]], None]


class TrainingWorker:
    """One worker's resident base model and engine; trains one task after the other."""

    def __init__(
        self,
        recipe: Recipe,
        run: Run,
        device: torch.device = CPU,
        *,
        engine: Literal["deepspeed", "torch"] = "deepspeed",
    ) -> None:
        process_limits.limit_threads(recipe.resources.threads)
        self.recipe, self.run = recipe, run
        whole = recipe.trainer.zero_stage < 3  # else the engine brings each worker's share of it to the card
        with explained("training", recipe):
            self.backbone = load_backbone(recipe, parts=("transformer",), device=device if whole else CPU, expert=0)
            self.backbone.device = device
            self.engine = create_engine(
                self.backbone.transformer, self.backbone.lora_target_modules(), recipe.lora, recipe.trainer,
                kind=engine, device=device,
            )  # fmt: skip
        process_limits.limit_memory(recipe.fleet.memory_limit_gib)

    @cached_property
    def _likeness(self) -> Likeness:
        """The autoencoder and the reward's recogniser, loaded with the first person whose face is followed."""
        device = self.engine.device
        recogniser = Recogniser.from_pretrained(resolve(self.recipe.rewards.identity), device)
        return Likeness(load_backbone(self.recipe, parts=("vae",), device=device), recogniser)

    def train(self, task: Training, progress: OnProgress) -> None:
        """Train one identity through one stage and write its adapter, unless it is there.

        Raises:
            MagicIDError: the identity cannot be trained; its last good checkpoint is kept.
        """
        if storage.exists(self._path(task, WEIGHTS_FILE)):
            return
        recipe = self.recipe.for_identity(dict(task.overrides))
        curves = self._curves(task)
        watch = _Watch(progress, curves, self._keeper(task, recipe, recipe.evaluation.every), recipe.fleet, task.steps)
        self.engine.on_update = watch.around_steps
        try:
            progress(0, {})
            experts = range(len(self.backbone.model.experts))
            results = [self._train_expert(expert, task, recipe, watch) for expert in experts]
            watch.around_steps()
            if self.engine.rank == 0:
                self._write(task, results)
        finally:
            process_limits.start_time_limit(0)
            curves.close()

    def _path(self, task: Training, name: str) -> str:
        """Where a file of this person's stage lies."""
        return self.run.path(training_uri(task.identity_id, task.stage, name))

    def _train_expert(self, expert: int, task: Training, recipe: Recipe, watch: _Watch) -> TrainingResult:
        """Train the LoRA of one of the model's transformers, on its noise levels; most models have one."""
        watch.first_step()
        watch.turn = (expert, len(self.backbone.model.experts))
        self.backbone.hold(expert)
        if watch.turn[1] > 1:
            trainer = recipe.trainer.model_copy(update={"noise_range": self.backbone.noise_range})
            recipe = recipe.model_copy(update={"trainer": trainer})
        checkpoints = CheckpointStore(self._path(task, _name("checkpoints", expert)), task.stage)
        train = self._sft if task.stage == "sft" else self._hpo
        with explained("training", recipe):
            return train(task, recipe, checkpoints, watch)

    def _curves(self, task: Training) -> Curves:
        """What the recipe's loggers are told, by one worker."""
        settings, name = self.recipe.training, f"{task.identity_id}/{task.stage}"
        place = storage.join(settings.folder, name) if settings.folder else self._path(task, "logs")
        return Curves(settings.loggers if self.engine.rank == 0 else [], place, name, self.run.location)

    def _sft(self, task: Training, recipe: Recipe, checkpoints: CheckpointStore, watch: _Watch) -> TrainingResult:
        examples = task.examples
        clips = {example["clip_id"]: read_latents(self.run.location, example["latents_uri"]) for example in examples}
        clips = {clip_id: first_frames(latents, recipe.sft.frames) for clip_id, latents in clips.items()}
        texts = {example["clip_id"]: read_text(self.run.location, example["text_uri"]) for example in examples}
        return train_sft(
            self.engine, self.backbone, clips, texts, recipe.sft, recipe.trainer, checkpoints,
            on_log=watch.log, on_step=watch.step,
        )  # fmt: skip

    def _followed(self, identity_id: str, recipe: Recipe) -> Followed | None:
        """Whose face HPO follows, where it does and the person's clips show one."""
        name = faces_uri(identity_id)
        if not recipe.hpo.likeness or not self.run.has(name):
            return None
        clips = OwnClips(self.run.read(name, FaceClip), self.run.location)
        return Followed(self._likeness, clips, person_of(self.run.identity(identity_id).references))

    def _hpo(self, task: Training, recipe: Recipe, checkpoints: CheckpointStore, watch: _Watch) -> TrainingResult:
        identity_id = task.identity_id
        pairs = PairStore(self.run.read(f"pairs/{identity_id}.parquet", Pair), self.run.location)
        sft = storage.read_bytes(self.run.path(training_uri(identity_id, "sft", _name(RAW_FILE, watch.turn[0]))))
        return train_hpo(
            self.engine, self.backbone, pairs, safetensors.torch.load(sft), recipe.hpo, recipe.trainer,
            recipe.sampling.guidance_scale, checkpoints, followed=self._followed(identity_id, recipe),
            on_log=watch.log, on_step=watch.step, validate=self._keeper(task, recipe, recipe.hpo.validate_every),
        )  # fmt: skip

    def _write(self, task: Training, results: list[TrainingResult]) -> None:
        """Write what a stage made of each expert, the weights last."""
        for expert, result in enumerate(results):
            log = self._path(task, _name("log.parquet", expert))
            storage.write_table(log, list(result.history), log_schema(result.history))
            storage.write_bytes(self._path(task, _name(RAW_FILE, expert)), safetensors.torch.save(result.lora_state))
        storage.write_bytes(self._path(task, WEIGHTS_FILE), self._exported([result.lora_state for result in results]))

    def _exported(self, states: list[LoraState]) -> bytes:
        """The file that the sampler loads, of the LoRA of each expert."""
        named: LoraState = {}
        for expert, state in enumerate(states):
            named |= self.backbone.lora_state_dict(state, expert)
        return adapters.to_bytes(named, self.recipe.lora.rank, self.recipe.lora.alpha)

    def _keeper(self, task: Training, recipe: Recipe, every: int) -> Callable[[int], None]:
        """Keeps the adapter every so many steps, for curves or to choose the best; the last step has a file of its own.

        Of a model with several experts none is kept: one after the other is trained, and a clip needs them all.
        """
        if len(self.backbone.model.experts) > 1:
            every = 0

        def keep(step: int) -> None:
            if every and step % every == 0 and step < task.steps:
                state = self.engine.lora_state()
                if self.engine.rank == 0:
                    place = self._path(task, f"steps/step-{step:06d}.safetensors")
                    storage.write_bytes(place, self._exported([state]))

        return keep


def _name(name: str, expert: int) -> str:
    """A file's name for one of several experts: `log.parquet`, `log-2.parquet`."""
    stem, dot, ending = name.partition(".")
    return f"{stem}-{expert + 1}{dot}{ending}" if expert else name


def log_schema(history: list[LogRow]) -> pa.Schema:
    """`step` and one float column per logged quantity."""
    names = list(history[0]) if history else ["step"]
    return pa.schema([(name, pa.float64()) for name in names])


class _Watch:
    """Joins what the loop tells, the log row every few steps and the step number at each, and ends a worker that hangs.

    A step has `fleet.step_limit_s`. What lies between two, a checkpoint on slow storage or waiting for a worker that
    writes one, has the time of a clip. The first step comes with a resume and what is compiled for it, and has both.
    """

    def __init__(
        self, progress: OnProgress, curves: Curves, keep: Callable[[int], None], limits: Fleet, steps: int
    ) -> None:
        self.progress, self.curves, self.keep, self.limits, self.steps = progress, curves, keep, limits, steps
        self.metrics: dict[str, float] = {}
        self.turn = (0, 1)  # which expert is trained, of how many; each has its share of the steps that are told

    def first_step(self) -> None:
        """A training begins."""
        both = (self.limits.clip_limit_s, self.limits.step_limit_s)
        process_limits.start_time_limit(sum(both) if all(both) else 0)

    def around_steps(self) -> None:
        """A step is over, or something else that comes between two."""
        process_limits.start_time_limit(self.limits.clip_limit_s)

    def log(self, row: LogRow) -> None:
        self.metrics = {name: row[name] for name in REPORTED if name in row}
        self.curves.log({**row, "step": row["step"] + self.turn[0] * self.steps})  # one expert after the other

    def step(self, step: int) -> None:
        self.keep(step)
        turn, turns = self.turn
        self.progress((turn * self.steps + step) // turns, self.metrics)
        process_limits.start_time_limit(self.limits.step_limit_s)
