"""A training worker's stills: they equal ordinary samples, and neither change nor endanger the training.

Stills are images that the current adapter generates during fine-tuning (SFT), to show whether it learns the face. Their
score is the cosine with ada's reference embedding (1, 0), which is 0.60 for `PERSON`. `wan22-480p` trains its two
transformers (experts) in turn.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from magicid import adapters, storage
from magicid.models.backbones import load_backbone
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.recipe import Stills
from magicid.runs import layout, stills
from magicid.runs.directory import Run
from magicid.training import _still_maker as still_making
from magicid.training.loggers import Curves
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import TrainingWorker
from tests.ray_jobs.training.still_inputs import prepare_stills
from tests.tiny_models import tiny_folder, tiny_recipe

STRANGER, PERSON = (SimpleNamespace(embedding=np.array(vector)) for vector in ([0.0, 1.0], [0.6, 0.8]))


class Killed(BaseException):
    """Stands in for the end of the process."""


class Bench:
    """A worker on a tiny model, whose face recogniser sees a stranger and, with a smaller face, the person."""

    def __init__(self, folder, name="hunyuan-480p", *, batched=False, baseline=False):
        self.recipe = tiny_recipe(
            name,
            tiny_folder(name, folder / "video"),
            sft__steps=2,
            sft__learning_rate=0.05,
            stills__times=2,
            stills__count=2,
            stills__steps=4,
            trainer__checkpoint_every=1,
            trainer__precision="float32",
            trainer__gradient_checkpointing=not batched,
            stills__baseline=baseline,
            **({"sampling__shift": 5.0} if name == "wan22-480p" else {}),  # so that each expert takes two steps
        )
        self.run = Run(str(folder / "run"))
        self.task = Training("ada", "sft", 2, examples=prepare_stills(self.recipe, self.run, "ada"))
        self.worker = TrainingWorker(self.recipe, self.run, engine="torch")
        self.worker._faces = SimpleNamespace(detect=lambda pixels: [STRANGER, PERSON])

    def train(self):
        self.worker.train(self.task, lambda step, metrics: None)
        return storage.read_bytes(self.run.path(self.task.uri()))

    def forget(self):
        storage.remove(self.run.path("training"))

    def outcomes(self):
        return [(made.step, made.score_text) for made in stills.read(self.run, "ada")]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Return a bench whose `without_stills` holds the adapter's bytes after a training that made no stills."""
    bench = Bench(tmp_path_factory.mktemp("stills"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Stills, "due_steps", lambda *_: [])
        bench.without_stills = bench.train()
    assert bench.outcomes() == []
    return bench


@pytest.fixture
def bench(shared):
    shared.forget()
    return shared


def raising(error):
    def call(*_):
        raise error

    return call


def test_the_last_step_is_always_due() -> None:
    assert Stills(times=3).due_steps(100) == [34, 67, 100]
    assert Stills(times=5).due_steps(2) == [1, 2]
    assert Stills(times=0).due_steps(100) == []
    assert Stills(times=2, baseline=True).due_steps(100) == [0, 50, 100]
    assert Stills(times=0, baseline=True).due_steps(100) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hunyuan-480p", "wan22-480p"])
def test_the_stills_at_step_0_show_the_base_model_and_survive_a_restart(tmp_path, monkeypatch, name) -> None:
    bench = Bench(tmp_path, name, baseline=True)
    decoded = []
    decode = bench.worker._decoder.decode
    monkeypatch.setattr(bench.worker._decoder, "decode", lambda latents: decoded.append(latents) or decode(latents))
    with monkeypatch.context() as patch:
        patch.setattr(Stills, "due_steps", lambda *_: [])
        without_stills = bench.train()  # The worker now holds a trained LoRA, as it does after another person.
    bench.forget()
    assert bench.train() == without_stills
    prompts = [still.prompt for still in stills.read(bench.run, "ada")[0].stills]
    untrained = load_backbone(bench.recipe).with_sampling(frames=1, steps=4).sample(prompts, [0, 1])
    torch.testing.assert_close(torch.cat(decoded[:2]), untrained, atol=1e-3, rtol=0)

    still_making.StillMaker(bench.worker.engine, bench.worker.backbone, bench.run, "ada", 2, None, None).before_expert()
    assert bench.outcomes() == [(0, "0.60"), (1, "0.60"), (2, "0.60")]


@pytest.mark.slow
def test_stills_score_the_matching_face_and_leave_the_adapter_unchanged(bench) -> None:
    assert bench.train() == bench.without_stills
    assert bench.outcomes() == [(1, "0.60"), (2, "0.60")]
    images = [still for made in stills.read(bench.run, "ada") for still in made.stills]
    assert len({storage.read_bytes(bench.run.path(still.uri)) for still in images}) == 4
    assert all("woman" in still.prompt and layout.match(still.uri).person == "ada" for still in images)


@pytest.mark.slow
def test_a_still_without_a_face_has_no_score(bench, monkeypatch) -> None:
    monkeypatch.setattr(bench.worker._faces, "detect", lambda pixels: [])
    bench.train()
    assert bench.outcomes() == [(1, "no face"), (2, "no face")]


@pytest.mark.parametrize("part", ["read_text", "denoise", "identity_reward", "_jpeg"])
def test_failing_stills_do_not_fail_the_training(bench, monkeypatch, part) -> None:
    monkeypatch.setattr(still_making, part, raising(MemoryError("too large")))
    assert bench.train() == bench.without_stills
    assert [(made.step, made.error) for made in stills.read(bench.run, "ada")] == [
        (step, "MemoryError: too large") for step in (1, 2)
    ]


@pytest.mark.slow
def test_a_resumed_training_keeps_earlier_stills_and_makes_the_last_ones(bench, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(still_making.StillMaker, "after_expert", raising(Killed()))
        with pytest.raises(Killed):
            bench.train()
    assert bench.outcomes() == [(1, "0.60")]
    assert bench.train() == bench.without_stills
    assert bench.outcomes() == [(1, "0.60"), (2, "0.60")]


def test_stills_that_keep_killing_the_worker_are_given_up(bench, monkeypatch) -> None:
    monkeypatch.setattr(still_making, "denoise", raising(Killed()))
    for _ in range(1 + still_making.MAX_ATTEMPTS):  # step 1 has a checkpoint, so it is not repeated
        with pytest.raises(Killed):
            bench.train()
    assert bench.train() == bench.without_stills
    assert bench.outcomes() == [(1, "no stills"), (2, "no stills")]


def test_a_failed_forward_pass_on_a_sharded_model_ends_the_worker_until_the_stills_are_given_up(bench, monkeypatch):
    monkeypatch.setattr(still_making, "denoise", raising(torch.OutOfMemoryError("CUDA out of memory")))
    engine = SimpleNamespace(rank=0, world_size=2, broadcast_object=lambda value: value)
    backbone = copy.copy(bench.worker.backbone)
    backbone.recipe = bench.recipe.with_overrides({"trainer.zero_stage": 3})

    def make_last_stills():
        with explain_out_of_memory("training", backbone.recipe):
            still_making.StillMaker(engine, backbone, bench.run, "ada", 2, None, None).after_expert()

    for _ in range(still_making.MAX_ATTEMPTS):
        with pytest.raises(still_making.WorkersOutOfStepError):
            make_last_stills()
    make_last_stills()
    assert stills.read(bench.run, "ada") == [stills.StillSet(2, error=still_making.UNFINISHED, attempts=2)]


@pytest.mark.parametrize(("zero_stage", "workers"), [(3, 1), (2, 2)])
def test_a_failed_forward_pass_on_a_model_that_is_not_sharded_ends_no_worker(bench, monkeypatch, zero_stage, workers):
    monkeypatch.setattr(still_making, "denoise", raising(MemoryError("too large")))
    backbone = copy.copy(bench.worker.backbone)
    backbone.recipe = bench.recipe.with_overrides({"trainer.zero_stage": zero_stage})
    engine = SimpleNamespace(rank=0, world_size=workers, broadcast_object=lambda value: value)
    still_making.StillMaker(engine, backbone, bench.run, "ada", 2, None, None).after_expert()
    assert stills.read(bench.run, "ada") == [stills.StillSet(2, error="MemoryError: too large", attempts=1)]


@pytest.mark.parametrize("fails", [False, True])
def test_a_further_rank_takes_the_forward_passes_but_neither_reads_nor_writes(bench, monkeypatch, fails):
    denoise = mock.Mock(side_effect=MemoryError if fails else None, return_value=torch.zeros(1))
    monkeypatch.setattr(still_making, "denoise", denoise)
    engine = SimpleNamespace(rank=1, world_size=2, broadcast_object=lambda _: [("a prompt", {})])
    load_models = mock.Mock()
    still_making.StillMaker(engine, bench.worker.backbone, bench.run, "ada", 2, None, load_models).after_expert()
    assert (denoise.call_count, load_models.call_count, bench.outcomes()) == (1, 0, [])


@pytest.mark.slow
def test_the_stills_of_the_second_expert_are_numbered_and_logged_after_the_first_experts_steps(tmp_path, monkeypatch):
    bench = Bench(tmp_path, "wan22-480p")
    log_stills = mock.Mock()
    monkeypatch.setattr(Curves, "log_stills", log_stills)
    bench.task = replace(bench.task, steps=3)
    bench.train()
    assert [call.args[:2] for call in log_stills.call_args_list] == [(3 + step, pytest.approx(0.6)) for step in (2, 3)]
    uris = [still.uri for still in stills.read(bench.run, "ada")[-1].stills]
    assert uris == [stills.image_uri("ada", 3, number) for number in (1, 2)]


def test_attempts_are_counted_whatever_their_error_was(bench, monkeypatch) -> None:
    monkeypatch.setattr(still_making, "denoise", raising(MemoryError("too large")))
    for _ in range(1 + still_making.MAX_ATTEMPTS):
        still_making.StillMaker(
            bench.worker.engine, bench.worker.backbone, bench.run, "ada", 2, None, None
        ).after_expert()
    assert stills.read(bench.run, "ada") == [stills.StillSet(2, error="MemoryError: too large", attempts=2)]


@pytest.mark.parametrize(
    ("keys", "environment", "with_images"),
    [
        ({}, {}, ["tensorboard", "mlflow", "wandb"]),
        ({}, {"MLFLOW_TRACKING_URI": "sqlite:///server.db", "WANDB_MODE": "online"}, ["tensorboard"]),
        ({"training.folder": "curves"}, {}, []),
        ({"training.folder": "curves", "stills.export": True}, {}, ["tensorboard", "mlflow", "wandb"]),
    ],
)
def test_images_leave_the_run_only_on_request(bench, monkeypatch, keys, environment, with_images) -> None:
    for name, default in (("MLFLOW_TRACKING_URI", ""), ("WANDB_MODE", "offline")):
        monkeypatch.setenv(name, environment.get(name, default))
    recipe = bench.recipe.with_overrides({"training.loggers": ["tensorboard", "mlflow", "wandb"], **keys})
    monkeypatch.setattr(bench.worker, "recipe", recipe)
    assert bench.worker._curves(bench.task)._with_images == with_images


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "batched"), [("hunyuan-480p", True), ("wan-480p", False), ("wan22-480p", False), ("wan22-5b", True)]
)
def test_the_last_stills_equal_the_pipelines_samples_of_the_adapter(tmp_path, monkeypatch, name, batched) -> None:
    bench = Bench(tmp_path, name, batched=batched)
    bench.train()
    storage.remove(bench.run.path(bench.task.uri()))  # resume from the last checkpoint of each expert
    decoded = []
    decode = bench.worker._decoder.decode
    monkeypatch.setattr(bench.worker._decoder, "decode", lambda latents: decoded.append(latents) or decode(latents))
    bench.train()
    assert bench.outcomes() == [(1, "0.60"), (2, "0.60")]

    pipeline = load_backbone(bench.recipe).with_sampling(frames=1, steps=4)
    prompts = [still.prompt for still in stills.read(bench.run, "ada")[-1].stills]
    untrained = pipeline.sample(prompts, [0, 1])
    pipeline.load_adapter(adapters.load(bench.run.path(bench.task.uri())))
    torch.testing.assert_close(torch.cat(decoded), pipeline.sample(prompts, [0, 1]), atol=1e-3, rtol=0)
    assert (torch.cat(decoded) - untrained).abs().max() > 0.02
