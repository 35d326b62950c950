"""Compares a batch that suffers three faults on six GPUs with an undisturbed batch on the four GPUs that remain.

    python -m benchmarks.bench_batch_faults [--rows 300] [--clip-s 1.5] [--load-s 3]

One GPU breaks every process, a node with another GPU is killed after its first clips, and every hundredth moderation
request gets the status 500. The job, Ray and the moderation client are real. The GPUs are logical, and the generator
sleeps. The exit code is 1 if a video is missing or the batch misses its target time.
"""

import os
import secrets

from tests import offline_ray

# Ray reads these during its import. All nodes then use the loopback address.
os.environ.update(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex())

import argparse
import http.server
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

import ray

from tests.faults.sleeping_batch import SleepingMaker, add_node, local_cluster, run_batch

TARGET_RATIO = 1.25
REMAINING_GPUS = 4


class ModerationService(http.server.HTTPServer):
    """Allows everything, but fails every hundredth request if it is faulty."""

    request_queue_size = 64

    def __init__(self, is_faulty: bool) -> None:
        super().__init__(("127.0.0.1", 0), ModerationHandler)
        self.is_faulty = is_faulty
        self.requests = 0
        self.failures = 0
        threading.Thread(target=self.serve_forever, daemon=True).start()


class ModerationHandler(http.server.BaseHTTPRequestHandler):
    server: ModerationService

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests += 1
        fails = self.server.is_faulty and self.server.requests % 100 == 0
        self.server.failures += fails
        self.send_response(500 if fails else 200)
        self.end_headers()
        self.wfile.write(b'{"results": [{"flagged": false}]}')

    def log_message(self, *_: object) -> None:
        pass


def lose_node(node: ray._private.node.Node) -> float:
    """Kill a node without notice, and return the seconds until Ray declares it dead."""
    killed = time.monotonic()
    node.kill_all_processes(check_alive=False, allow_graceful=False)
    while any(each["Alive"] and each["NodeID"] == node.node_id for each in ray.nodes()):
        time.sleep(0.2)
    return time.monotonic() - killed


def measure(options: argparse.Namespace, has_faults: bool) -> tuple[float, float]:
    """Run a batch on a new cluster. Return its seconds, and the seconds that Ray needed to notice the lost node."""
    service = ModerationService(has_faults)
    with tempfile.TemporaryDirectory() as folder, local_cluster() as cluster, ThreadPoolExecutor() as threads:
        policy = Path(folder, "policy.toml")
        policy.write_text(f'[service]\nurl = "http://127.0.0.1:{service.server_port}/v1"\n')
        node = add_node(cluster, REMAINING_GPUS + has_faults)
        spot = add_node(cluster, 1) if has_faults else None
        maker = SleepingMaker(Path(folder), options.clip_s, options.load_s, (node.node_id, 0) if has_faults else None)
        started = time.monotonic()
        notice_s = 0.0
        with redirect_stdout(sys.stderr):
            job = threads.submit(run_batch, maker, options.rows, moderation=str(policy))
            if spot:
                while not job.done() and sum(clip["node"] == spot.node_id for clip in maker.events("clip")) < 2:
                    time.sleep(0.5)
                notice_s = lose_node(spot)
            videos = job.result()
        seconds = time.monotonic() - started
        if maker.delivered_rows() != list(range(options.rows)) or any(video.problem for video in videos):
            raise SystemExit("a video is missing, or was delivered twice")
        print(
            f"{'with faults' if has_faults else 'undisturbed'}: {len(videos)} videos in {seconds:.0f} s, from "
            f"{len(maker.events('clip'))} clips and {len(maker.events('load'))} model loads; "
            f"{service.failures} of {service.requests} moderation requests failed",
            flush=True,
        )
    return seconds, notice_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=300)
    parser.add_argument("--clip-s", type=float, default=1.5, help="the seconds for which a clip occupies its GPU")
    parser.add_argument("--load-s", type=float, default=3.0, help="the seconds of loading the model")
    options = parser.parse_args()
    offline_ray.configure_process()
    disturbed_s, notice_s = measure(options, has_faults=True)
    undisturbed_s, _ = measure(options, has_faults=False)
    print(f"ratio {disturbed_s / undisturbed_s:.2f}; the target is {TARGET_RATIO}, plus {notice_s:.0f} s of detection")
    sys.exit(disturbed_s > TARGET_RATIO * undisturbed_s + notice_s)


if __name__ == "__main__":
    main()
