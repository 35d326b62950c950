"""Measures the server's startup time, memory use, recovery from a replica crash, and the cost of listing models.

    python benchmarks/bench_endpoint.py [--people 500]

It serves the face world on this machine, as `magicid serve` does. Other load on the machine inflates the wall-clock
times, but not the memory use or the CPU time of GET /v1/models.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import psutil
from bench_api import KEY, PORT, served
from starlette.testclient import TestClient

from magicid import adapters, recipe
from magicid.adapters import AdapterManifest
from magicid.models import backbones
from serve.api import create_api
from serve.parts import open_parts, open_tenants
from serve.settings import load

ENGINE = "ServeReplica:magicid:Engine"
QUEUED_VIDEOS = 40  # Enough videos that the queue does not run empty before or after the crash.


def engine_process() -> psutil.Process | None:
    """Return the engine replica's process, or None. Ray appends the running method to the process name."""
    return next((process for name, process in processes().items() if ENGINE in name), None)


def processes() -> dict[str, psutil.Process]:
    """Return the server's processes, keyed by command line. A Ray worker's command line names its actor or task."""
    by_name = {}
    for process in psutil.Process().children(recursive=True):
        try:
            by_name[" ".join(process.cmdline()).split("::")[-1].strip()] = process
        except psutil.Error:  # The process has exited.
            continue
    return by_name


def wait_until(condition: Callable[[], Any]) -> None:
    while not condition():
        time.sleep(0.1)


def measure_crash_recovery(client: httpx.Client) -> tuple[float, float]:
    """Kill the replica, and return the seconds until the next video completes and the replacement's startup time."""
    for seed in range(QUEUED_VIDEOS):
        client.post("/v1/videos", json={"prompt": "a person nods", "seed": seed, "num_inference_steps": 20})

    def delivered() -> int:
        listed = client.get("/v1/videos", params={"limit": 100}).json()["data"]
        return sum(video["status"] == "completed" for video in listed)

    wait_until(lambda: delivered() >= 4)
    old_replica = engine_process()
    assert old_replica is not None
    old_replica.kill()
    killed = time.time()
    done = delivered()
    wait_until(lambda: engine_process() not in (None, old_replica))
    new_replica = engine_process()
    wait_until(lambda: client.get("/readyz").status_code == 200)
    ready = time.time()
    wait_until(lambda: delivered() > done)
    return time.time() - killed, ready - new_replica.create_time()


def list_models_cpu_ms(folder: str, people: int) -> float:
    """Return the CPU time in ms of an uncached GET /v1/models, including the client, as the minimum of ten calls."""
    run = f"{folder}/many"
    base = backbones.base_sha256(recipe.load("face-world"))
    for number in range(people):
        manifest = AdapterManifest(base, "0" * 64, rank=4, alpha=1.0, owner="team")
        adapters.publish(run, f"person-{number}", f"adapter {number}".encode(), manifest)
    settings = load({"adapters": run, "data": f"{folder}/apart"})
    key = open_tenants(settings).add("team")
    cpu_times_ms = []
    parts = open_parts(settings)
    parts.catalog.published.refresh_s = 0
    client = TestClient(create_api(settings, parts), headers={"Authorization": f"Bearer {key}"})
    for _ in range(10):
        started = time.process_time()
        assert len(client.get("/v1/models").json()["data"]) == people + 1
        cpu_times_ms.append(1000 * (time.process_time() - started))
    return min(cpu_times_ms)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--people", type=int, default=500, help="number of published adapters to list")
    people = parser.parse_args().people
    with tempfile.TemporaryDirectory() as folder:
        print(f"GET /v1/models, {people} people: {list_models_cpu_ms(folder, people):.0f} ms of CPU time")
        Path(folder, "run").mkdir()
        started = time.time()
        with served({"data": folder, "adapters": f"{folder}/run"}):
            print(f"ready after {time.time() - started:.0f} s, load {os.getloadavg()[0]:.1f}")
            for name, process in processes().items():
                used = process.cpu_times()
                memory_mib = process.memory_full_info().uss >> 20
                print(f"  {memory_mib:5} MiB {used.user + used.system:5.1f} CPU s  {name[:90]}")
            headers = {"Authorization": f"Bearer {KEY}"}
            with httpx.Client(base_url=f"http://127.0.0.1:{PORT}", headers=headers, timeout=60) as client:
                recovery_s, startup_s = measure_crash_recovery(client)
            print(f"no video completed for {recovery_s:.0f} s after a replica crash, load {os.getloadavg()[0]:.1f}")
            print(f"  the replacement replica took {startup_s:.0f} s to start")


if __name__ == "__main__":
    main()
