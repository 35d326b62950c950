"""Runs the real batch job on a local Ray cluster with logical GPUs, with a generator that only sleeps."""

import csv
import json
import os
import tempfile
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import ray
from ray.cluster_utils import Cluster

from magicid import adapters, recipe
from magicid.clips.model_lock import ModelLock
from magicid.errors import GenerationError
from magicid.models import backbones
from magicid.models.out_of_memory import explain_out_of_memory
from magicid.runs.directory import Run
from magicid.videos._generation.moderating import require_allowed_clip, require_allowed_prompt
from magicid.videos._generation.policy_checks import PolicyChecks
from magicid.videos._generation.request import GenerationResult
from ray_jobs.generate import generate
from ray_jobs.runtime import cluster as job_cluster

OBJECT_STORE_BYTES = 80_000_000


@dataclass
class SleepingMaker:
    """A `MakerFactory` and its maker, with real moderation. It appends its loads and clips to the file `events`.

    No clip ends while the file `hold` exists.

    Attributes:
        broken_gpu: The node id and the index of a GPU that breaks every process.
        crashing_row: The seed of a row that kills every process.
        quiet_faults: "nan", "full" or "hanging", by the index of the GPU that has the fault.
    """

    folder: Path
    clip_s: float
    load_s: float = 0.0
    broken_gpu: tuple[str, int] | None = None
    crashing_row: int | None = None
    quiet_faults: dict[int, str] = field(default_factory=dict)

    def __setstate__(self, state):
        vars(self).update(state)
        job_cluster.device_name = lambda: "cpu"  # This spares each actor the import of torch.

    def __call__(self, run, settings, device, safeguards):
        self.gpu = (ray.get_runtime_context().get_node_id(), int(ray.get_gpu_ids()[0]))
        self.model_lock = ModelLock()
        self.policy = PolicyChecks(safeguards.moderation, settings.identities) if safeguards.moderation else None
        self.fault = self.quiet_faults.get(self.gpu[1])
        time.sleep(self.load_s)
        if self.fault == "full":
            with explain_out_of_memory("generation", settings):
                raise RuntimeError("CUDA out of memory. Tried to allocate 136.00 MiB")
        self._record("load")
        return self

    def make(self, video):
        row = video.request.seed
        self._record("start", row)
        if self.policy:
            require_allowed_prompt(self.policy, video.request.prompt)
        while (self.folder / "hold").exists():
            time.sleep(0.2)
        if self.gpu == self.broken_gpu:
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        if row == self.crashing_row:
            os._exit(1)
        if self.fault == "nan":
            raise GenerationError("the video became NaN or infinite at step 1 of 30", "check the adapters")
        if self.fault == "hanging":
            threading.Event().wait()
        time.sleep(self.clip_s)
        self._record("clip", row)
        self.model_lock.release()
        if self.policy:
            require_allowed_clip(self.policy, np.full((9, 16, 16, 3), row % 256, np.uint8))
        return SimpleNamespace(mp4=str(row).encode(), result=GenerationResult(row, 1, ()))

    def _record(self, kind, row=None):
        with (self.folder / "events").open("a") as file:
            event = {"kind": kind, "row": row, "node": self.gpu[0], "gpu": self.gpu[1], "pid": os.getpid()}
            file.write(json.dumps(event) + "\n")

    def events(self, kind):
        file = self.folder / "events"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    def delivered_rows(self):
        """Return the row number that each delivered file holds, in ascending order."""
        return sorted(int(file.read_text()) for file in (self.folder / "out/videos").rglob("*.mp4"))


def run_batch(maker, rows, clip_limit_s=0, **options):
    """Run a batch in the maker's folder, and return its rows' outcomes. A row's seed is its number."""
    run = str(maker.folder / "run")
    changes = {"resources.generator.gpus": 1, "resources.generator.max_size": 0, "fleet.clip_limit_s": clip_limit_s}
    settings = recipe.load("face-world", changes)
    Run(run).open(settings, base := backbones.base_sha256(settings))
    adapters.publish(run, "ada", b"never loaded", adapters.AdapterManifest(base, "0" * 64, 4, 4, consent="form 1"))
    with (maker.folder / "videos.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("person", "prompt", "seed"))
        writer.writerows(("ada", "a person nods in the snow", row) for row in range(rows))
    return generate(run, str(maker.folder / "out"), requests=file.name, maker=maker, **options).videos


def add_node(cluster, gpus):
    return cluster.add_node(num_cpus=gpus, num_gpus=gpus, object_store_memory=OBJECT_STORE_BYTES)


@contextmanager
def local_cluster():
    """Start a head without resources, and connect to it."""
    environment = {
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "OMP_NUM_THREADS": "1",
        "RAY_worker_niceness": "0",
        "RAY_enable_worker_prestart": "0",
        "RAY_prestart_worker_first_driver": "0",
        "RAY_worker_register_timeout_seconds": "300",
        "RAY_worker_maximum_startup_concurrency": "8",
        "RAY_enable_metrics_collection": "0",
    }
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        mock.patch.dict(os.environ, environment, RAY_TMPDIR=folder),
        # Ray then starts its small agents. On a busy machine, the full ones miss a node's time limit.
        mock.patch("ray._private.utils.get_dashboard_dependency_error", ImportError),
    ):
        cluster = Cluster()
        try:
            cluster.add_node(
                num_cpus=0,
                num_gpus=0,
                include_dashboard=False,
                include_log_monitor=False,
                no_monitor=True,
                object_store_memory=OBJECT_STORE_BYTES,
            )
            ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()
