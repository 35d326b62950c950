"""A script that starts two Ray nodes with token authentication and drains one with a pod's preStop script.

It prints its observations as JSON. Usage: python node_drain.py SCRIPT
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from typing import Any, TypeVar

import ray
from ray.cluster_utils import Cluster

T = TypeVar("T")


@ray.remote(num_cpus=0.5)
class Work:
    def run(self, end: str) -> str:
        while not os.path.exists(end):
            time.sleep(0.1)
        return "finished"


def main() -> None:
    cluster = start_with_retries(
        lambda: Cluster(initialize_head=True, head_node_args={"num_cpus": 0, **node_options(free_port())})
    )
    port = free_port()
    node = start_with_retries(lambda: cluster.add_node(num_cpus=1, **node_options(port)))
    ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
    observed: dict[str, Any] = {"health": [health(port, path) for path in ("local_raylet_healthz", "healthz")]}
    end = os.path.join(os.environ["RAY_TMPDIR"], "end")
    busy = Work.remote()
    ray.get(busy.__ray_ready__.remote())
    running = busy.run.remote(end)
    # A pod has a single Ray node. Here there are two, so the command must name the node to drain.
    script = sys.argv[1].replace("drain-node", f"drain-node --node-id {node.node_id}")
    environment = {**os.environ, "RAY_ADDRESS": cluster.address}
    hook = subprocess.Popen(["bash", "-c", script], env=environment, start_new_session=True, stdout=sys.stderr)
    try:
        # the drain request has been sent
        wait_until(lambda: any(line.startswith(b"sleep") for line in commands(hook.pid)))
        observed["placed while draining"] = bool(ray.wait([Work.remote().__ray_ready__.remote()], timeout=3)[0])
        observed["hook waits"] = hook.poll() is None
        open(end, "w").close()
        observed["work"] = ray.get(running)
        ray.kill(busy)
        wait_until(lambda: node.node_id not in {entry["NodeID"] for entry in ray.nodes() if entry["Alive"]})
        observed["left when idle"] = True
    finally:
        os.killpg(hook.pid, signal.SIGKILL)
    print(json.dumps(observed), flush=True)
    ray.shutdown()
    cluster.shutdown()


def node_options(port: int) -> dict[str, Any]:
    return {"include_dashboard": False, "dashboard_agent_listen_port": port}


def start_with_retries(start: Callable[[], T]) -> T:
    """Call `start` up to three times, because a busy machine may miss Ray's 30 s start-up timeout."""
    for _ in range(2):
        try:
            return start()
        except Exception as error:
            print(error, file=sys.stderr)
    return start()


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def health(port: int, path: str) -> str:
    """Query a health route of the node's agent without a token, as the image's health check and KubeRay do."""
    for _ in range(60):
        try:
            return urllib.request.urlopen(f"http://127.0.0.1:{port}/api/{path}", timeout=5).read().decode()
        except OSError:
            time.sleep(0.5)
    return "no response"


def commands(group: int) -> list[bytes]:
    """Return the command lines of a process group."""
    return subprocess.run(["ps", "-o", "args=", "-g", str(group)], capture_output=True).stdout.splitlines()


def wait_until(condition: Any) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.2)


if __name__ == "__main__":
    main()
