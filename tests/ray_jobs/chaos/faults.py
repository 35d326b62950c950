"""The faults of a trial. Each function injects one and returns its description."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Callable
from typing import Any

import psutil

from tests.fault_proxy import RESET
from tests.hosts.cluster import HEALTH_CHECK_S
from tests.ray_jobs import nodes
from tests.ray_jobs.chaos.trial import Trial
from tests.ray_jobs.job import session_processes


def kill_worker(trial: Trial) -> str:
    """Kill a random Ray worker: a pool's actor, a trainer's worker or controller, or one of Ray's helper actors."""
    pids = trial.workers()
    pid = trial.random.choice(pids)
    line = next(iter(psutil.Process(pid).cmdline()), "")
    os.kill(pid, signal.SIGKILL)
    return line.removeprefix("ray::").split("(MapBatches")[-1].strip("() ").split(")")[0]


def kill_trainer(trial: Trial) -> str:
    """Kill a Ray Train worker."""
    found = [item for node in trial.cluster.nodes() for item in node.processes().items()]
    os.kill(next(pid for pid, line in found if "RayTrainWorker" in line), signal.SIGKILL)
    return "the process that trains"


def kill_trainers_node(trial: Trial) -> str:
    """Kill all processes of the node on which a Ray Train worker runs."""
    next(node for node in trial.cluster.workers if node.runs("RayTrainWorker")).kill()
    return "the node that trains"


def kill_raylet(trial: Trial) -> str:
    """Kill a worker node's raylet, which also ends that node's workers."""
    number = trial.random.randrange(len(trial.cluster.workers))
    for pid, line in trial.cluster.workers[number].processes().items():
        if "/raylet/raylet" in line.split(" ")[0]:
            os.kill(pid, signal.SIGKILL)
    return f"worker {number + 1} of {len(trial.cluster.workers)}"


def kill_driver(trial: Trial) -> str:
    trial.kill_driver()
    return "the job's own process"


def kill_head(trial: Trial) -> str:
    """Kill the head node, including the GCS. The driver survives and must notice the loss."""
    assert trial.driver is not None
    trial.cluster.head.kill(spared=list(session_processes(trial.driver)))
    return "GCS and all of the head"


def kill_cluster(trial: Trial) -> str:
    """Kill all nodes and the driver at once."""
    trial.kill_driver()
    trial.cluster.kill()
    return "all nodes and the driver"


def cut_off(trial: Trial) -> str:
    """Freeze a worker node for longer than the health check allows, and then let it continue."""
    number = trial.random.randrange(len(trial.cluster.workers))
    node = trial.cluster.workers[number]
    seconds = HEALTH_CHECK_S + trial.random.randrange(20)
    stopped = list(node.processes())
    for pid in stopped:
        nodes.send(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in stopped:
        nodes.send(pid, signal.SIGCONT)
    return f"worker {number + 1} for {seconds} s"


def fill_disk(trial: Trial) -> str:
    """Fill the run's disk completely for a while."""
    assert trial.place.mount is not None
    seconds = 5 + trial.random.randrange(25)
    filler = trial.place.mount / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(b"\0" * 4096)
    time.sleep(seconds)
    filler.unlink()
    return f"for {seconds} s"


def store_errors(trial: Trial) -> str:
    """Make some or all object store requests fail or reset for a while."""
    assert trial.place.proxy is not None
    seconds = 10 + trial.random.randrange(40)
    share = trial.random.choice([0.2, 0.5, 1.0])
    dice = random.Random(trial.outcome.seed)
    faults: list[Any] = [
        (503, "<Error><Code>SlowDown</Code></Error>"),
        (500, "<Error><Code>InternalError</Code></Error>"),
    ]
    faults.append(RESET)
    trial.place.proxy.decide = lambda method, path: dice.choice(faults) if dice.random() < share else None
    time.sleep(seconds)
    trial.place.proxy.decide = lambda method, path: None
    return f"{share:.0%} of the requests for {seconds} s"


FAULTS: dict[str, Callable[[Trial], str]] = {
    "worker": kill_worker, "raylet": kill_raylet, "driver": kill_driver, "head": kill_head, "cluster": kill_cluster,
    "cut off": cut_off, "disk full": fill_disk, "store": store_errors,
}  # fmt: skip
