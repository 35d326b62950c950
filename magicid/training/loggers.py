"""Optional export of training curves to TensorBoard, MLflow and Weights & Biases.

Enable the export with, for example, `training.loggers = ["tensorboard"]`. `log.parquet` and report.html always contain
the curves. No account is needed. Files are written to `training.folder` if it is set. Otherwise they go to
`training/<id>/<stage>/logs/<logger>/` in the run directory, and are deleted together with the person.

    tensorboard   pip install tensorboardX. View with: tensorboard --logdir RUN/training
    mlflow        pip install mlflow-skinny. View with: mlflow ui --backend-store-uri FOLDER
                  If MLFLOW_TRACKING_URI is set, the curves go to that server instead.
    wandb         pip install wandb. Upload with: wandb sync FOLDER/wandb/offline-run-*
                  With WANDB_MODE=online and an API key in the environment, they are uploaded directly.

The loggers also get SFT's stills, as `stills/<number>`, and their face similarity, as `still_likeness`. A logger that
writes to `training.folder` or to a server gets the images only with `stills.export`.

A logger that fails is disabled with one warning, and training continues.
"""

from __future__ import annotations

import importlib.util
import logging
import math
import os
import shutil
import socket
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
from PIL import Image

from magicid import storage
from magicid.errors import MagicIDError
from magicid.utils import extras

# The package that each logger imports.
PACKAGES = {"tensorboard": "tensorboardX", "mlflow": "mlflow", "wandb": "wandb"}
KEPT_EVERY_S = 60.0  # Seconds between copies of the log files to their destination during training.
IMAGE_SIDE = 416  # The maximum longer side of a logged image, in pixels. Every copy of the log files repeats them.
_MLFLOW_ARTIFACTS = "mlflow-artifacts"

_log = logging.getLogger(__name__)

Row = dict[str, float]


class Logger(NamedTuple):
    """The functions of an open logger, which writes to a local folder that `Curves` uploads.

    Attributes:
        log: takes a step and its values.
        log_image: takes a step, a name and an image.
    """

    log: Callable[[int, Row], None]
    close: Callable[[], None]
    log_image: Callable[[int, str, Image.Image], None]


def uses_server(name: str) -> bool:
    """Return whether the environment sends this logger's data elsewhere than to the folder that `Curves` uploads."""
    if name == "wandb":
        return os.environ.get("WANDB_MODE", "offline") not in ("offline", "dryrun", "disabled")
    return name == "mlflow" and bool(os.environ.get("MLFLOW_TRACKING_URI"))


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


def remove_abandoned_folders() -> None:
    """Remove the local folders, which may hold stills, that killed processes of this machine have left behind."""
    prefix = _folder_prefix()
    for folder in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
        pid = folder.name.removeprefix(prefix).partition("-")[0]
        if pid.isdecimal() and not psutil.pid_exists(int(pid)):
            shutil.rmtree(folder, ignore_errors=True)  # Another worker may be removing it too.


def _folder_prefix() -> str:
    """Return the start of a local folder's name. It names the host, because machines may share a temporary folder."""
    return f"magicid-curves-{socket.gethostname()}@"


class Curves:
    """Sends the log rows of one training to the configured loggers. Use it on one worker only.

    Args:
        names: the loggers to use. If it is empty, nothing is logged.
        place: the destination for their files, as any fsspec URL. Each logger gets a subfolder.
        title: the name of the training, such as `ada/hpo`.
        run: the location of the run directory. The logging tools use it to group the trainings of one run.
        with_images: the loggers that may receive images of the person.
    """

    def __init__(
        self, names: Sequence[str], place: str, title: str, run: str, with_images: Collection[str] = ()
    ) -> None:
        self._destination = place
        self._title = title
        self._run = storage.public_name(run)
        self._with_images = with_images
        self._loggers: dict[str, Logger] = {}
        self._names = list(names)
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._uploaded_at = time.monotonic()

    def log(self, row: Row) -> None:
        """Send one step's metrics to every logger. `row["step"]` is the step number, counted from 1."""
        if not self._names:
            return
        step = int(row["step"])
        self._open_all(step)
        values = {key: value for key, value in row.items() if key != "step"}
        for name, logger in list(self._loggers.items()):
            self._try(name, partial(logger.log, step, values))
        if time.monotonic() - self._uploaded_at > KEPT_EVERY_S:
            self._upload()

    def log_stills(self, step: int, likeness: float | None, images: Sequence[Image.Image]) -> None:
        """Send a step's stills and their face similarity to the loggers. They are uploaded with the next row."""
        if not self._names:
            return
        self._open_all(step)
        if likeness is not None:
            self.log({"step": step, "still_likeness": likeness})
        for number, image in enumerate(images, 1):
            small = image.copy()
            small.thumbnail((IMAGE_SIDE, IMAGE_SIDE))
            for name, logger in list(self._loggers.items()):
                if name in self._with_images:
                    self._try(name, partial(logger.log_image, step, f"stills/{number}", small))
        self._uploaded_at = -math.inf  # Not now, because TensorBoard's writer thread may not have written them yet.

    def _open_all(self, step: int) -> None:
        """Open the loggers, unless they are open. `step` is the first step that they will get."""
        if self._folder is None:
            self._folder = tempfile.TemporaryDirectory(prefix=f"{_folder_prefix()}{os.getpid()}-")
            for name in self._names:
                self._try(name, partial(self._open, name, step))

    def _open(self, name: str, step: int) -> None:
        assert self._folder is not None
        folder = Path(self._folder.name, name)
        folder.mkdir()
        self._loggers[name] = _MAKE[name](folder, self._title, self._run, step, self._destination)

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
        for name, logger in list(self._loggers.items()):
            self._try(name, logger.close)
        self._upload()
        self._folder.cleanup()
        self._folder = None
        self._loggers = {}


def _tensorboard(folder: Path, title: str, run: str, step: int, destination: str) -> Logger:
    from tensorboardX import SummaryWriter

    # `purge_step` hides what an interrupted attempt logged from this step on. TensorBoard reads files in name order.
    writer = SummaryWriter(str(folder), purge_step=step, filename_suffix=f".{time.time_ns()}")

    def log(step: int, values: Row) -> None:
        for key, value in values.items():
            writer.add_scalar(key, value, step)
        writer.flush()

    def log_image(step: int, name: str, image: Image.Image) -> None:
        writer.add_image(name, np.asarray(image), step, dataformats="HWC")
        writer.flush()

    return Logger(log, writer.close, log_image)


def _mlflow(folder: Path, title: str, run: str, step: int, destination: str) -> Logger:
    os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")
    from mlflow.entities import Metric
    from mlflow.tracking import MlflowClient

    client = MlflowClient(os.environ.get("MLFLOW_TRACKING_URI") or folder.as_uri())
    experiment = client.get_experiment_by_name("magicid")
    on_server = uses_server("mlflow")
    # MLflow stores where the artifacts are, so it must be given the place to which they will be uploaded.
    location = None if on_server else storage.join(storage.public_name(destination), _MLFLOW_ARTIFACTS)
    experiment_id = experiment.experiment_id if experiment else client.create_experiment("magicid", location)
    run_id = client.create_run(experiment_id, run_name=title, tags={"magicid.run": run}).info.run_id
    client.log_param(run_id, "training", title)
    for artifacts in folder.glob("*/*/artifacts"):  # MLflow needs these folders, and empty folders are not uploaded.
        (artifacts / "README").write_text(f"Stills are in {_MLFLOW_ARTIFACTS}, and adapters in the run directory.\n")

    def log(step: int, values: Row) -> None:
        now = int(time.time() * 1000)
        client.log_batch(run_id, [Metric(key, value, now, step) for key, value in values.items()])

    def log_image(step: int, name: str, image: Image.Image) -> None:
        artifact = f"{name}/step-{step:06d}.png"
        if on_server:
            client.log_image(run_id, image, artifact)
            return
        file = folder.parent / _MLFLOW_ARTIFACTS / run_id / "artifacts" / artifact
        file.parent.mkdir(parents=True, exist_ok=True)
        image.save(file)

    return Logger(log, partial(client.set_terminated, run_id), log_image)


def _wandb(folder: Path, title: str, run: str, step: int, destination: str) -> Logger:
    import wandb

    wandb_run = wandb.init(
        dir=str(folder),
        project=os.environ.get("WANDB_PROJECT", "magicid"),
        name=title,
        group=run,
        mode=os.environ.get("WANDB_MODE", "offline"),  # type: ignore[arg-type]
        settings=wandb.Settings(silent=True, console="off", x_disable_stats=True, disable_git=True),
    )
    return Logger(
        lambda step, values: wandb_run.log(values, step=step),
        wandb_run.finish,
        lambda step, name, image: wandb_run.log({name: wandb.Image(image)}, step=step),
    )


_MAKE: dict[str, Callable[[Path, str, str, int, str], Logger]] = {
    "tensorboard": _tensorboard,
    "mlflow": _mlflow,
    "wandb": _wandb,
}
