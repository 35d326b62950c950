"""A process compiles on a GPU when its remaining work repays it, or says once why it cannot."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from magicid import recipe as recipes
from magicid.operations.engine_tuning import EngineTuning
from magicid.operations.planning.cards import CARDS
from magicid.schema import EVALUATION_CLIP, STATIC_CLIP
from magicid.training.step_kinds import KeptBlocks, StepKind
from ray_jobs.clips import compilation
from ray_jobs.runtime import gpu_support

REAL_RECIPES = ["wan-480p-fast", "wan-480p", "wan22-480p", "wan22-5b", "hunyuan-480p"]


@pytest.fixture(autouse=True)
def on_an_h200(monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "NVIDIA H200")
    monkeypatch.setattr(gpu_support.ray, "cluster_resources", lambda: {"GPU": 8, "accelerator_type:H200": 1})


def prepared(name, stage="sft", overrides=None, *, trainings=(1.0,), device="cuda", token_ranks=1):
    """Return a stand-in for an engine, after it was prepared for tasks with so many remaining trainings."""
    engine = mock.Mock(device=torch.device(device), token_ranks=token_ranks, blocks=SimpleNamespace(kept_blocks=None))
    tuning = EngineTuning(engine)
    for remaining in trainings:
        tuning.prepare(recipes.load(name, overrides or {}), stage, lambda remaining=remaining: remaining)
    return engine


@pytest.mark.parametrize("stage", ["sft", "hpo"])
@pytest.mark.parametrize("name", REAL_RECIPES)
def test_one_person_repays_compiling_for_every_model(name, stage):
    assert prepared(name, stage, trainings=[1, 1]).compile.call_count == 1


@pytest.mark.parametrize("stage", [1, 2])
def test_zero_1_and_2_compile(stage):
    assert prepared("wan-480p", overrides={"trainer.zero_stage": stage, "resources.workers_per_slot": 2}).compile.called


def test_only_the_remaining_work_counts():
    assert not prepared("wan-480p-fast", trainings=[0.05]).compile.called
    assert prepared("wan-480p-fast", trainings=[0.05, 1]).compile.call_count == 1
    short = {"sft.steps": 50, "stills.times": 0}
    assert not prepared("wan-480p-fast", overrides=short).compile.called
    assert prepared("wan-480p-fast", overrides=short, trainings=[10]).compile.called
    assert not prepared("demo").compile.called


def test_a_cpu_compiles_only_on_request_and_false_always_holds():
    assert not prepared("wan-480p", device="cpu").compile.called
    assert prepared("demo", overrides={"backbone.compile": True}, device="cpu").compile.called
    assert not prepared("wan-480p", overrides={"backbone.compile": False}, trainings=[500]).compile.called


@pytest.mark.parametrize(
    ("overrides", "token_ranks", "reason"),
    [
        ({"trainer.zero_stage": 3}, 1, "ZeRO-3"),
        ({"memory.stream_for_sft": 0.3}, 1, "streamed weights"),
        ({"backbone.storage_dtype": "float8"}, 1, "float8"),
        ({}, 4, "token group"),
    ],
)
def test_a_trainer_that_cannot_compile_says_why_once(overrides, token_ranks, reason, caplog):
    assert not prepared("wan-480p", overrides=overrides, trainings=[1, 1], token_ranks=token_ranks).compile.called
    (message,) = caplog.messages
    assert "runs uncompiled, because" in message
    assert reason in message


def test_the_fitted_memory_reaches_the_engine():
    assert prepared("wan-480p").blocks.kept_blocks is None
    kept_blocks = prepared("wan-480p", overrides={"memory.training_gib": 76}).blocks.kept_blocks
    assert kept_blocks(StepKind.FRAME, True) == KeptBlocks(40, 40, skips_offloading=True)


def compiles_clips(count, generators=1, overrides=None, kind=EVALUATION_CLIP):
    clips = count * [SimpleNamespace(kind=kind, method="hpo")]
    recipe = recipes.load("wan-480p-fast", overrides or {})
    return compilation.with_compiled_clips(recipe, clips, generators).backbone.compile


def test_generators_compile_if_each_has_enough_clips(monkeypatch):
    assert not compiles_clips(12)
    assert compiles_clips(96)
    assert not compiles_clips(96, generators=8)
    assert compiles_clips(12, overrides={"evaluation.quality": "standard"})
    assert not compiles_clips(500, kind=STATIC_CLIP)
    assert compiles_clips(500, overrides={"backbone.compile": False}) is False
    monkeypatch.setattr(gpu_support.ray, "cluster_resources", lambda: {"GPU": 8})
    assert not compiles_clips(500), "a GPU that was only declared"


def test_the_slowest_gpu_decides(monkeypatch):
    resources = {"accelerator_type:H200": 1, "accelerator_type:L40S": 1}
    monkeypatch.setattr(gpu_support.ray, "cluster_resources", lambda: resources)
    assert gpu_support.slowest_card() == CARDS["l40s"]
    assert compiles_clips(12)


def test_streaming_generators_say_once_why_they_do_not_compile(caplog):
    compilation._warn_once.cache_clear()
    assert not any(compiles_clips(500, overrides={"memory.stream_for_generation": 0.5}) for _ in range(2))
    (message,) = caplog.messages
    assert "streamed weights" in message
