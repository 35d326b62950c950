"""Compares a batch on six GPUs, of which three fail quietly, with an undisturbed batch on three GPUs.

    python -m benchmarks.bench_quiet_faults [--rows 300] [--clip-s 1.5] [--load-s 3] [--limit-s 15]

One GPU computes NaN, another program fills the second, and the third hangs. The job and Ray are real. The GPUs are
logical, and the generator sleeps. The exit code is 1 if a video is missing or the batch misses its target time.
"""

import os
import secrets

from tests import offline_ray

# Ray reads these during its import. All nodes then use the loopback address.
os.environ.update(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex())

import argparse
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from tests.faults.sleeping_batch import SleepingMaker, add_node, local_cluster, run_batch

TARGET_RATIO = 1.25
HEALTHY_GPUS = 3
FAULTS = {0: "nan", 2: "full", 4: "hanging"}


def measure(options: argparse.Namespace, faults: dict[int, str]) -> float:
    """Run a batch on a new cluster, and return its seconds."""
    with tempfile.TemporaryDirectory() as folder, local_cluster() as cluster:
        add_node(cluster, HEALTHY_GPUS + len(faults))
        maker = SleepingMaker(Path(folder), options.clip_s, options.load_s, quiet_faults=faults)
        started = time.monotonic()
        with redirect_stdout(sys.stderr):
            videos = run_batch(maker, options.rows, options.limit_s)
        seconds = time.monotonic() - started
        if maker.delivered_rows() != list(range(options.rows)) or any(video.problem for video in videos):
            raise SystemExit("a video is missing, or was delivered twice")
        loads = sum(load["gpu"] not in faults for load in maker.events("load"))
        print(
            f"{'with faults' if faults else 'undisturbed'}: {len(videos)} videos in {seconds:.0f} s, from "
            f"{len(maker.events('start'))} starts and {loads} model loads on healthy GPUs",
            flush=True,
        )
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=300)
    parser.add_argument("--clip-s", type=float, default=1.5, help="the seconds for which a clip occupies its GPU")
    parser.add_argument("--load-s", type=float, default=3.0, help="the seconds of loading the model")
    parser.add_argument("--limit-s", type=float, default=15.0, help="the value of fleet.clip_limit_s")
    options = parser.parse_args()
    offline_ray.configure_process()
    disturbed_s = measure(options, FAULTS)
    undisturbed_s = measure(options, {})
    print(f"ratio {disturbed_s / undisturbed_s:.2f}; the target is {TARGET_RATIO}, plus {options.limit_s:g} s")
    sys.exit(disturbed_s > TARGET_RATIO * undisturbed_s + options.limit_s)


if __name__ == "__main__":
    main()
