"""A training worker as a plain object on a tiny model: its time limits, and the adapters that it saves."""

from __future__ import annotations

import json
import logging
import math
import re
import statistics
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from pyarrow import parquet

from magicid import adapters, storage
from magicid.errors import AdapterError, GpuMemoryError
from magicid.evaluation.report import curves
from magicid.models.backbones import load_backbone
from magicid.recipe import load
from magicid.runs.directory import Run, pairs_uri
from magicid.schema import Pair
from magicid.training.checkpoint import CheckpointStore, safetensors_metadata
from ray_jobs.runtime import process_limits
from ray_jobs.scheduling.wave_progress import TrainingProgress
from ray_jobs.steps.short_tasks import kept_adapters
from ray_jobs.training import worker_loop
from ray_jobs.training.recent_metrics import RecentMetrics
from ray_jobs.training.turns import STOPPED, Training, Turns
from ray_jobs.training.worker import TrainingWorker, log_schema
from tests.damage import damage
from tests.ray_jobs.training.local_actor import LocalActor
from tests.tiny_models import tiny_hunyuan_folder, tiny_recipe

RANK = 4
ALPHA = 6
CLIP_S, STEP_S = 30.0, 15.0
SFT, HPO = (
    Training("ada", stage, steps, examples=[
        {"clip_id": "photo", "latents_uri": "winner.safetensors", "text_uri": "text.safetensors"},
    ])
    for stage, steps in (("sft", 1), ("hpo", 4))
)  # fmt: skip


def ignore_progress(step: int, metrics: dict[str, float]) -> None:
    """Ignore a progress report."""


@pytest.fixture
def worker(tmp_path: Path) -> TrainingWorker:
    """Return a worker that has finished SFT. HPO has four steps and saves an adapter and a checkpoint after each."""
    recipe = tiny_recipe(
        "hunyuan-480p",
        tiny_hunyuan_folder(tmp_path / "video"),
        lora__rank=RANK,
        lora__alpha=ALPHA,
        sft__steps=1,
        hpo__steps=4,
        hpo__validate_every=1,
        trainer__checkpoint_every=1,
        trainer__log_every=1,
        trainer__precision="float32",
        fleet__clip_limit_s=CLIP_S,
        fleet__step_limit_s=STEP_S,
    )
    run = Run(str(tmp_path / "run"))
    text = load_backbone(recipe, parts=("text",)).encode_prompts(["a woman"])
    storage.write_arrays(run.path("text.safetensors"), {name: tensor.numpy() for name, tensor in text.items()})
    training_worker = TrainingWorker(recipe, run, engine="torch")
    for name in ("winner", "loser"):
        latents = torch.randn(training_worker.backbone.latent_shape())
        storage.write_arrays(run.path(f"{name}.safetensors"), {"latents": latents.numpy()})
    sides = [
        ["photo", "static", "winner.safetensors", [0.9, 0.0, 5.0]],
        ["base", "base", "loser.safetensors", [0.1, 1.0, 5.0]],
    ]
    pair = Pair("pair", "ada", "P_id", 0, "a woman", "text.safetensors", *sides[0], *sides[1])
    run.write("pairs/ada.parquet", [pair], Pair)
    training_worker.train(SFT, ignore_progress)
    return training_worker


@pytest.mark.slow
def test_steps_and_checkpoints_have_separate_time_limits(
    worker: TrainingWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = [0.0]
    seen = dict[str, set[float]]()
    monkeypatch.setattr(process_limits, "start_time_limit", lambda seconds: limit.append(seconds))

    def noting(name: str, call: Callable[..., object]) -> Callable[..., object]:
        def noted(*arguments: object, **named: object) -> object:
            seen.setdefault(name, set()).add(limit[-1])
            return call(*arguments, **named)

        return noted

    monkeypatch.setattr(worker.engine, "_update", noting("step", worker.engine._update))
    monkeypatch.setattr(CheckpointStore, "save", noting("checkpoint", CheckpointStore.save))
    monkeypatch.setattr(CheckpointStore, "load", noting("resume", CheckpointStore.load))
    worker.train(HPO, ignore_progress)
    both = CLIP_S + STEP_S
    assert seen == {"resume": {both}, "step": {both, STEP_S}, "checkpoint": {CLIP_S}}
    assert limit[-1] == 0, "an idle worker may wait"


@pytest.mark.slow
def test_the_work_that_repays_compiling_is_the_rest_of_this_training_and_the_later_ones(worker, monkeypatch):
    remaining = []
    monkeypatch.setattr(
        "magicid.operations.engine_tuning.EngineTuning._wants_compilation",
        lambda tuning, recipe, stage, trainings: remaining.append((stage, trainings())),
    )

    def crash_after_three_steps(step, metrics):
        if step == 3:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        worker.train(HPO, crash_after_three_steps, lambda: 2.5)
    worker.train(HPO, ignore_progress)
    assert remaining == [("hpo", 3.5), ("hpo", 0.25)]


@pytest.mark.slow
def test_compiling_extends_the_running_time_limit(worker, monkeypatch):
    deadlines = []

    def backend(graph, inputs):
        deadlines.append(watchdog.call_args.args[0])
        raise RuntimeError("this test needs no code")

    monkeypatch.setattr("magicid.models.backbones.compiling.COMPILER", backend)
    monkeypatch.setattr("faulthandler.dump_traceback_later", watchdog := mock.Mock())
    worker.recipe = worker.recipe.with_overrides({"backbone.compile": True})
    worker.train(HPO, ignore_progress)
    assert deadlines[0] > process_limits.COMPILATION_S + STEP_S
    assert watchdog.call_args.args[0] <= CLIP_S, "the later limits are the usual ones"


@pytest.mark.slow
def test_intermediate_adapters_are_saved(worker: TrainingWorker) -> None:
    worker.train(HPO, ignore_progress)
    kept = kept_adapters(worker.run, "ada", "hpo", 1)
    assert sorted(kept) == [1, 2, 3], "the last one has a file of its own"
    assert len({adapter.sha256 for adapter in kept.values()}) == 3
    assert list(kept_adapters(worker.run, "ada", "hpo", 2)) == [2]


@pytest.mark.slow
def test_a_further_round_starts_from_the_given_adapter_which_is_also_its_reference(worker: TrainingWorker) -> None:
    worker.train(HPO, ignore_progress)
    run = worker.run
    second = replace(HPO, hpo_round=2, reference_uri=HPO.uri())
    run.write(pairs_uri("ada", 2), run.read(pairs_uri("ada"), Pair), Pair)
    worker.train(second, ignore_progress)

    def distance(uri: str, other: str) -> float:
        first, last = (adapters.load(run.path(name)) for name in (uri, other))
        return sum(float((first[name] - last[name]).abs().sum()) for name in first)

    after_one_step = second.uri("steps/step-000001.safetensors")
    assert 0 < distance(after_one_step, HPO.uri()) < distance(after_one_step, SFT.uri())
    first_loss = storage.read_table(run.path(second.uri("log.parquet")))[0]["loss"]
    assert first_loss == pytest.approx(math.log(2), abs=1e-4), "policy and reference agree at the first step"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "overrides"),
    [
        (SFT, {"sft.learning_rate": 0.03, "sft.seed": 5}),
        (replace(HPO, steps=2), {"hpo.steps": 2, "hpo.beta": 7.0, "hpo.validate_every": 0}),
    ],
    ids=["sft", "hpo"],
)
def test_a_persons_overrides_train_like_a_recipe_with_these_values(worker, task, overrides):
    def train(task):
        """Return the hash of each adapter file that the training writes."""
        folder = worker.run.path(task.uri(""))
        storage.remove(folder)
        worker.train(task, ignore_progress)
        names = [name for name in storage.list_relative(folder) if name.endswith(".safetensors")]
        return {name: storage.sha256_stream(storage.join(folder, name)) for name in names if "checkpoints" not in name}

    before = train(task)
    overridden = train(replace(task, overrides={key: str(value) for key, value in overrides.items()}))
    assert overridden != before
    assert train(task) == before, "the next person gets the run's recipe again"
    worker.recipe = worker.recipe.with_overrides(overrides)
    assert train(task) == overridden


@pytest.mark.slow
def test_the_adapter_file_has_the_recipes_rank_and_alpha(worker):
    metadata = safetensors_metadata(storage.read_bytes(worker.run.path(SFT.uri())))
    config = json.loads(metadata["lora_adapter_metadata"])
    assert (config["transformer.r"], config["transformer.lora_alpha"]) == (RANK, ALPHA)


def take_turns(worker, turns, monkeypatch):
    """Run the queue's trainings in the loop of a Ray Train worker, without Ray."""
    monkeypatch.setattr(worker_loop, "own_device", lambda: "cpu")
    monkeypatch.setattr(worker_loop, "preload", lambda *_: None)
    monkeypatch.setattr("ray.get", lambda answer: answer)
    monkeypatch.setattr("ray.train.get_context", lambda: SimpleNamespace(get_world_rank=lambda: 0))
    monkeypatch.setattr("torch.distributed.destroy_process_group", lambda: None)
    monkeypatch.setattr("ray_jobs.training.worker.TrainingWorker", lambda *_, **__: worker)
    alone = {"name": "1", "distributed": False, "token_group": False}
    worker_loop.take_turns({"recipe": worker.recipe, "run": worker.run, "turns": LocalActor(turns), **alone})


def test_the_manuals_search_finds_a_failed_training_and_its_traceback(tmp_path, monkeypatch, caplog):
    broken = SimpleNamespace(recipe=load("demo"), run=Run(str(tmp_path)), train=lambda *_: [][0])
    with caplog.at_level(logging.INFO):
        take_turns(broken, Turns([HPO], 1), monkeypatch)
    page = (Path(__file__).parents[3] / "docs/troubleshooting.md").read_text()
    searched = re.search(r'^grep -l "(.+)" ', page, re.M)[1]
    found = [line for line in caplog.messages if searched in line]
    assert found == ["training ada/hpo starts", "training ada/hpo failed"]
    assert "IndexError: list index out of range" in caplog.text


@pytest.mark.parametrize("is_in_its_last_step", [False, True])
def test_a_process_exits_once_its_successor_has_registered(is_in_its_last_step, tmp_path, monkeypatch, caplog):
    turns = Turns([HPO, replace(HPO, identity_id="bo")], 1)
    stored = []
    successors = []

    def train(training, report_progress, later_trainings):
        report_progress(1, {})
        successors.append(worker_loop._Team("1", is_distributed=False))
        turns.begin(successors[0].name, successors[0].registration)
        if not is_in_its_last_step:
            report_progress(2, {})
        stored.append(training)

    monkeypatch.setattr(worker_loop, "PROGRESS_INTERVAL_S", -1)
    monkeypatch.setattr("os._exit", sys.exit)
    engine = SimpleNamespace(broadcast_object=lambda value: value)
    replaced_worker = SimpleNamespace(recipe=load("demo"), run=Run(str(tmp_path)), train=train, engine=engine)
    with pytest.raises(SystemExit):
        take_turns(replaced_worker, turns, monkeypatch)
    assert stored == ([HPO] if is_in_its_last_step else [])
    (successor,) = successors
    assert turns.next(successor.name, again=True, registration=successor.registration) == HPO
    assert (turns.view().ended, turns.view().waiting) == ({}, 1)
    assert "training ada/hpo failed" not in caplog.messages


@pytest.mark.parametrize("error", [None, GpuMemoryError("no memory", "use a larger GPU")])
def test_a_process_without_a_successor_ends_its_training(error, tmp_path, monkeypatch):
    turns = Turns([HPO], 1)
    monkeypatch.setattr("os._exit", sys.exit)
    only_worker = SimpleNamespace(recipe=load("demo"), run=Run(str(tmp_path)), train=mock.Mock(side_effect=error))
    take_turns(only_worker, turns, monkeypatch)
    outcome = turns.view().ended["ada"]
    assert (bool(outcome.error), outcome.out_of_memory) == (bool(error), bool(error))


def test_progress_shows_a_recent_mean_and_never_one_batchs_accuracy():
    metrics = RecentMetrics()
    metrics.add({"step": 1, "loss": 9.0, "accuracy": 0.0})
    assert metrics.means() == {"loss": 9.0}
    for accuracy in [1.0, 1.0, 1.0, 0.0] * 5:
        metrics.add({"loss": 1.0, "accuracy": accuracy})
        metrics.add({"loss": 2.0})  # These steps had no pairs.
    assert metrics.means() == {"loss": 1.5, "accuracy": 0.75}


@pytest.mark.slow
def test_a_finished_training_shows_its_final_mean_although_no_step_was_reported(worker, monkeypatch):
    turns = Turns([HPO], 1)
    monkeypatch.setattr(worker_loop, "PROGRESS_INTERVAL_S", math.inf)
    take_turns(worker, turns, monkeypatch)
    bars = mock.Mock()
    TrainingProgress(mock.Mock(), "hpo", [HPO], bars).on_end("ada", turns.view().ended["ada"])
    _, step, shown = bars.advance.call_args.args
    losses = parquet.read_table(worker.run.path(HPO.uri("log.parquet")))["loss"].to_pylist()
    assert (step, shown["loss"]) == (HPO.steps, pytest.approx(statistics.fmean(losses)))


@pytest.mark.slow
def test_a_stopped_training_ends_after_its_step_and_resumes_to_the_same_adapter(worker, monkeypatch) -> None:
    turns = Turns([HPO], 1)
    steps = list[int]()
    report = turns.report_progress

    def stop_in_step_two(name: str, step: int, metrics: dict[str, float], registration: str) -> bool:
        steps.append(step)
        if step == 2:
            turns.stop(["ada"])
        return report(name, step, metrics, registration)

    turns.report_progress = stop_in_step_two
    monkeypatch.setattr(worker_loop, "PROGRESS_INTERVAL_S", -1)
    take_turns(worker, turns, monkeypatch)
    outcome = turns.view().ended["ada"]
    assert (steps, outcome.error, outcome.seconds > 0, worker.run.has(HPO.uri())) == ([0, 1, 2], STOPPED, True, False)

    worker.train(HPO, ignore_progress)
    resumed = storage.read_bytes(worker.run.path(HPO.uri()))
    storage.remove(worker.run.path("training", "ada", "hpo"))
    worker.train(HPO, ignore_progress)
    assert storage.read_bytes(worker.run.path(HPO.uri())) == resumed


def test_columns_that_a_resumed_older_checkpoint_lacks_are_stored_and_charted(tmp_path: Path) -> None:
    history = [{"step": 5.0, "loss": 0.7}, {"step": 10.0, "loss": 0.6, "saturated": 0.25, "other": 2.0}]
    storage.write_table(tmp_path / "log.parquet", history, log_schema(history))
    charts = curves.charts({"hpo": storage.read_table(tmp_path / "log.parquet")})
    assert {line.name: line.last for chart in charts for line in chart.lines} == {
        "loss": "0.6",
        "saturated": "0.25",
        "other": "2",
    }


@pytest.mark.slow
def test_hpo_rejects_a_damaged_reference_and_its_snapshots_have_hashes(worker):
    sft = Path(worker.run.path(SFT.uri()))
    intact = sft.read_bytes()
    damage(sft)
    with pytest.raises(AdapterError, match="differs from the adapter that its training wrote"):
        worker.train(HPO, ignore_progress)
    sft.write_bytes(intact)
    worker.train(HPO, ignore_progress)
    damage(worker.run.path(HPO.uri("steps/step-000002.safetensors")))
    with pytest.raises(AdapterError, match="step-000002"):
        kept_adapters(worker.run, "ada", "hpo", 1)
