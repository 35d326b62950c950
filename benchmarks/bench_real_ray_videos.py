"""Counts the logical GPUs that get work from a batch and from the endpoint, on the cluster of `bench_real_ray.py`.

    python -m benchmarks.bench_real_ray_videos [--gpus 16] [--nodes 4]

The batch's generator only sleeps. The endpoint starts with one replica, and generates the face world's videos.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import Counter
from pathlib import Path

import httpx
import ray
from ray import serve

from benchmarks.real_ray import monitor, slowed_replicas
from benchmarks.real_ray.cluster import Cluster, running_cluster
from benchmarks.real_ray.events import EventLog
from serve.app import app
from serve.parts import open_tenants
from serve.settings import load
from tests.faults.sleeping_batch import SleepingMaker, run_batch
from tests.ray_jobs.job import free_ports

VIDEOS_PER_GPU = 10
STEPS = 2  # of an endpoint's video


def measure_batch(folder: Path, gpus: int) -> None:
    maker = SleepingMaker(folder, clip_s=STEPS * slowed_replicas.STEP_S)
    statuses = Counter(video.status for video in run_batch(maker, VIDEOS_PER_GPU * gpus))
    print_shares("batch", statuses, Counter((event["node"], event["gpu"]) for event in maker.events("clip")), gpus)


def measure_endpoint(cluster: Cluster, folder: Path, gpus: int) -> None:
    (folder / "served").mkdir()
    values = {"adapters": f"{folder}/served", "data": f"{folder}/data", "enrolment": False}
    values |= {"replica_gpus": 1, "max_replicas": gpus, "drain_s": 10}
    videos = 2 * VIDEOS_PER_GPU * gpus  # The first videos are generated while the other replicas start.
    key = open_tenants(load(values)).add("team", max_open=videos, requests_per_minute=100 * videos)
    (port,) = free_ports(1)
    serve.start(proxy_location="HeadOnly", http_options={"host": "127.0.0.1", "port": port})
    serve.run(app(values))
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", headers={"Authorization": f"Bearer {key}"}) as client:
        requests = ({"prompt": "a person nods", "seed": seed, "num_inference_steps": STEPS} for seed in range(videos))
        ids = [client.post("/v1/videos", json=body, timeout=60).raise_for_status().json()["id"] for body in requests]

        def final_status(video_id: str) -> str:
            while (status := client.get(f"/v1/videos/{video_id}", timeout=60).json()["status"]) in (
                "queued",
                "in_progress",
            ):
                monitor.sample(cluster)
                time.sleep(2)
            return str(status)

        statuses = Counter(map(final_status, ids))
    steps = Counter(event["gpu"] for event in EventLog(folder).of("step"))
    print_shares("endpoint", statuses, Counter({gpu: count // STEPS for gpu, count in steps.items()}), gpus)


def print_shares(name: str, statuses: Counter[str], by_gpu: Counter[object], gpus: int) -> None:
    counts = by_gpu.values()
    print(f"{name}: {dict(statuses)} on {len(by_gpu)} of {gpus} GPUs, which made {min(counts)} to {max(counts)} each")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gpus", type=int, default=16)
    parser.add_argument("--nodes", type=int, default=4, help="the number of nodes that share the GPUs")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), options.nodes, options.gpus, 1.0, slowed_replicas.__name__) as cluster,
    ):
        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
        try:
            measure_batch(Path(folder), options.gpus)
            measure_endpoint(cluster, Path(folder), options.gpus)
        finally:
            ray.shutdown()


if __name__ == "__main__":
    main()
