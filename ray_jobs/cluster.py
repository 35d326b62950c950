"""Where a job runs: the cluster it joins, and the run directory as all processes see it."""

from __future__ import annotations

import glob
import json
import math
import os
import threading

import ray

from magicid.devices import device_name
from magicid.errors import MagicIDError, ManifestError, StorageError
from magicid.recipe import Recipe
from ray_jobs.ray_start import start_ray

KEPT_BYTES, MAPPED_BYTES = 1 << 28, 1 << 25  # glibc: free memory that a process keeps; larger blocks are mapped
GPU_DEVICE_FILES = "/dev/nvidia[0-9]*"

WAITING_TRAINERS = threading.Lock()
"""Held by a training stage until its trainers have their GPUs. A pass requests no GPU in the meantime.

Ray gives a free GPU to a waiting actor before a waiting placement group, whichever asked first, and has no priorities.
Ray Train waits in placement groups, so the generators of the other wave would otherwise always overtake it.
"""


def connect(settings: Recipe) -> None:
    """Join the cluster this process runs in (`ray job submit`), or start one on this machine."""
    set_environment(settings)
    start_ray()


def set_environment(recipe: Recipe) -> None:
    """Environment of this process and of the workers it starts: threads wait asleep, few of them on a laptop, and freed
    memory is kept for the next layer instead of going back to the kernel, which on a CPU costs a tenth of the time."""
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    os.environ.setdefault("MALLOC_TRIM_THRESHOLD_", str(KEPT_BYTES))
    os.environ.setdefault("MALLOC_MMAP_THRESHOLD_", str(MAPPED_BYTES))
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    os.environ.setdefault("RAY_CHDIR_TO_TRIAL_DIR", "0")  # recipes name models relative to where Ray was started
    os.environ.setdefault("RAY_BACKEND_LOG_LEVEL", "fatal")  # Ray's own notes between the progress bars
    os.environ.setdefault("LOG_NAME_UPDATE_INTERVAL_S", "10")  # nobody follows the logs of a Ray that a job started
    os.environ.setdefault("REPORTER_UPDATE_INTERVAL_MS", "30000")  # measuring two dozen processes is dear
    os.environ.setdefault("RAY_worker_maximum_startup_concurrency", "8")  # a dozen actors on two cores are no mistake
    if recipe.resources.threads:
        os.environ.setdefault("OMP_NUM_THREADS", str(recipe.resources.threads))


def with_shared_gpus(recipe: Recipe) -> Recipe:
    """Give GPU shares to a recipe that requests none, if the cluster has GPUs. The shares limit no memory.

    A process uses a GPU only if it requests one (`own_device`). The generator and each trainer get the same share.
    """
    resources, gpus = recipe.resources, ray.cluster_resources().get("GPU", 0.0)
    if not gpus or resources.worker_gpus or resources.generator.gpus:
        return recipe
    trainers = max(1, resources.slots) * resources.workers_per_slot
    share = int(1000 / math.ceil((1 + trainers) / gpus)) / 1000  # no share spans two GPUs
    return recipe.with_overrides({"resources.generator.gpus": share, "resources.worker_gpus": share})


def hide_gpus() -> None:
    """Hide the node's GPUs from this process and its children. This has no effect once CUDA is initialised."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""


def own_device() -> str:
    """Return the torch device of this process: `cuda` if Ray assigned it a GPU, and otherwise `cpu`.

    Ray leaves all GPUs of the node visible to a worker that requested none, although their memory belongs to other
    workers, so this function hides them. Ray's GPUs are only numbers: on a node without a real GPU they mean the CPU.
    Outside a Ray worker, the process uses a GPU if there is one.

    Raises:
        MagicIDError: the node has a GPU that CUDA cannot use. On the CPU, a large model would never finish a step.
    """
    if not ray.is_initialized() or ray.get_runtime_context().worker.mode != ray.WORKER_MODE:
        return device_name()
    if not ray.get_gpu_ids():
        hide_gpus()
        return "cpu"
    device = device_name()
    if device == "cpu" and (files := sorted(glob.glob(GPU_DEVICE_FILES))):
        raise MagicIDError(
            f"CUDA does not work on node {ray.util.get_node_ip_address()}, which has {', '.join(files)}",
            "run `nvidia-smi` there, and repair or remove the node",
        )
    return device


def submission() -> str:
    """The submission id of the job that this process is; empty where it was not submitted."""
    told = json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR") or "{}")
    return str(told.get("metadata", {}).get("job_submission_id", ""))


def check_list(people: str) -> None:
    """See that a submitted job finds its list. Raises ManifestError: it lies on the machine that submitted the job."""
    if submission() and "://" not in people and not os.path.exists(people):
        raise ManifestError(
            f"{people} is not there on the cluster",
            "give `magicid submit` the list's relative path, which sends it with its photos, and an --out that both "
            "machines reach; or a URL",
        )


def run_location(out: str, key: str = "--out") -> str:
    """The run directory, or another folder, as every process of the cluster sees it.

    Raises:
        StorageError: they could not; `key` says where it was named.
    """
    if "://" in out:
        return out
    if os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR") and not os.path.isabs(out):
        raise StorageError(
            f"{key} {out} is relative to the copy of the code that a submitted job runs in, and would be lost with it",
            "give an absolute path that all nodes share, or a URL such as s3://bucket/run",
        )
    return os.path.abspath(out)
