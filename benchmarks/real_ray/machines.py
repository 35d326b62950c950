"""Lets Ray's own autoscaler (version 2) start and end the benchmark's nodes, which are local processes.

The autoscaler's provider only keeps one file for each machine that it wants. The benchmark's own process starts and
kills the nodes, so none of them outlives it, and nothing contacts a cloud.
"""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.real_ray import events
from benchmarks.simulated_autoscaler import Autoscaler
from magicid.utils._threads import ThreadPool
from ray_jobs.runtime.capacity import MAX_GPUS
from tests.ray_jobs import growing
from tests.ray_jobs.job import free_ports
from tests.ray_jobs.nodes import Node

_POLL_S = 0.2


class LocalMachines(growing.Asked):
    """The autoscaler's node provider, which runs on the head."""

    def __init__(self, provider_config: dict[str, Any], cluster_name: str) -> None:
        super().__init__(provider_config, cluster_name)
        self._numbers = itertools.count(1)

    def create_node(self, node_config: dict[str, Any], tags: dict[str, str], count: int) -> None:
        for number in itertools.islice(self._numbers, count):
            self._tags = self._tags | {str(number): tags}  # Other threads may be reading the old dict.
            Path(self.provider_config["folder"], str(number)).touch()

    def terminate_node(self, node_id: str) -> None:
        self._tags = {name: tags for name, tags in self._tags.items() if name != node_id}
        Path(self.provider_config["folder"], node_id).unlink(missing_ok=True)


def configure_head(folder: Path, nodes: int, resources: dict[str, int], speed: float) -> tuple[str, dict[str, str]]:
    """Return the option and the environment with which a head autoscales up to `nodes` nodes with these resources."""
    folder.mkdir()
    provider = {"module": f"{__name__}.{LocalMachines.__name__}", "folder": str(folder)}
    config = growing.config(provider, {"resources": resources, "max_workers": nodes})
    config["idle_timeout_minutes"] = Autoscaler.idle_s / speed / 60
    file = folder.with_suffix(".json")
    file.write_text(json.dumps(config))
    return f"--autoscaling-config={file}", {
        MAX_GPUS: str(nodes * resources["GPU"]),
        "RAY_enable_autoscaler_v2": "1",
        "AUTOSCALER_UPDATE_INTERVAL_S": "1",
        "AUTOSCALER_METRIC_PORT": str(*free_ports(1)),
        events.MACHINE: "0",
        "RAY_NODE_TYPE_NAME": "head",
    }


@contextmanager
def following_autoscaler(folder: Path, start_node: Callable[[dict[str, str]], Node]) -> Iterator[None]:
    """Run a node for each file in the folder, and record the events "requested", "joined" and "released".

    Args:
        start_node: starts a node with further environment variables, and waits until it has joined.
    """
    stop = threading.Event()

    def rent(file: Path) -> None:
        requested = time.time()
        events.record("requested", machine=file.name)
        node = start_node({events.MACHINE: file.name, "RAY_NODE_TYPE_NAME": "gpu"})
        events.record("joined", requested, machine=file.name)
        while file.exists():
            if stop.wait(_POLL_S):
                return
        events.record("released", machine=file.name)
        node.kill()

    def follow() -> None:
        seen: set[Path] = set()
        while not stop.wait(_POLL_S):
            for file in set(folder.iterdir()) - seen:
                seen.add(file)
                work.append(threads.submit(rent, file))

    with ThreadPool(64) as threads:
        work = []
        work.append(threads.submit(follow))
        try:
            yield
        finally:
            stop.set()
    for future in work:
        future.result()
