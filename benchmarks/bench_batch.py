"""Compares the CPU time of a video in the batch job, on an endpoint's replica and in a loop over `api.generate`.

    python -m benchmarks.bench_batch runs/demo [--videos 24] [--max-batch 1]

All three make the same videos from a copy of the run, with one generating process and one PyTorch thread. The CPU time
is read whenever an MP4 appears. The first videos are start-up, and do not count. Nor do the last ones, so that a
replica, which overlaps its videos, is equally busy at both ends. Ray's other processes also use CPU time while they
wait, so the total of all processes rises on a busy machine.
"""

from __future__ import annotations

import argparse
import csv
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.cpu_seconds import descendants
from magicid import adapters, api
from magicid.runs.directory import Run
from tests.serve.served import Served

PROMPT = "a {class_word} talks on the beach"
POLL_S = 0.05

Requests = list[tuple[str, int]]  # (person, seed)
Seconds = tuple[float, float]  # per video, of the generating process and of all processes


def measure(folder: Path, counted: range, is_running: Callable[[], bool]) -> Seconds:
    """Return the CPU seconds per video while the number of MP4 files in a folder passes through `counted`."""

    def usage_at(count: int) -> dict[int, float]:
        while len(list(folder.rglob("*.mp4"))) < count:
            if not is_running():
                raise SystemExit(f"the process ended before it had written {count} videos")
            time.sleep(POLL_S)
        return descendants()

    before = usage_at(counted.start)
    after = usage_at(counted.stop)
    seconds = [(used - before.get(pid, 0.0)) / len(counted) for pid, used in after.items()]
    return max(seconds), sum(seconds)


def on_replica(run: Path, folder: Path, requests: Requests, counted: range, max_batch: int) -> Seconds:
    with Served(
        run, folder, recipe=run / "recipe.toml", base="base", max_batch=max_batch, lease_s=30
    ).running() as served:
        for person, seed in requests:
            body = {"model": f"base:{person}", "prompt": PROMPT, "seed": seed}
            served.client.post("/v1/videos", json=body).raise_for_status()
        return measure(folder / "data", counted, lambda: served.process.poll() is None)


def in_job(run: Path, folder: Path, requests: Requests, counted: range) -> Seconds:
    with (folder / "videos.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("person", "seed", "prompt"), *((*request, PROMPT) for request in requests)])
    options = [f"--run={run}", f"--requests={file.name}", f"--out={folder / 'job'}"]
    options += ["--resources.generator.max_size=1", "--resources.threads=1"]
    with subprocess.Popen([sys.executable, "-m", "ray_jobs.generate", *options], stdout=sys.stderr) as job:
        return measure(folder / "job", counted, lambda: job.poll() is None)


def generate_each(run: Path, out: Path, requests: Requests) -> None:
    for person, seed in requests:
        api.generate(run, person, PROMPT, out / f"{seed}.mp4", seed=seed)


def in_loop(run: Path, folder: Path, requests: Requests, counted: range) -> Seconds:
    loop = multiprocessing.get_context("spawn").Process(target=generate_each, args=(run, folder / "loop", requests))
    loop.start()
    try:
        return measure(folder / "loop", counted, loop.is_alive)
    finally:
        loop.terminate()
        loop.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", nargs="?", default="runs/demo", help="a finished local run")
    parser.add_argument("--videos", type=int, default=24, help="the videos that count; a multiple of --max-batch")
    parser.add_argument("--max-batch", type=int, default=1, help="the replica's; its default is 1 on a GPU, else 4")
    options = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    os.environ.setdefault("RAY_worker_niceness", "0")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The endpoint would otherwise keep running.
    counted = range(options.max_batch, options.max_batch + options.videos)
    people = sorted(adapters.list_folders(options.run))
    requests = sorted((people[seed % len(people)], seed) for seed in range(counted.stop + options.max_batch))
    print(f"CPU seconds per video of {Run(options.run).recipe().name}, and their ratio to the endpoint's")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        arguments = (shutil.copytree(options.run, folder / "run"), folder, requests, counted)
        replica = on_replica(*arguments, options.max_batch)

        def report(name: str, seconds: Seconds) -> None:
            own, total = (f"{value:.2f} ({value / base:.2f})" for value, base in zip(seconds, replica, strict=True))
            print(f"{name:13} generating process {own}, all processes {total}", flush=True)

        report("endpoint", replica)
        report("batch job", in_job(*arguments))
        report("api.generate", in_loop(*arguments))


if __name__ == "__main__":
    main()
