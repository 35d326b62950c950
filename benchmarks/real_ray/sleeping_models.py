"""Replaces a job's models with stand-ins that sleep for the simulation's durations, and that write tiny files.

The driver, Ray Data, Ray Train, the supervisor, pair selection, publishing and all clean-up stay real.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import os
import random
import sys
import threading
import time
from types import SimpleNamespace
from typing import Any

import numpy as np
import ray
import safetensors.numpy

from benchmarks.real_ray import events
from benchmarks.simulated_times import SPREAD, Nodes, Times
from magicid import recipe, storage
from magicid.method.rounds import checkpoint_steps
from magicid.operations._training_files import store_adapter
from magicid.operations.planning import _overheads as assumed
from magicid.people.originals import row_sha256
from magicid.recipe.training import CHECKPOINT_INTERVAL_S
from magicid.runs.directory import Run, photo_uri
from magicid.schema import STATIC_CLIP, Clip, Identity
from ray_jobs.clips import layout, stages
from ray_jobs.people import captioning, checks
from ray_jobs.training.turns import Training

_FRAMES = np.zeros((1, 4, 4, 3), np.uint8)
_LANDMARKS = [160.0, 160.0, 240.0, 160.0, 200.0, 200.0, 170.0, 240.0, 230.0, 240.0]
_KEPT_CHECKPOINTS = 2

_process = SimpleNamespace(started=time.time())
_device = threading.Lock()  # As in the plan, a GPU does one thing at a time.


@functools.cache
def times() -> Times:
    """Return the planned durations of the benchmark's recipe."""
    return Times(recipe.load(events.folder() / "recipe.toml"), Nodes())


def work(kind: str, planned_s: float, storing_s: float = 0.0, **details: object) -> None:
    """Sleep for about the planned seconds, and then for those of storing the result, and record the work."""
    with _device:
        started = time.time()
        planned_s *= random.uniform(1 - SPREAD, 1 + SPREAD)
        time.sleep((planned_s + storing_s) / float(os.environ[events.SPEED]))
        events.record(kind, started, gpu=events.own_gpu(), planned_s=planned_s, **details)


def load(model: str, planned_s: float) -> None:
    """Sleep for the rest of the planned start of this process, and then for the time of reading its model."""
    speed = float(os.environ[events.SPEED])
    started = time.time()
    age_s = speed * (started - _process.started)
    time.sleep((planned_s - min(age_s, assumed.START_S)) / speed)
    events.record("load", started, gpu=events.own_gpu(), model=model, start_s=max(age_s, assumed.START_S))


class _TrainingWorker:
    """Writes the same checkpoints and adapters as the real worker, and resumes from the last checkpoint."""

    engine = SimpleNamespace(broadcast_object=lambda value: value)

    def __init__(self, settings: recipe.Recipe, run: Run, *_: object, token_group: bool) -> None:
        self._recipe = settings
        self._run = run
        self._gpus = ray.train.get_context().get_world_size() if token_group else 1
        self._writes = not token_group or ray.train.get_context().get_world_rank() == 0
        load("trainer", times().load_trainer(self._gpus))

    def train(self, task: Training, progress: Any, later_tasks: Any) -> None:
        if task.is_stored(self._run):
            return
        step_s = times().step(task.stage, self._gpus)
        folder = self._run.path(task.uri("checkpoints"))
        saved = sorted(name for name in storage.list_names(folder) if name.endswith(".safetensors"))
        step = int(storage.read_bytes(storage.join(folder, saved[-1]))) if saved else 0
        progress(step, {})
        while step < task.steps:
            steps = min(task.steps - step, int(CHECKPOINT_INTERVAL_S / step_s))
            work(task.stage, steps * step_s, person=task.identity_id)
            step += steps
            if self._writes and step < task.steps:
                saved.append(f"{task.stage}-{step:08d}.safetensors")
                storage.write_bytes(storage.join(folder, saved[-1]), str(step).encode())
                for name in saved[:-_KEPT_CHECKPOINTS]:
                    storage.remove(storage.join(folder, name))
            progress(step, {})
        if self._writes:
            self._store_adapters(task)

    def _store_adapters(self, task: Training) -> None:
        def weights(uri: str) -> bytes:
            return safetensors.numpy.save({"transformer.x.lora_A.weight": np.frombuffer(uri.encode(), np.uint8)})

        for step in checkpoint_steps(task.steps, self._recipe.hpo.validate_every if task.stage == "hpo" else 0):
            uri = task.uri(f"steps/step-{step:06d}.safetensors")
            storage.write_bytes(self._run.path(uri), weights(uri))
        store_adapter(self._run, task.uri(), weights(task.uri()))
        events.record("trained", person=task.identity_id, stage=task.folder)


def _check_identity(row: Any, *_: object) -> Identity:
    work("masks", len(row.photos) * assumed.MASK_S, person=row.id)
    originals = [storage.sha256_bytes(storage.read_bytes(photo)) for photo in row.photos]
    copies = [photo_uri(row.id, number + 1) for number in range(len(row.photos))]
    for copy in copies:
        storage.write_bytes(str(events.folder() / "run" / copy), b"")
    return Identity(
        row.id,
        row.owner,
        copies,
        row.class_word,
        consent=row.consent,
        priority=row.priority,
        references=[[1.0, 0.0]] * len(copies),
        metric_references=[[1.0, 0.0]] * len(copies),
        captions=[""] * len(copies),
        originals=originals,
        row_sha256=row_sha256(row, originals, masked=False),
    )


def _caption(person: Identity, *_: object) -> Identity:
    work("captions", len(person.photos) * assumed.GPU_SCORE_S, person=person.identity_id)
    return dataclasses.replace(person, captions=["a {class_word} indoors"] * len(person.photos))


def _score(stage: stages.ScoreReward, clip: Any, *_: object) -> Any:
    is_photo = clip.kind == STATIC_CLIP
    work(stage.pool, times().clip(layout.Process((type(stage),), 1, 1), clip), person=clip.identity_id)
    if stage.pool == "identity":
        likeness = 0.95 if is_photo else {"base": 0.1, "sft": 0.6}.get(clip.method, 0.7) + random.uniform(-0.05, 0.05)
        frames = 1 if is_photo else 9
        face = [likeness, (1 - likeness**2) ** 0.5]
        return dataclasses.replace(clip, embeddings=[face] * frames, landmarks=[_LANDMARKS] * frames, duration_s=2.0)
    if stage.pool == "motion":
        return dataclasses.replace(clip, motion_reward=0.0 if is_photo else random.uniform(1.0, 1.2), has_cut=False)
    still = 3.0 if clip.still_uri else None
    return dataclasses.replace(clip, semantics_reward=random.uniform(7.0, 7.2), still_semantics=still)


def _measure(stage: stages.MeasureClips, clip: Any, frames: np.ndarray, fps: int) -> Any:
    work("metrics", assumed.CPU_SCORE_S, person=clip.identity_id)
    likeness = 0.1 if clip.method.startswith("base") else 0.7
    values = {"face_sim": likeness, "face_sim_missing0": likeness, "face_detect_rate": 1.0, "dynamic_magnitude": 1.0}
    return stage._with_metrics(clip, {**values, "fps": fps, "frames": 1, "height": 4, "width": 4})


def _replace_clip_models() -> None:
    import torch

    from magicid.clips import generation
    from magicid.videos import _review_copies

    set_up_group = stages.StageGroup.setup

    def set_up(group: stages.StageGroup) -> None:
        set_up_group(group)
        load("+".join(stage.name for stage in group._of), times().load(layout.Process(tuple(group._of), 1, 1)))

    def sample(_: object, clip: Clip) -> torch.Tensor:
        planned_s = times().clip(layout.Process((stages.GenerateClips,), 1, 1), clip)
        work("clip", planned_s, assumed.STORED_S, person=clip.identity_id, clip=clip.clip_id)
        return torch.zeros(1, 1)

    backbone = SimpleNamespace(parts=("text",), transformer=None, load_distillation=bool, decode=lambda _: [_FRAMES])
    stages.StageGroup.setup = set_up
    stages.preload = lambda *_: None
    stages.decode_mp4 = lambda _: (_FRAMES, 16)
    stages.ScoreReward.setup = lambda _: None
    stages.ScoreReward.score = _score
    stages.MeasureClips.setup = lambda stage: setattr(stage, "base_sha256", "base")
    stages.MeasureClips.score = _measure
    _review_copies.prepare = lambda *_: None
    generation.load_backbone = lambda *_, **__: backbone
    generation.distillation = SimpleNamespace(load=lambda *_: None)
    generation.encode_mp4 = lambda *_: os.urandom(16)
    generation.Generator._latents = sample
    generation.Generator._still_latents = lambda *_: torch.zeros(1, 1)
    generation.Generator._encode_prompt = lambda *_: {"text": torch.zeros(1)}
    sys.modules["magicid.training.stills"] = SimpleNamespace(still_prompts=lambda *_: [])  # It imports diffusers.


def install() -> None:
    """Replace the models in this process, and thus in its forks."""
    from ray_jobs.training import worker_loop

    for name in ("ray.train.collective", "ray.train.torch", "ray_jobs.job"):
        importlib.import_module(name)
    times()
    os.register_at_fork(after_in_child=lambda: setattr(_process, "started", time.time()))
    _replace_clip_models()
    worker_loop.preload = worker_loop.download_training_weights = lambda *_: None
    sys.modules["ray_jobs.training.worker"] = SimpleNamespace(TrainingWorker=_TrainingWorker)

    checks.load_face_recogniser = checks.preload = lambda *_: None
    checks.load_segmenter = functools.cache(lambda _: load("segmenter", assumed.START_S))
    checks.identities.check_identity = _check_identity
    captioning.captions.load_model = lambda *_: load("captioner", times().load_captioner())
    captioning.captions.caption_identity = _caption
