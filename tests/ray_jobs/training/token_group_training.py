"""Trains one person alone and in a token group, and compares the updates."""

from __future__ import annotations

import shutil
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.distributed as dist

from magicid import adapters, storage
from magicid.people.segmentation.masks import store_mask
from magicid.runs import stills
from magicid.runs.directory import faces_uri, pairs_uri, photo_uri, retention_uri
from magicid.schema import FaceClip, Pair, Retention
from magicid.training.loop import SPEED_COLUMN
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import TrainingWorker
from tests.ray_jobs.training.still_inputs import prepare_stills
from tests.tiny_models import DEVICE

SFT, HPO = Training("ada", "sft", 2), Training("ada", "hpo", 3)
SETTINGS = {
    "sampling.frames": 9, "sampling.height": 48, "sampling.width": 48, "rewards.identity": "world:identity",
    "sft.steps": SFT.steps, "sft.pictures": 0.5, "sft.learning_rate": 1e-2, "stills.times": 1, "stills.count": 1,
    "stills.steps": 2, "hpo.steps": HPO.steps, "hpo.learning_rate": 1e-3, "hpo.noise_draws": 1, "hpo.pair_every": 2,
    "hpo.validate_every": 2, "trainer.precision": "float32", "trainer.log_every": 1, "trainer.checkpoint_every": 1,
}  # fmt: skip


def write_inputs(recipe, run):
    """Store a photo, a pair, a clip with a face and a loss of motion. Return the SFT training."""
    (photo,) = prepare_stills(recipe, run, "ada", [[1.0] * 128])
    for name in ("winner", "loser"):
        latents = torch.randn(4, 3, 6, 6)  # 27 tokens
        storage.write_arrays(run.path(name), {"latents": latents.numpy()})
    winner, loser = ([name, "V_t", name, [0.5, 1.0, 5.0]] for name in ("winner", "loser"))
    face = [4.0, 4.0, 10.0, 4.0, 7.0, 7.0, 5.0, 10.0, 9.0, 10.0]
    for number in (1, 2):
        run.write(
            pairs_uri("ada", number), [Pair("pair", "ada", "P_dy", 0, "", photo["text_uri"], *winner, *loser)], Pair
        )
        run.write(faces_uri("ada", number), [FaceClip("winner", "winner", photo["text_uri"], [face])], FaceClip)
        run.write(retention_uri("ada", number), [Retention(motion=0.5)], Retention)
    mask = store_mask(run.location, photo_uri("ada", 1), 255 * np.tri(48, dtype=np.uint8)) if recipe.sft.masked else ""
    return replace(SFT, examples=[{**photo, "mask_uri": mask}])


def train(worker, training, until=None):
    def report(step, metrics):
        if step == until:
            raise InterruptedError

    with suppress(InterruptedError):
        worker.train(training, report)


def train_alone(recipe, alone, split):
    """Give both runs the same inputs, and train the first on one worker. Return the worker and its trainings."""
    trainings = [write_inputs(recipe, alone), HPO]
    shutil.copytree(alone.location, split.location)
    worker = TrainingWorker(recipe, alone, DEVICE, engine="torch")
    for training in trainings:
        train(worker, training)
    return worker, trainings


def train_together(device, jobs):
    """Return the numbers of tokens that this rank computed in the last model's passes."""
    for recipe, run, trainings in jobs:
        worker = TrainingWorker(recipe, run, device, token_group=True)
        seen = set()
        layer = worker.backbone.transformer.blocks[0].ffn
        layer.register_forward_pre_hook(lambda _, inputs, seen=seen: seen.add(inputs[0].shape[1]))
        for training in trainings:
            train(worker, training, 2 if training.hpo_round == 2 else None)
            dist.barrier()  # The next stage reads the adapter that rank 0 writes.
    return seen


def weights(run, uri):
    return torch.cat([tensor.flatten() for _, tensor in sorted(adapters.load(run.path(uri)).items())])


def logged_values(row):
    """Leave out the speed, and the pairs' columns in a step without pairs."""
    return {name: value for name, value in row.items() if value is not None and name != SPEED_COLUMN}


def assert_same_update(alone, split, uri, expected_uri=None):
    """Compare with the size of HPO's update, because the SFT adapter is close to the expected one too."""
    expected = weights(alone, expected_uri or uri)
    assert torch.dist(weights(split, uri), expected) < 0.01 * torch.dist(expected, weights(alone, SFT.uri()))


def assert_same_training(name, alone, split):
    assert_same_update(alone, split, HPO.uri())
    for training in (SFT, HPO):  # AdamW would hide a wrong factor in the gradients, but their logged norms do not.
        log = training.uri("log-2.parquet" if name == "wan22-480p" else "log.parquet")
        for actual, expected in zip(*(storage.read_table(run.path(log)) for run in (split, alone)), strict=True):
            assert logged_values(actual) == pytest.approx(logged_values(expected), rel=0.01, abs=1e-4)
    assert actual["face_gradient_norm"] > 0
    assert [(made.step, made.error) for made in stills.read(split, "ada")] == [(0, ""), (2, "")]
