"""Starts or joins Ray, retries a slow start, and turns a failure into a one-line error."""

from __future__ import annotations

import errno
import inspect
import logging
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import psutil
import ray

from magicid.errors import MagicIDError
from magicid.utils import machine
from ray_jobs.runtime import capacity, local_paths, node_settings, shortages, start_failures
from ray_jobs.runtime.native_output import without_lines
from ray_jobs.runtime.node_settings import TRIES
from ray_jobs.runtime.slurm import allocation

_STARTED_BY = "magicid-started-by"  # a node label that holds a process id
_WARM_UP_TIMEOUT_S = 300
_LOG_LEVEL_NOTICE = b"Set ray log level from environment variable"  # Ray prints it before it applies that level
_TOKEN_ERROR = re.compile(r"Failed to create /|authentication token|home directory")  # they have no own type
_VERSIONS = re.compile(r"Ray: (\S+)\s+Python: (\S+)")  # Ray's mismatch error names the cluster's, then ours.
_DEFAULT_PORT_WARNING = (
    "Ray {version} does not let magicid choose a port for its job agent; if trainings do not start, stop the other Ray "
    "instances on this machine, or set ray_jobs_address to one of them"
)
# The imports of Ray's agents. Running them once puts their files into the page cache.
_IMPORTS = """
from ray.dashboard import agent, utils
utils.get_all_modules(utils.DashboardAgentModule)
"""


class RayStartError(MagicIDError):
    """Ray did not start on this machine, or the cluster cannot be joined."""


def _print_to_stderr(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def start_ray(*, jobs_api: bool = False, report: Callable[[str], object] = _print_to_stderr) -> None:
    """Join the cluster at RAY_ADDRESS, or start Ray on this machine. Do nothing if Ray is already initialised.

    A start can be too slow for Ray on a busy machine or with a cold disk cache, so it is attempted `TRIES` times.
    The caller's SIGTERM handler stays in place.

    Args:
        jobs_api: whether a new Ray instance also starts its dashboard on 127.0.0.1, which serves the Jobs API.
        report: receives the reason whenever a node or a worker is late or cannot start, also from other threads.

    Raises:
        RayStartError: all attempts failed, a retry cannot help, or the cluster at RAY_ADDRESS does not respond.
        MagicIDError: `srun` has started this command several times.
    """
    if ray.is_initialized():
        return
    allocation.reject_identical_tasks()
    with _keeping_sigterm_handler():
        if address := cluster_address():
            _join(address)
        else:
            _start_local_instance(jobs_api)
    if address:
        capacity.wait_for_allocated_nodes(report)
        shortages.watch(report)
    start_failures.watch(report)


@contextmanager
def _keeping_sigterm_handler() -> Iterator[None]:
    """Restore the caller's SIGTERM handler. `ray.init` replaces it with one that prints a native stack trace."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)


def _start_local_instance(jobs_api: bool) -> None:
    if not local_paths.can_start_workers():
        raise RayStartError(
            f"Ray cannot start workers with the interpreter {sys.executable}",
            "install magicid in a path without quotes and backslashes",
        )
    if warning := allocation.local_ray_warning():
        _print_to_stderr(warning)
    _print_to_stderr("starting Ray ...")
    local_paths.shorten_temp_folders()
    node_settings.set_defaults(node_settings.NODE_ENVIRONMENT)
    resources = _local_resources()
    for number in range(1, TRIES + 1):
        others = psutil.Process().children()
        try:
            with _node_options(jobs_api), without_lines(_LOG_LEVEL_NOTICE):
                ray.init(
                    address="local",
                    log_to_driver=False,
                    logging_level=logging.ERROR,
                    include_dashboard=jobs_api,
                    labels={_STARTED_BY: str(os.getpid())},
                    runtime_env=local_paths.runtime_env() or None,
                    **resources,
                )
            return
        except Exception as error:  # Ray raises a plain Exception when its node starts too slowly
            _end_children(others)
            if permanent := _permanent_error(error):
                raise permanent from error
            if "Unknown keyword" in str(error):  # Without this private argument, Ray detects the memory itself.
                resources.pop("_memory", None)
            reason = _first_sentence(error)
        if number < TRIES:
            _print_to_stderr(f"Ray was not up in time, trying again ({number + 1} of {TRIES}) ...")
            _warm_up_imports()
    raise RayStartError(
        f"Ray did not start in {TRIES} tries: {reason}",
        f"stop other programs and run the same command again; logs: {local_paths.temp_folder()}/ray/session_*/logs",
    )


def _local_resources() -> dict[str, Any]:
    """Return the resources for `ray.init`, which itself sees neither the CPU affinity nor a Slurm job's limits."""
    resources = {} if os.environ.get("RAY_USE_MULTIPROCESSING_CPU_COUNT") else {"num_cpus": machine.cpus()}
    if machine.is_memory_limited():
        worker_bytes, store_bytes = node_settings.split_memory()
        resources |= {"object_store_memory": store_bytes, "_memory": worker_bytes}
    return resources


def is_own_instance() -> bool:
    """Return whether this process started the connected Ray instance, to which no autoscaler will add a node."""
    return [node.get("Labels", {}).get(_STARTED_BY) for node in ray.nodes()] == [str(os.getpid())]


def cluster_address() -> str:
    """Return the cluster address in RAY_ADDRESS, or "" if Ray should be started on this machine."""
    address = os.environ.get("RAY_ADDRESS", "")
    return "" if address == "local" or address.startswith("http") else address  # HTTP is for `ray job submit`


@contextmanager
def _node_options(jobs_api: bool) -> Iterator[None]:
    """Pass two options that `ray.init` lacks to the node that is started within the block.

    The agent that runs submitted jobs gets a free port. It would otherwise use 52365, and no job could be submitted if
    another Ray instance on this machine held that port. The raylet gets `node_settings.raylet_overrides`.

    Only an internal class of Ray takes these options, which is why pyproject.toml bounds Ray's version. If that class
    has changed, Ray starts with its defaults.
    """
    options: dict[str, Any] = {"dashboard_agent_listen_port": 0} if jobs_api else {}
    if overrides := node_settings.raylet_overrides():
        options["env_vars"] = overrides
    try:
        module = import_module("ray._private.parameter")
        original = module.RayParams
        inspect.signature(original).bind_partial(**options)
    except ImportError, AttributeError, TypeError:
        module = None
    if module is None:
        if jobs_api:
            _print_to_stderr(_DEFAULT_PORT_WARNING.format(version=ray.__version__))
        yield
        return
    vars(module)["RayParams"] = partial(original, **options)
    try:
        yield
    finally:
        vars(module)["RayParams"] = original


def _permanent_error(error: Exception) -> RayStartError | None:
    """Return an error with advice if a retry cannot fix this start failure, and otherwise None."""
    if "AF_UNIX" in str(error):
        problem = f"Ray cannot start below {local_paths.temp_folder()}: the names of its sockets would be too long"
        return RayStartError(problem, "set TMPDIR and RAY_TMPDIR to a folder with a short name, such as /tmp")
    if isinstance(error, PermissionError | FileNotFoundError | NotADirectoryError) or (
        isinstance(error, OSError) and error.errno == errno.EROFS
    ):
        problem = f"Ray cannot write its files: {_first_sentence(error)}"
        return RayStartError(problem, "set RAY_TMPDIR to a folder that you can write, such as /tmp")
    if _TOKEN_ERROR.search(str(error)):
        problem = f"Ray cannot keep its token in HOME={os.environ.get('HOME', '')}: {_first_sentence(error)}"
        return RayStartError(problem, "set HOME to a folder that you can write")
    return None


def _runtime_env_for(address: str) -> dict[str, Any]:
    """Return the settings that the workers of a local instance would get, if the sbatch file started this cluster."""
    if os.environ.get(allocation.LAUNCHED_ADDRESS) != address:
        return {}
    runtime_env: dict[str, Any] = local_paths.runtime_env()
    if threads := os.environ.get("OMP_NUM_THREADS"):  # It follows the recipe, which the nodes do not know.
        runtime_env["env_vars"] = {"OMP_NUM_THREADS": threads}
    return runtime_env


def _join(address: str) -> None:
    runtime_env = _runtime_env_for(address) or None
    try:
        with without_lines(_LOG_LEVEL_NOTICE):
            ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR, runtime_env=runtime_env)
    except (ConnectionError, RuntimeError) as error:
        if len(versions := _VERSIONS.findall(str(error))) == 2:
            cluster, own = (f"Python {python} and Ray {release}" for release, python in versions)
            raise RayStartError(
                f"the cluster at RAY_ADDRESS={address} runs {cluster}, but this process runs {own}",
                "use the cluster's versions here, or use `magicid submit`, which runs the driver on the cluster",
            ) from error
        raise RayStartError(
            f"cannot join the Ray that RAY_ADDRESS={address} names: {_first_sentence(error)}",
            "start it with `ray start --head`, correct RAY_ADDRESS, or unset it to start Ray here",
        ) from error


def _first_sentence(error: Exception) -> str:
    return f"{str(error).strip() or type(error).__name__}".split(". ")[0].splitlines()[0].rstrip(".")


def _warm_up_imports() -> None:
    """Import the modules of Ray's agent processes in a subprocess, to load their files into the page cache.

    This makes the next attempt to start Ray faster.
    """
    command = [sys.executable, "-c", _IMPORTS]
    try:
        subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=_WARM_UP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        return


def _end_children(others: list[psutil.Process]) -> None:
    """Kill the child processes that a failed `ray.init` left behind, which Ray itself would kill only at exit.

    The processes in `others` existed before the attempt and are left running.
    """
    ray.shutdown()
    left = [child for child in psutil.Process().children() if child not in others]
    for child in left:
        child.kill()
    psutil.wait_procs(left, timeout=10)
