"""Optional export of training curves to TensorBoard, MLflow and Weights & Biases.

Enable the export with, for example, `training.loggers = ["tensorboard"]`. `log.parquet` and report.html always contain
the curves. No account is needed. Files are written to `training.folder` if it is set. Otherwise they go to
`training/<id>/<stage>/logs/<logger>/` in the run directory, and are deleted together with the person.

    tensorboard   pip install tensorboardX. View with: tensorboard --logdir RUN/training
    mlflow        pip install mlflow-skinny. View with: mlflow ui --backend-store-uri FOLDER
                  If MLFLOW_TRACKING_URI is set, the curves go to that server instead.
    wandb         pip install wandb. Upload with: wandb sync FOLDER/wandb/offline-run-*
                  With WANDB_MODE=online and an API key in the environment, they are uploaded directly.

A logger that fails is disabled with one warning, and training continues.
"""

from __future__ import annotations

import importlib.util
import logging
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from magicid import extras, storage
from magicid.errors import MagicIDError

# The package that each logger imports.
PACKAGES = {"tensorboard": "tensorboardX", "mlflow": "mlflow", "wandb": "wandb"}
KEPT_EVERY_S = 60.0  # Seconds between copies of the log files to their destination during training.

_log = logging.getLogger(__name__)

Row = dict[str, float]


Logger = tuple[Callable[[int, Row], None], Callable[[], None]]
"""A logger's two functions: log one step's values, and close. It writes to a local folder that `Curves` uploads."""


def check(names: Sequence[str]) -> None:
    """Check that the package of each named logger is installed.

    Raises:
        MagicIDError: a package is not installed.
    """
    for name in names:
        if importlib.util.find_spec(PACKAGES[name]) is None:
            raise MagicIDError(
                f"training.loggers names {name!r}, and the package {PACKAGES[name]} is not installed",
                f"{extras.install(name)} on every node, or remove it from training.loggers",
            )


class Curves:
    """Sends the log rows of one training to the configured loggers. Use it on one worker only.

    Args:
        names: the loggers to use. If it is empty, nothing is logged.
        place: the destination for their files, as any fsspec URL. Each logger gets a subfolder.
        title: the name of the training, such as `ada/hpo`.
        run: the location of the run directory. The logging tools use it to group the trainings of one run.
    """

    def __init__(self, names: Sequence[str], place: str, title: str, run: str) -> None:
        self._destination, self._title, self._run = place, title, storage.public_name(run)
        self._loggers: dict[str, Logger] = {}
        self._names = list(names)
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._uploaded_at = time.monotonic()

    def log(self, row: Row) -> None:
        """Send one step's metrics to every logger. `row["step"]` is the step number, counted from 1."""
        if not self._names:
            return
        step = int(row["step"])
        if self._folder is None:
            self._folder = tempfile.TemporaryDirectory(prefix="magicid-curves-")
            for name in self._names:
                self._try(name, partial(self._open, name, step))
        values = {key: value for key, value in row.items() if key != "step"}
        for name, (log, _) in list(self._loggers.items()):
            self._try(name, partial(log, step, values))
        if time.monotonic() - self._uploaded_at > KEPT_EVERY_S:
            self._upload()

    def _open(self, name: str, step: int) -> None:
        assert self._folder is not None
        folder = Path(self._folder.name, name)
        folder.mkdir()
        self._loggers[name] = _MAKE[name](folder, self._title, self._run, step)

    def _try(self, name: str, action: Callable[[], None]) -> None:
        try:
            action()
        except Exception as error:
            self._loggers.pop(name, None)
            _log.warning("%s: the logger %s failed and was disabled: %s", self._title, name, error)

    def _upload(self) -> None:
        """Copy the loggers' local files to their destination."""
        self._uploaded_at = time.monotonic()
        root = Path(self._folder.name) if self._folder else Path()
        files = [file for file in sorted(root.rglob("*")) if file.is_file() and not file.is_symlink()]
        try:
            for file in files:
                storage.write_bytes(
                    storage.join(self._destination, file.relative_to(root).as_posix()), file.read_bytes()
                )
        except (MagicIDError, OSError) as error:
            _log.warning("%s: the training curves could not be saved: %s", self._title, error)

    def close(self) -> None:
        """Close every logger and upload its files."""
        if self._folder is None:
            return
        for name, (_, close) in list(self._loggers.items()):
            self._try(name, close)
        self._upload()
        self._folder.cleanup()
        self._folder, self._loggers = None, {}


def _tensorboard(folder: Path, title: str, run: str, step: int) -> Logger:
    from tensorboardX import SummaryWriter

    # `purge_step` hides what an interrupted attempt logged from this step on. TensorBoard reads files in name order.
    writer = SummaryWriter(str(folder), purge_step=step, filename_suffix=f".{time.time_ns()}")

    def log(step: int, values: Row) -> None:
        for key, value in values.items():
            writer.add_scalar(key, value, step)
        writer.flush()

    return log, writer.close


def _mlflow(folder: Path, title: str, run: str, step: int) -> Logger:
    os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")
    from mlflow.entities import Metric
    from mlflow.tracking import MlflowClient

    client = MlflowClient(os.environ.get("MLFLOW_TRACKING_URI") or folder.as_uri())
    experiment = client.get_experiment_by_name("magicid")
    experiment_id = experiment.experiment_id if experiment else client.create_experiment("magicid")
    run_id = client.create_run(experiment_id, run_name=title, tags={"magicid.run": run}).info.run_id
    client.log_param(run_id, "training", title)
    for artifacts in folder.glob("*/*/artifacts"):  # MLflow needs these folders, and empty folders are not uploaded.
        (artifacts / "README").write_text("No artifacts: adapters are in the run directory.\n")

    def log(step: int, values: Row) -> None:
        now = int(time.time() * 1000)
        client.log_batch(run_id, [Metric(key, value, now, step) for key, value in values.items()])

    return log, partial(client.set_terminated, run_id)


def _wandb(folder: Path, title: str, run: str, step: int) -> Logger:
    import wandb

    wandb_run = wandb.init(
        dir=str(folder),
        project=os.environ.get("WANDB_PROJECT", "magicid"),
        name=title,
        group=run,
        mode=os.environ.get("WANDB_MODE", "offline"),  # type: ignore[arg-type]
        settings=wandb.Settings(silent=True, console="off", x_disable_stats=True, disable_git=True),
    )
    return lambda step, values: wandb_run.log(values, step=step), wandb_run.finish


_MAKE: dict[str, Callable[[Path, str, str, int], Logger]] = {
    "tensorboard": _tensorboard, "mlflow": _mlflow, "wandb": _wandb,
}  # fmt: skip
