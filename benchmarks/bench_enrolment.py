"""Measures how much uploads of phone-sized photos slow down status polls.

    python benchmarks/bench_enrolment.py [--uploaders 4] [--rounds 4] [--seconds 8]

It serves the face world on this machine, as `magicid serve` does. One client polls GET /v1/identities/{id} at random
times, about 20 times per second. Phases without uploads alternate with phases in which several clients in another
process upload JPEGs of 12 megapixels without a pause. Every photo is decoded, checked, accepted and stored.
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import os
import random
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
from bench_api import KEY, PORT, served
from PIL import Image

from magicid.world.renderer import render_photos, sample_people
from serve.parts import open_tenants
from serve.settings import load

GOAL = 2.0  # The highest acceptable ratio of poll latency with uploads to poll latency without them.
PHOTO_SIZE = (3024, 4032)  # The width and height of a phone's photo, in pixels.
NOISE_LEVELS = (2.5, 5.0, 14.0, 55.0)  # Sensor noise in 8-bit levels, which gives files of about 2 to 12 MB.
MEAN_POLL_PAUSE_S = 0.05


def write_phone_photos(folder: Path) -> list[Path]:
    """Write JPEGs of one face-world person that have the resolution and the file sizes of phone photos."""
    rng = np.random.default_rng(0)
    files = []
    portraits = render_photos(sample_people(1, 9_200_000)[0], len(NOISE_LEVELS), seed=0)
    for number, (portrait, noise) in enumerate(zip(portraits, NOISE_LEVELS)):
        upright = Image.fromarray(np.pad(portrait, ((16, 16), (0, 0), (0, 0)), mode="edge"))
        pixels = np.asarray(upright.resize(PHOTO_SIZE, Image.Resampling.BICUBIC), np.float32)
        pixels += noise * rng.standard_normal(pixels.shape, np.float32)
        files.append(folder / f"{number}.jpg")
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(files[-1], quality=95)
    return files


def timed_request(
    connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None
) -> tuple[float, Any]:
    """Send a request to a route under /v1/identities, and return its latency in seconds and the response's JSON."""
    headers = {
        "Authorization": f"Bearer {KEY}",
        "Content-Type": "image/jpeg" if method == "PUT" else "application/json",
    }
    started = time.perf_counter()
    connection.request(method, f"/v1/identities{path}", body, headers)
    response = connection.getresponse()
    content = response.read()
    latency_s = time.perf_counter() - started
    assert response.status == 200, content
    return latency_s, json.loads(content)


def connect() -> http.client.HTTPConnection:
    return http.client.HTTPConnection("127.0.0.1", PORT)


def upload(connection: http.client.HTTPConnection, identity: int, photo: bytes) -> float:
    """Replace an identity's only photo, and return the seconds until the verdict."""
    latency_s, verdict = timed_request(connection, "PUT", f"/{identity}/photos/photo.jpg", photo)
    assert verdict["accepted"], verdict
    return latency_s


def upload_until(deadline: float, files: Sequence[Path], uploaders: int) -> list[float]:
    """Upload photos over several connections until a Unix time, and return each upload's latency in seconds."""
    photos = [file.read_bytes() for file in files]

    def keep_uploading(identity: int) -> list[float]:
        connection = connect()
        sequence = itertools.islice(itertools.cycle(photos), identity, None)
        latencies_s = []
        while time.time() < deadline:
            latencies_s.append(upload(connection, identity, next(sequence)))
        return latencies_s

    with ThreadPoolExecutor(uploaders) as threads:
        return list(itertools.chain.from_iterable(threads.map(keep_uploading, range(uploaders))))


def poll_until(deadline: float) -> list[float]:
    """Poll an identity until a Unix time, and return each poll's latency in seconds."""
    connection = connect()
    latencies_s = []
    while time.time() < deadline:
        time.sleep(random.expovariate(1 / MEAN_POLL_PAUSE_S))
        latencies_s.append(timed_request(connection, "GET", "/0")[0])
    return latencies_s


def print_comparison(quiet_s: Sequence[float], busy_s: Sequence[float]) -> None:
    print(f"GET /v1/identities/{{id}}: {len(quiet_s)} polls without uploads, and {len(busy_s)} during uploads")
    for name, quantile in (("median", 0.5), ("p90", 0.9), ("p99", 0.99)):
        quiet_ms, busy_ms = (1000 * np.quantile(latencies_s, quantile) for latencies_s in (quiet_s, busy_s))
        print(f"  {name:<7}{quiet_ms:7.1f} ms {busy_ms:7.1f} ms   ratio {busy_ms / quiet_ms:.2f}")
    quiet_ms = 1000 * np.mean(quiet_s)
    busy_ms = 1000 * np.mean(busy_s)
    print(f"  {'mean':<7}{quiet_ms:7.1f} ms {busy_ms:7.1f} ms   ratio {busy_ms / quiet_ms:.2f}")
    print(f"goal: a ratio of at most {GOAL:g}; {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--uploaders", type=int, default=4, help="number of clients that upload at the same time")
    parser.add_argument("--rounds", type=int, default=4, help="number of phases with uploads, and of phases without")
    parser.add_argument("--seconds", type=float, default=8, help="length of each phase, in seconds")
    options = parser.parse_args()
    random.seed(0)
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1) as clients:
        files = clients.submit(write_phone_photos, Path(folder)).result()
        print("photos of " + ", ".join(f"{file.stat().st_size / 1e6:.1f}" for file in files) + " MB")
        Path(folder, "run").mkdir()
        values = {"data": folder, "adapters": f"{folder}/run", "min_replicas": "0"}
        open_tenants(load(values)).add("local", key=KEY, requests_per_minute=10**6)
        with served(values):
            connection = connect()
            for identity in range(options.uploaders):
                body = {"id": str(identity), "consent_status": "granted", "consent": "synthetic"}
                timed_request(connection, "POST", "", json.dumps(body).encode())
            first_s, *later_s = (upload(connection, 0, file.read_bytes()) for file in (files[0], *files))
            print(f"the first verdict, which waits for the checker to start, took {first_s:.1f} s")
            print("single uploads took " + ", ".join(f"{seconds:.2f}" for seconds in later_s) + " s")
            quiet_s = []
            busy_s = []
            uploads_s = []
            for _ in range(options.rounds):
                quiet_s += poll_until(time.time() + options.seconds)
                deadline = time.time() + options.seconds
                uploads = clients.submit(upload_until, deadline, files, options.uploaders)
                busy_s += poll_until(deadline)
                uploads_s += uploads.result()
    print(f"{len(uploads_s)} uploads by {options.uploaders} clients took a median of {np.median(uploads_s):.2f} s")
    print_comparison(quiet_s, busy_s)


if __name__ == "__main__":
    main()
