"""Measure how long a reviewer waits for the first and the next person in headless Chromium, as the run grows.

Every person has twelve clips of 81 frames at 832x480, stored as a job stores them, and six photos. The clips pan over
the tests' photographs and have grain. `magicid review` runs in its own process. A person has appeared once all clips
play. The reviewer approves at once, so the next person's download has no head start.
Run it from the repository root: `python -m benchmarks.bench_review`.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import numpy as np
import typer
from PIL import Image
from playwright.sync_api import Browser, Page

from magicid import recipe
from magicid.clips.mp4 import encode_mp4, pan_photo
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity, MetricRow
from tests.reviews import require_approval, store_test_clips
from tests.serve.browser import launch_browser, screenshot
from tests.serve.endpoint import BASE_SHA256, publish, store_identity

CLIPS = 12
PHOTOS = sorted((Path(__file__).parents[1] / "tests/photos").glob("a*.jpg"))
FIRST = "person-00000"
APPEARED = """([name, count]) => {
    const videos = [...document.querySelectorAll("#clips video")];
    const isNamed = document.querySelector("#name").textContent === name;
    const isShown = isNamed && !document.querySelector("#approve").disabled;
    return isShown && videos.length === count && videos.every((video) => video.readyState >= 2);
}"""


def store_first_person(run: Run) -> None:
    """Create a run of `wan-480p` with one evaluated person."""
    settings = recipe.load("wan-480p")
    sampling = settings.sampling
    run.open(settings, BASE_SHA256)
    require_approval(run.location)
    photos = [np.asarray(Image.open(file).convert("RGB")) for file in PHOTOS]
    store_identity(run.location, FIRST, (photos * 6)[:6])
    videos = []
    for seed in range(CLIPS):
        frames = pan_photo(photos[seed % len(photos)], 81, sampling.height, sampling.width, seed)
        grain = np.random.default_rng(seed).integers(-2, 3, (*frames.shape[:3], 1), np.int16)
        videos.append(encode_mp4(np.clip(frames + grain, 0, 255).astype(np.uint8), sampling.fps))
    store_test_clips(run.location, publish(run.location, FIRST, "team-a"), [{}] * CLIPS, videos)
    print(f"a stored clip has {statistics.fmean(map(len, videos)) / 1e6:.1f} MB")


def grow(run: Run, people: int) -> None:
    """Add copies of the first person, which share that person's clips and photos, until the run has `people`."""
    root = Path(run.location)
    identity = run.identity(FIRST)
    rows = run.read_parts(f"evaluation/{FIRST}", MetricRow)
    writer = ledger.Ledger(run, people, every_s=3600)
    for number in range(len(os.listdir(root / "adapters")), people):
        name = f"person-{number:05}"
        run.write(identity_uri(name), [replace(identity, identity_id=name)], Identity)
        run.append(f"evaluation/{name}", [replace(row, identity_id=name) for row in rows], MetricRow)
        shutil.copytree(root / "adapters" / FIRST, root / "adapters" / name, copy_function=os.link)
        writer.update(name, owner="team-a", state=ledger.DONE, adapter=rows[0].adapter_sha256[:12])
    writer.close()


def seconds_until(page: Page, started: float, number: int) -> float:
    """Wait until a person has appeared, and return the seconds since `started`."""
    page.wait_for_function(APPEARED, arg=[f"person-{number:05}", CLIPS], timeout=600_000, polling=100)
    return time.perf_counter() - started


def measure(chromium: Browser, run: Run) -> tuple[float, float]:
    """Start a new server, and return the seconds until the first and until the next person appears."""
    command = [sys.executable, "-m", "serve.review", run.location, "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            link = server.stdout.readline().split()[-1]
            page = chromium.new_page(viewport={"width": 1280, "height": 900})
            started = time.perf_counter()
            page.goto(link)
            first_s = seconds_until(page, started, 0)
            started = time.perf_counter()
            page.keyboard.press("a")
            next_s = seconds_until(page, started, 1)
            screenshot(page, "review-real-size")
            page.close()
        finally:
            server.terminate()
    for decision in Path(run.location, "adapters", FIRST).glob("decision-*"):
        decision.unlink()
    return first_s, next_s


def main(
    people: Annotated[
        list[int] | None, typer.Option(help="A size of the run. The default is 50, 500 and 5,000.")
    ] = None,
    repeats: int = 3,
) -> None:
    """Print the median seconds for each size, and their ratios to those of the smallest."""
    with tempfile.TemporaryDirectory() as folder, launch_browser() as chromium:
        run = Run(f"{folder}/run")
        store_first_person(run)
        smallest = None
        for size in sorted(people or [50, 500, 5000]):
            grow(run, size)
            first_s, next_s = map(statistics.median, zip(*(measure(chromium, run) for _ in range(repeats))))
            smallest = smallest or (first_s, next_s)
            ratios = f"{first_s / smallest[0]:.2f} and {next_s / smallest[1]:.2f} times the smallest run's"
            print(f"{size:,} people: first {first_s:.1f} s, next {next_s:.1f} s, {ratios}", flush=True)


if __name__ == "__main__":
    typer.run(main)
