"""Measures the latency of GET /v1/videos/{id} with 1,000 unfinished videos, with and without Ray Serve.

    python benchmarks/bench_api.py [--polls 2000] [--open 1000]

It reports three cases: the app alone in this process (no network and no Serve), through Ray Serve's proxy with no
engine replica, and through the proxy while a replica denoises on another core. One client polls random video IDs over a
keep-alive connection. The results include the client's own time.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import numpy as np

from magicid.storage import sha256_json
from serve.api import create_api
from serve.parts import open_jobs, open_parts, open_tenants
from serve.schema import Target, VideoRequest
from serve.settings import ServeSettings, load

KEY = "bench-key-0123456789-0123456789-0123456789"
PORT = 8123
GOAL_MS = 20
WARM_UP = 200


def queue_videos(settings: ServeSettings, count: int) -> list[str]:
    """Queue `count` videos that have too many denoising steps to finish, and return their IDs."""
    jobs = open_jobs(settings)
    job_ids = []
    for number in range(count):
        request = VideoRequest("a person nods", 13, 48, 48, 8, 100_000, 6.0, number)
        target = Target("face-world")
        key = sha256_json(number)
        job, _ = jobs.create("local", target, request, request_id="r", dedupe_key=key, dedupe_s=math.inf)
        job_ids.append(job.id)
    return job_ids


async def poll_app(settings: ServeSettings, ids: list[str], polls: int) -> tuple[list[float], float]:
    """Poll the app in-process. Return each request's latency in ms and the mean CPU time per request in ms.

    Unlike latency, CPU time barely depends on the machine's load.
    """
    transport = httpx.ASGITransport(app=create_api(settings, open_parts(settings)))
    latencies_ms = []
    headers = {"Authorization": f"Bearer {KEY}"}
    async with httpx.AsyncClient(transport=transport, base_url="http://bench", headers=headers) as client:
        for number in range(WARM_UP + polls):
            if number == WARM_UP:
                cpu_started = time.process_time()
            started = time.perf_counter()
            response = await client.get(f"/v1/videos/{random.choice(ids)}")
            latencies_ms.append(1000 * (time.perf_counter() - started))
            assert response.status_code == 200, response.text
    return latencies_ms[WARM_UP:], 1000 * (time.process_time() - cpu_started) / polls


def poll_endpoint(ids: list[str], polls: int) -> list[float]:
    """Poll through Ray Serve's proxy and return each request's latency in milliseconds."""
    connection = http.client.HTTPConnection("127.0.0.1", PORT)
    latencies_ms = []
    for _ in range(WARM_UP + polls):
        started = time.perf_counter()
        connection.request("GET", f"/v1/videos/{random.choice(ids)}", headers={"Authorization": f"Bearer {KEY}"})
        response = connection.getresponse()
        body = response.read()
        latencies_ms.append(1000 * (time.perf_counter() - started))
        assert response.status == 200, body
    return latencies_ms[WARM_UP:]


@contextmanager
def served(values: dict[str, str]) -> Iterator[None]:
    """Run the server in a subprocess, as `make serve` does, for the duration of the context."""
    environment = {**os.environ, "MAGICID_API_KEY": KEY, "PYTHONUNBUFFERED": "1"}
    process = subprocess.Popen(
        [sys.executable, "-m", "serve.local", "--port", str(PORT), *(f"{k}={v}" for k, v in values.items())],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        for line in process.stdout:
            if "Ctrl-C ends it" in line:
                break
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(120)


def print_latency(name: str, latencies_ms: list[float]) -> None:
    median = np.quantile(latencies_ms, 0.5)
    p99 = np.quantile(latencies_ms, 0.99)
    load_average = os.getloadavg()[0]
    print(f"  {name:<34} {median:6.1f} ms   p99 {p99:6.1f} ms   load {load_average:.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--polls", type=int, default=2000, help="number of timed requests per case")
    parser.add_argument("--open", type=int, default=1000, help="number of unfinished videos")
    options = parser.parse_args()
    random.seed(0)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "run").mkdir()
        values = {"data": folder, "adapters": f"{folder}/run", "max_queued": "100000", "min_replicas": "0"}
        settings = load(values)
        open_tenants(settings).add("local", key=KEY, requests_per_minute=10**6)
        ids = queue_videos(settings, options.open)
        print(
            f"GET /v1/videos/{{id}}, {options.open} open videos, {options.polls} polls, {os.cpu_count()} cores, SQLite"
        )
        latencies_ms, cpu_ms = asyncio.run(poll_app(settings, ids, options.polls))
        print_latency("the app alone", latencies_ms)
        print(f"  CPU time per poll, client included  {cpu_ms:6.2f} ms")
        for name, overrides in (
            ("through Ray Serve", {"replica_cpus": "1000"}),  # No replica can be scheduled, so nothing is denoised.
            ("through Ray Serve, denoising", {}),
        ):
            with served({**values, **overrides}):
                if not overrides:
                    wait_until_busy(settings)
                print_latency(name, poll_endpoint(ids, options.polls))
    print(f"goal: p99 below {GOAL_MS} ms")


def wait_until_busy(settings: ServeSettings) -> None:
    while open_jobs(settings).open_work().in_progress == 0:
        time.sleep(0.5)


if __name__ == "__main__":
    main()
