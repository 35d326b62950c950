"""Exported training curves can be read by TensorBoard, MLflow and W&B, without an account or a server."""

from __future__ import annotations

import importlib.util
import logging
import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from PIL import Image

from magicid import recipe, storage
from magicid.errors import MagicIDError, RecipeError
from magicid.training import loggers
from magicid.training.loggers import Curves

ROWS = [{"step": 5.0, "loss": 0.5, "accuracy": 0.25}, {"step": 10.0, "loss": 0.125, "accuracy": 1.0}]


def record(names: list[str], place: str) -> None:
    curves = Curves(names, place, "ada/hpo", "s3://bucket/run")
    for row in ROWS:
        curves.log(row)
    curves.close()
    curves.close()


def test_tensorboard_shows_each_step_once_after_a_resume(tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    record(["tensorboard"], str(tmp_path))
    resumed = Curves(["tensorboard"], str(tmp_path), "ada/hpo", "run")  # Resume from step 7.
    resumed.log({"step": 8.0, "loss": 0.3})
    resumed.log({"step": 10.0, "loss": 0.2})
    resumed.close()
    events = EventAccumulator(str(tmp_path / "tensorboard"))
    events.Reload()
    assert sorted(events.Tags()["scalars"]) == ["accuracy", "loss"]
    points = [(event.step, event.value) for event in events.Scalars("loss")]
    assert points == [(5, 0.5), (8, pytest.approx(0.3)), (10, pytest.approx(0.2))]


def test_mlflow_reads_the_curves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    pytest.importorskip("mlflow", reason="the extra `mlflow` is not installed")
    record(["mlflow"], str(tmp_path))
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    from mlflow.tracking import MlflowClient

    client = MlflowClient((tmp_path / "mlflow").as_uri())
    experiment = client.get_experiment_by_name("magicid")
    assert experiment is not None
    (run,) = client.search_runs([experiment.experiment_id])
    assert (run.info.run_name, run.info.status) == ("ada/hpo", "FINISHED")
    assert run.data.tags["magicid.run"] == "s3://bucket/run"
    points = [(metric.step, metric.value) for metric in client.get_metric_history(run.info.run_id, "loss")]
    assert points == [(5, 0.5), (10, 0.125)]


def test_wandb_keeps_an_offline_run(tmp_path: Path) -> None:
    if importlib.util.find_spec("wandb") is None:
        print("skipped: the extra `wandb` is not installed")
        pytest.skip("the extra `wandb` is not installed")
    script = (
        # wandb starts a service.
        f"from tests.training.test_loggers import record; record(['wandb'], {str(tmp_path)!r})"
    )
    environment = {k: v for k, v in os.environ.items() if not k.startswith("WANDB")}
    subprocess.run([sys.executable, "-c", script], check=True, timeout=200, env=environment)
    (file,) = (tmp_path / "wandb").rglob("run-*.wandb")
    assert file.parent.name.startswith("offline-run-")
    assert b"accuracy" in file.read_bytes()


def record_stills(name: str, place: Path, *, with_images: bool = True) -> Curves:
    curves = Curves([name], str(place), "ada/sft", "run", [name] if with_images else [])
    curves.log_stills(20, 0.25, [Image.new("RGB", (832, 480))])
    return curves


@pytest.mark.parametrize("with_images", [True, False])
def test_tensorboard_shows_the_stills_if_it_may_get_images(tmp_path: Path, with_images: bool) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    curves = record_stills("tensorboard", tmp_path, with_images=with_images)
    curves.log({"step": 25.0, "loss": 0.5})
    assert storage.list_files(tmp_path), "the files are uploaded while the training runs"
    curves.close()
    events = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert [(event.step, event.value) for event in events.Scalars("still_likeness")] == [(20, 0.25)]
    images = [(tag, event.step, event.width) for tag in events.Tags()["images"] for event in events.Images(tag)]
    assert images == [("stills/1", 20, loggers.IMAGE_SIDE)] * with_images


def test_mlflow_finds_the_uploaded_stills(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    tracking = pytest.importorskip("mlflow.tracking", reason="the extra `mlflow` is not installed")
    record_stills("mlflow", tmp_path).close()
    client = tracking.MlflowClient((tmp_path / "mlflow").as_uri())
    (run,) = client.search_runs([client.get_experiment_by_name("magicid").experiment_id])
    assert run.data.metrics == {"still_likeness": 0.25}
    assert [file.path for file in client.list_artifacts(run.info.run_id, "stills/1")] == ["stills/1/step-000020.png"]


def test_wandb_gets_the_stills_at_their_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wandb = mock.Mock()
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    record_stills("wandb", tmp_path).close()
    assert wandb.init().log.call_args_list == [
        mock.call({"still_likeness": 0.25}, step=20),
        mock.call({"stills/1": wandb.Image()}, step=20),
    ]


def test_files_are_uploaded_to_the_run_storage(tmp_path: Path) -> None:
    record(["tensorboard"], "memory://curves/training/ada/hpo/logs")
    (file,) = storage.list_files("memory://curves")
    assert file.startswith("memory:///curves/training/ada/hpo/logs/tensorboard/events.out.tfevents.")
    storage.remove("memory://curves")


def test_nothing_is_imported_or_written_by_default(tmp_path: Path) -> None:
    assert recipe.load("face-world").training.loggers == []
    script = (
        "import sys; from magicid.training.loggers import Curves; c = Curves([], sys.argv[1], 't', 'r');"
        "c.log({'step': 1.0, 'loss': 1.0}); c.close();"
        "assert not {'tensorboardX', 'mlflow', 'wandb'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=True)
    assert list(tmp_path.iterdir()) == []


def test_the_error_names_a_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    loggers.check(["tensorboard"])
    monkeypatch.setitem(loggers.PACKAGES, "wandb", "wandb_is_not_here")
    with pytest.raises(MagicIDError, match=r"names 'wandb'.*pip install wandb"):
        loggers.check(["tensorboard", "wandb"])


def test_unknown_loggers_are_rejected_and_loggers_do_not_change_the_recipe_hash() -> None:
    with pytest.raises(RecipeError, match=r"training.loggers"):
        recipe.load("face-world", {"training.loggers": ["papyrus"]})
    plain = recipe.load("face-world")
    with_logger = recipe.load("face-world", {"training.loggers": ["mlflow"]})
    assert with_logger.content_sha256 == plain.content_sha256


def test_a_failing_logger_does_not_stop_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def log(*_: object) -> None:
        raise OSError("no route to the server")

    def close() -> None:
        raise AssertionError("a disabled logger must not be closed")

    monkeypatch.setitem(loggers._MAKE, "wandb", lambda *_: loggers.Logger(log, close, log))
    with caplog.at_level(logging.WARNING):
        record(["wandb", "tensorboard"], str(tmp_path))
    assert [r.message for r in caplog.records] == [
        "ada/hpo: the logger wandb failed and was disabled: no route to the server"
    ]
    assert len(list((tmp_path / "tensorboard").iterdir())) == 1


def test_the_folder_of_a_dead_process_is_removed_and_that_of_a_live_one_is_kept(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(loggers.tempfile, "tempdir", str(tmp_path))
    ended = subprocess.Popen(["true"])
    ended.wait()
    live, killed = (Curves(["tensorboard"], str(tmp_path / "logs"), "ada/sft", "run") for _ in range(2))
    live.log(ROWS[0])
    kept = list(tmp_path.glob("magicid-curves-*"))
    with (
        mock.patch.object(os, "getpid", return_value=ended.pid),
        mock.patch.dict(loggers._MAKE, tensorboard=mock.Mock()),
    ):
        killed.log(ROWS[0])
    assert len(list(tmp_path.glob("magicid-curves-*"))) == 2
    loggers.remove_abandoned_folders()
    assert list(tmp_path.glob("magicid-curves-*")) == kept
    live.close()
    killed.close()


def test_files_are_uploaded_again_only_after_more_than_a_minute(tmp_path: Path, monkeypatch) -> None:
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(loggers, "time", SimpleNamespace(monotonic=lambda: clock.now, time_ns=time.time_ns))
    curves = Curves(["tensorboard"], str(tmp_path / "logs"), "ada/sft", "run")
    uploads = []
    for clock.now in (1030, 1060, 1060.5, 1120, 1121, 9000):
        curves.log(ROWS[0])
        uploads.append(bool(storage.list_files(tmp_path)))
        storage.remove(tmp_path / "logs")
    curves.close()
    assert uploads == [False, False, True, False, True, True]


def test_a_failed_upload_is_only_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").write_text("in the way")
    record(["tensorboard"], str(tmp_path / "file"))
    assert "ada/hpo: the training curves could not be saved" in caplog.text


def test_an_mlflow_server_gets_the_stills_and_times_in_milliseconds(tmp_path: Path, monkeypatch) -> None:
    tracking = pytest.importorskip("mlflow.tracking", reason="the extra `mlflow` is not installed")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "server").as_uri())
    monkeypatch.setattr(loggers, "time", SimpleNamespace(monotonic=time.monotonic, time=lambda: 1700000000.25))
    record_stills("mlflow", tmp_path / "logs").close()
    client = tracking.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("magicid").experiment_id])
    assert [each.timestamp for each in client.get_metric_history(run.info.run_id, "still_likeness")] == [1700000000250]
    assert [file.name for file in tmp_path.glob("server/**/*.png")] == ["step-000020.png"]
    assert not (tmp_path / "logs").exists()
