"""Measures what an uploaded video costs, and how much two uploads slow down status polls.

    python -m benchmarks.bench_selfie_video [--only decoder|polls] [--rounds 3]

The first part runs the decoder's process on videos of a real photo, with YuNet and SFace. The second serves the face
world as `magicid serve` does. Idle phases alternate with phases in which two tenants each upload ten seconds of 1080p.
Every video repeats one encoded second of 30 noisy frames, so it has a keyframe per second, as a phone's has.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import av
import cv2
import httpx
import numpy as np
import psutil

from magicid import recipe
from magicid.world.renderer import sample_people
from serve.enrolment import video_process
from serve.parts import open_tenants
from serve.settings import load
from tests import real_faces
from tests.ray_jobs.job import session_processes
from tests.selfie_videos import encode, render_selfie
from tests.serve.enrolment_bench import CONSENT, ok
from tests.serve.served import Served

GOAL = 1.5  # The highest acceptable ratio of the median poll during two uploads to the idle one.
FPS = 30
IDLE_S = 15
MEAN_POLL_PAUSE_S = 0.1


def film_one_second(pictures: list[np.ndarray], *, is_4k_hdr: bool = False) -> bytes:
    """Encode `FPS` pictures as a swaying portrait video: 1080p H.264, or 4K HEVC with 10-bit HLG."""
    width, height = (2160, 3840) if is_4k_hdr else (1080, 1920)
    noise = np.random.default_rng(0).integers(0, 8, (height + FPS, width, 3), np.uint8)
    frames = []
    for index, picture in enumerate(pictures):
        centre = np.array(picture.shape[1::-1]) / 2
        matrix = cv2.getRotationMatrix2D(centre, 8 * np.sin(2 * np.pi * index / FPS), 1.3 * width / picture.shape[1])
        matrix[:, 2] += np.array([width, height]) / 2 - centre
        frame = cv2.warpAffine(picture, matrix, (width, height), borderMode=cv2.BORDER_REPLICATE)
        frames.append(cv2.add(frame, noise[index : index + height]))
    seconds = np.arange(FPS) / FPS
    if not is_4k_hdr:
        return encode(frames, seconds=seconds, preset="superfast", maxrate="16M", bufsize="4M")

    def use_ten_bits(stream: av.VideoStream) -> None:
        stream.codec_context.pix_fmt = "yuv420p10le"

    options = {"color_trc": "arib-std-b67", "color_primaries": "bt2020", "maxrate": "50M", "bufsize": "12M"}
    return encode(frames, "mov", "libx265", seconds=seconds, prepare=use_ten_bits, **options)


def write_repeated(second: bytes, times: int, file: Path) -> Path:
    """Write a video of one second several times in a row, without encoding it again."""
    with av.open(io.BytesIO(second)) as template, av.open(file, "w") as output:
        stream = output.add_stream_from_template(template.streams.video[0])
        for offset_s in range(times):
            with av.open(io.BytesIO(second)) as source:
                for packet in (packet for packet in source.demux(video=0) if packet.size):
                    packet.pts += int(offset_s / packet.time_base)
                    packet.dts += int(offset_s / packet.time_base)
                    packet.stream = stream
                    output.mux(packet)
    return file


def peak_megabytes(pid: int) -> float:
    """Return the most resident memory that a running process has had."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next((int(line.split()[1]) * 1024 / 1e6 for line in lines if line.startswith("VmHWM")), 0.0)


async def decode(name: str, video: Path, settings: recipe.Recipe) -> None:
    """Run the decoder's process, and print its CPU time and peak memory."""
    before = os.times()
    peak = 0.0
    with video.open("rb") as file:
        task = asyncio.create_task(video_process.extract_stills(file, settings))
        while not task.done():
            await asyncio.sleep(0.25)
            with suppress(OSError):  # The process has just ended.
                peak = max([peak, *(peak_megabytes(child.pid) for child in psutil.Process().children())])
    after = os.times()
    cpu_s = after.children_user + after.children_system - before.children_user - before.children_system
    result = task.result()
    outcome = f"{len(result.stills)} stills" if result.stills else result.code
    print(f"{name}, {video.stat().st_size / 1e6:.0f} MB: {cpu_s:.1f} CPU seconds, peak {peak:.0f} MB, {outcome}")


def measure_decoder(folder: Path) -> None:
    video_process.TIME_LIMIT_S = 3600  # CPU time can also be measured on a busy machine.
    settings = recipe.load("wan-480p", {"rewards.identity": str(real_faces.identity_folder(folder / "faces"))})
    for kind, lengths_s in {"1080p": (10, 100, 130), "4K HDR": (30,)}.items():
        second = film_one_second([real_faces.photo("a1")] * FPS, is_4k_hdr=kind == "4K HDR")
        for length_s in lengths_s:
            video = write_repeated(second, length_s, folder / "real.mov")
            asyncio.run(decode(f"{length_s} s of {kind}", video, settings))


def enrol(client: httpx.Client, name: str, video: Path) -> None:
    ok(client.post("/v1/identities", json={"id": name, **CONSENT}))
    with video.open("rb") as file:
        result = ok(client.put(f"/v1/identities/{name}/video", content=file))
    assert result["accepted"], result


def poll_until(client: httpx.Client, is_over: Callable[[], bool]) -> list[float]:
    """Poll an identity at random times, and return each poll's latency in milliseconds."""
    latencies_ms = []
    while not is_over():
        time.sleep(random.expovariate(1 / MEAN_POLL_PAUSE_S))
        latencies_ms.append(1000 * client.get("/v1/identities/polled").raise_for_status().elapsed.total_seconds())
    return latencies_ms


def measure_round(
    poller: httpx.Client, uploaders: list[httpx.Client], name: str, video: Path
) -> tuple[list[float], list[float]]:
    """Return the polls' latencies in an idle phase, and then while all uploads are in flight."""
    idle_until = time.monotonic() + IDLE_S
    idle_ms = poll_until(poller, lambda: time.monotonic() > idle_until)
    with ThreadPoolExecutor() as threads:
        uploads = [threads.submit(enrol, client, name, video) for client in uploaders]
        busy_ms = poll_until(poller, lambda: any(upload.done() for upload in uploads))
    for upload in uploads:
        upload.result()
    return idle_ms, busy_ms


def measure_polls(folder: Path, rounds: int) -> None:
    second = film_one_second(list(render_selfie(sample_people(1, seed=6)[0], FPS)))
    short, long = (write_repeated(second, length_s, folder / f"{length_s}.mp4") for length_s in (10, 100))
    idle_ms = []
    busy_ms = []
    with Served(folder / "run", folder, recipe="face-world", enrolment=True, min_replicas=0).running() as server:
        tenants = open_tenants(load({"data": str(server.settings["data"])}))
        keys = [tenants.add(name, requests_per_minute=10**6) for name in ("poller", "first", "second")]
        poller, *uploaders = (
            httpx.Client(base_url=server.client.base_url, headers={"Authorization": f"Bearer {key}"}, timeout=600)
            for key in keys
        )
        commands = session_processes(server.process).items()
        pids = {name: pid for pid, command in commands for name in ("Api", "Proxy") if f":{name}" in command}
        before = {name: peak_megabytes(pid) for name, pid in pids.items()}
        enrol(poller, "polled", long)  # This also starts the photo check.
        for name, pid in pids.items():
            growth = peak_megabytes(pid) - before[name]
            print(f"{name}: an upload of {long.stat().st_size / 1e6:.0f} MB raised its peak memory by {growth:.0f} MB")
        for number in range(rounds):
            idle, busy = measure_round(poller, uploaders, str(number), short)
            idle_ms += idle
            busy_ms += busy
    for name, latencies_ms in (("idle", idle_ms), ("during two uploads", busy_ms)):
        print(f"{name}: a median of {statistics.median(latencies_ms):.1f} ms in {len(latencies_ms)} polls")
    print(f"ratio {statistics.median(busy_ms) / statistics.median(idle_ms):.2f}; the goal is at most {GOAL:g}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--only", choices=["decoder", "polls"], help="run only this part")
    parser.add_argument("--rounds", type=int, default=3, help="number of phases with uploads, and of phases without")
    options = parser.parse_args()
    if options.only != "polls" and sys.platform != "linux":
        parser.error("only Linux reports the decoder's peak memory; add --only polls")
    random.seed(0)
    with tempfile.TemporaryDirectory() as folder:
        if options.only != "polls":
            measure_decoder(Path(folder))
        if options.only != "decoder":
            measure_polls(Path(folder), options.rounds)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
