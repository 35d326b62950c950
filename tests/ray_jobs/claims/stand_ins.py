"""Instant models, whose every result holds the content of the photo that it comes from.

The stages, the training worker, its checkpoints and all storage calls stay real. As on a GPU, repeated work gives other
bytes, so a late write cannot go unnoticed.
"""

from __future__ import annotations

import dataclasses
import os
import random
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import torch

from magicid import adapters, storage
from magicid.clips import generation
from magicid.people.originals import row_sha256
from magicid.runs.directory import pairs_uri, photo_uri
from magicid.schema import STATIC_CLIP, Identity, Pair
from magicid.training import _checkpoint_writer
from magicid.training._checkpoint_writer import CheckpointWriter
from magicid.training.checkpoint import Checkpoint
from magicid.training.engine import AdamState
from magicid.training.loop import TrainingResult
from magicid.videos import _review_copies
from ray_jobs import customize
from ray_jobs.clips import stages
from ray_jobs.people import captioning, checks
from ray_jobs.training import worker, worker_loop
from tests.ray_jobs.instant import NoMetrics

_FRAMES = np.zeros((1, 4, 4, 3), np.uint8)
_LANDMARKS = [16.0, 16.0, 32.0, 16.0, 24.0, 24.0, 18.0, 32.0, 30.0, 32.0]
_PHOTO = "photo.lora_A.weight"
_ROUNDING = "rounding.lora_A.weight"


def number_in(photo: str) -> int:
    return int(storage.read_bytes(photo).split()[0])


def photo_of(weights: str) -> int:
    """Return the number in the photo that an adapter file was trained on."""
    return int(adapters.load(weights)[f"transformer.{_PHOTO}"].item())


class TrainingWorker(worker.TrainingWorker):
    """Replaces only the model and its steps. A checkpoint's hashes always match, so only its `inputs` protect it."""

    def __init__(self, recipe, run, *_, **__):
        self.recipe = recipe
        self.run = run
        self.engine = SimpleNamespace(device="cpu", rank=0, broadcast_object=lambda value: value)
        self._tuning = SimpleNamespace(prepare=lambda *_: None)
        self.backbone = SimpleNamespace(
            model=SimpleNamespace(experts=["transformer"]),
            hold=lambda _: None,
            lora_state_dict=lambda state, _: {f"transformer.{name}": value for name, value in state.items()},
        )

    def _sft(self, stills, task, recipe, checkpoints, monitor):
        (photo,) = {self._photo_in(example["latents_uri"]) for example in task.examples}
        return self._run_steps(photo, task, checkpoints, monitor)

    def _hpo(self, task, recipe, checkpoints, monitor):
        photos = {self._reference(task, 0)[_PHOTO].item()}
        for pair in self.run.read(pairs_uri(task.identity_id, task.hpo_round), Pair):
            photos |= {self._photo_in(pair.winner_latents_uri), self._photo_in(pair.loser_latents_uri)}
        (photo,) = photos - {0.0}  # The base model's clips show no photo.
        keep_snapshot = self._snapshot_callback(task, recipe, recipe.hpo.validate_every)
        return self._run_steps(photo, task, checkpoints, monitor, keep_snapshot)

    def _photo_in(self, latents_uri):
        return storage.read_arrays(self.run.path(latents_uri))["latents"].item()

    def _run_steps(self, photo, task, checkpoints, monitor, keep_snapshot=lambda _: None):
        resumed = checkpoints.resume("", "")
        state = dict(resumed.lora) if resumed else {_PHOTO: torch.tensor([photo])}
        state[_ROUNDING] = torch.tensor([random.random()])
        self.engine.lora_state = lambda: state
        writer = CheckpointWriter()
        with writer.in_background():
            for step in range(resumed.step + 1 if resumed else 1, task.steps + 1):
                keep_snapshot(step)
                checkpoint = Checkpoint(step, state, AdamState.zero(state), "", "", seed=0)
                writer.wait()
                writer.write(lambda saved=checkpoint: checkpoints.save(saved), at_once=step == task.steps)
                monitor.step(step)
            writer.wait()
        return TrainingResult(state, task.steps, [])


def _check_identity(row, recipe, faces, metric_faces, run, copies_in_use):
    photos = list(map(storage.read_bytes, row.photos))
    uris = (photo_uri(row.id, number + 1) for number in range(2 * len(photos)))
    copies = [uri for uri in uris if uri not in copies_in_use][: len(photos)]
    for copy, photo in zip(copies, photos):
        storage.write_bytes(storage.join(run, copy), photo)
    originals = list(map(storage.sha256_bytes, photos))
    return Identity(
        row.id,
        row.owner,
        copies,
        row.class_word,
        consent=row.consent,
        overrides=dict(row.overrides),
        references=[[1.0, 0.0]] * len(photos),
        metric_references=[[1.0, 0.0]] * len(photos),
        captions=[""] * len(photos),
        originals=originals,
        row_sha256=row_sha256(row, originals, masked=False),
    )


def _caption(person, *_):
    return dataclasses.replace(person, captions=["indoors"] * len(person.photos))


def _sample(generator, clip):
    if clip.kind == STATIC_CLIP:
        photo = number_in(generator.run.path(clip.photo_uri))
    else:
        photo = photo_of(generator.run.path(clip.adapter_uri)) if clip.adapter_uri else 0
    return torch.full((1, 1), float(photo))


def _score(stage, clip, *_):
    is_photo = clip.kind == STATIC_CLIP
    if stage.pool == "identity":
        likeness = 0.95 if is_photo else {"base": 0.1, "sft": 0.6}.get(clip.method, 0.8)
        face = [likeness, (1 - likeness**2) ** 0.5]
        return dataclasses.replace(clip, embeddings=[face], landmarks=[_LANDMARKS], duration_s=2.0)
    if stage.pool == "motion":
        return dataclasses.replace(clip, motion_reward=0.0 if is_photo else 1.0, has_cut=False)
    return dataclasses.replace(clip, semantics_reward=7.0, still_semantics=3.0 if clip.still_uri else None)


def _measure(stage, clip, frames, fps):
    values = {"face_sim": 0.7, "face_sim_missing0": 0.7, "face_detect_rate": 1.0, "dynamic_magnitude": 1.0}
    return stage._with_metrics(clip, {**values, "fps": fps, "frames": 1, "height": 4, "width": 4})


def _list_people(run, _):
    """Stand in for the report, which shows everyone."""
    return " ".join(run.identity_ids())


def install(monkeypatch) -> None:
    """Replace the models, the checks of their files, and the job's output."""
    backbone = SimpleNamespace(parts=("text",), decode=lambda _: [_FRAMES])
    for owner, name, stand_in in (
        (worker, "TrainingWorker", TrainingWorker),
        (worker, "StillMaker", MagicMock()),
        (worker_loop, "preload", lambda *_: None),
        (_checkpoint_writer, "_MIN_OVERLAP_S", 0),
        (checks, "load_face_recogniser", lambda *_: None),
        (checks.identities, "check_identity", _check_identity),
        (checks, "needs_captions", lambda *_: True),
        (captioning.captions, "load_model", lambda *_: None),
        (captioning.captions, "caption_identity", _caption),
        (stages, "preload", lambda *_: None),
        (stages, "overlaps", lambda *_: True),
        (stages, "_decode_once", lambda _: (_FRAMES, 8)),
        (stages.ScoreReward, "setup", lambda _: None),
        (stages.ScoreReward, "score", _score),
        (stages.MeasureClips, "setup", lambda stage: setattr(stage, "base_sha256", "base")),
        (stages.MeasureClips, "score", _measure),
        (_review_copies, "encode_copy", lambda *_, **__: b"copy"),
        (generation, "load_backbone", lambda *_, **__: backbone),
        (generation, "encode_mp4", lambda *_: os.urandom(16)),
        (generation.Generator, "_latents", _sample),
        (generation.Generator, "_still_latents", lambda *_: torch.zeros(1, 1)),
        (generation.Generator, "_encode_prompt", lambda *_: {"text": torch.zeros(1)}),
        (customize._start_check, "check_job", lambda *_: []),
        (customize.registry, "models", lambda _: {}),
        (customize.job_models, "of_run", lambda *_: ()),
        (customize, "base_sha256", lambda _: "base"),
        (customize, "fit_to_cluster", lambda settings, *_: (settings, settings)),
        (customize.plan, "of_run", lambda *_: None),
        (customize, "report_long_prompts", lambda *_: None),
        (customize, "disk_room", lambda *_: None),
        (customize, "FleetMetrics", NoMetrics),
        (customize, "summarise", lambda *_: 0),
    ):
        monkeypatch.setattr(owner, name, stand_in)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # Every new worker would otherwise start nvidia-smi.
    monkeypatch.setattr("magicid.evaluation.report.build_report", _list_people)
