"""Measures the time that the safeguards add to a video request, a photo upload and a finished video.

    python benchmarks/bench_safeguards.py [--policy POLICY.toml] [--rounds 3]

It compares an endpoint without moderation, one that calls a local service which allows everything at once, and one with
local classifiers. By default these are DistilBERT and ResNet-18, which are downloaded from the Hugging Face Hub
(0.3 GB). The checks run in this process on one thread, so the figures leave out Ray Serve's call between two processes
and a real service's latency. They are medians in CPU milliseconds, which depend little on the machine's other load.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

os.environ |= {"HF_HUB_OFFLINE": "0", "OMP_NUM_THREADS": "1"}  # The libraries read these when they are imported.

import numpy as np
from bench_enrolment import write_phone_photos
from PIL import Image
from starlette.testclient import TestClient

from magicid.clips.label import with_label
from magicid.rewards.frames import evenly_spaced
from magicid.utils import markdown
from serve.api import create_api
from serve.moderation.checks import probe
from serve.parts import open_parts
from serve.settings import load

CLIP_FRAMES, CLIP_SIZE = 81, (832, 480)  # A video of the recipe wan-480p.
REQUESTS_PER_ROUND = 10
CLASSIFIERS = """
[[text]]
model = "hf://distilbert/distilbert-base-uncased-finetuned-sst-2-english"
category = "gloom"
labels = ["negative"]
threshold = 1

[[image]]
model = "hf://microsoft/resnet-18"
category = "cats"
labels = ["tabby"]
"""


class AllowEverything(BaseHTTPRequestHandler):
    """A moderation service that takes almost no time."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"results": [{"flagged": false}]}')

    def log_message(self, *_: object) -> None:
        pass


def cpu_ms(action: Callable[[], object], repeats: int) -> float:
    """Return the median CPU time of an action in milliseconds."""
    times = []
    for _ in range(repeats):
        started = time.process_time()
        action()
        times.append(1000 * (time.process_time() - started))
    return statistics.median(times)


def measure(folder: Path, policy: str, photo: bytes, clip: np.ndarray, rounds: int) -> list[float]:
    """Return the CPU milliseconds of a whole video request, of a photo's moderation and of a clip's moderation."""
    settings = load({"adapters": str(folder / "run"), "data": str(folder), "moderation": policy, "max_queued": 10**6})
    parts = open_parts(settings)
    if parts.moderation:
        probe(parts.moderation.checks)  # This loads the classifiers, as the deployment does when it starts.
    key = parts.tenants.add("bench", max_open=10**6, requests_per_minute=10**6)
    with TestClient(create_api(settings, parts), headers={"Authorization": f"Bearer {key}"}) as client:
        request_ms = cpu_ms(
            lambda: client.post("/v1/videos", json={"prompt": "a person nods in the kitchen"}).raise_for_status(),
            REQUESTS_PER_ROUND * rounds,
        )
    if parts.moderation is None:
        return [request_ms, 0, 0]
    checks = parts.moderation.checks
    frames = clip[evenly_spaced(len(clip), settings.moderation_frames)]

    def check_clip() -> None:
        assert checks.check_frames(frames) is None, "a refusal skips the remaining frames"

    return [request_ms, cpu_ms(lambda: checks.check_photo(photo), rounds), cpu_ms(check_clip, rounds)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--policy", help="a moderation policy to measure instead of the default classifiers")
    parser.add_argument("--rounds", type=int, default=3, help="the number of times that each check is measured")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, ThreadingHTTPServer(("127.0.0.1", 0), AllowEverything) as service:
        threading.Thread(target=service.serve_forever, daemon=True).start()
        folder = Path(name)
        (folder / "service.toml").write_text(f'[service]\nurl = "http://127.0.0.1:{service.server_port}/v1"')
        (folder / "classifiers.toml").write_text(CLASSIFIERS)
        photo_file = write_phone_photos(folder)[1]
        clip = np.repeat(np.asarray(Image.open(photo_file).resize(CLIP_SIZE))[None], CLIP_FRAMES, axis=0)
        policies = {"off": "", "local service": str(folder / "service.toml")}
        policies[options.policy or "DistilBERT and ResNet-18"] = options.policy or str(folder / "classifiers.toml")
        results = {
            label: measure(folder / f"endpoint-{number}", policy, photo_file.read_bytes(), clip, options.rounds)
            for number, (label, policy) in enumerate(policies.items())
        }
        service.shutdown()
    request_ms = results.pop("off")[0]
    rows = [
        [label, *(f"{ms:,.0f}" for ms in (moderated_request_ms - request_ms, *others))]
        for label, (moderated_request_ms, *others) in results.items()
    ]
    print(f"A video request without moderation takes {request_ms:.1f} CPU ms. Moderation adds, in CPU ms:\n")
    print(markdown.table(["Moderation", "Per video request", "Per 12-megapixel photo", "Per 480p video"], rows, 1))
    print(f"\nThe visible label adds {cpu_ms(lambda: with_label(clip), options.rounds):.0f} CPU ms per video.")
    print(f"Load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.")


if __name__ == "__main__":
    main()
