"""Measure the report's size, length and time to load in headless Chromium, for a finished run and for 1,000 people.

The large run consists of copies of the given run's people, each with a photo and a clip of their own in the page.
Run it from the repository root after `make demo`: `python -m benchmarks.bench_report runs/demo`.
"""

from __future__ import annotations

import os
import shutil
import statistics
import tempfile
import time
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from typing import Annotated

import typer
from playwright.sync_api import Browser

from magicid.evaluation.report import build_report
from magicid.runs import ledger
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity, MetricRow
from tests.serve.browser import launch_browser

REPEATS = 3
PAINTED = "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now() / 1000))))"


def grow(run: Run, people: int) -> None:
    """Add copies of a local run's people until it has `people`."""
    root = Path(run.location)
    originals = run.identity_ids()
    metrics = {name: run.read_parts(f"evaluation/{name}", MetricRow) for name in originals}
    writer = ledger.Ledger(run, 10**6, every_s=0)
    for number, original in zip(range(len(originals), people), cycle(originals)):
        name = f"person-{number:04}"
        record = writer.records[original]
        run.write(identity_uri(name), [replace(run.identity(original), identity_id=name)], Identity)
        # The report embeds each path once, so every copy reaches its held-out clips by a path of its own.
        (root / name).symlink_to(root)
        rows = [replace(row, identity_id=name, video_uri=f"{name}/{row.video_uri}") for row in metrics[original]]
        run.append(f"evaluation/{name}", rows, MetricRow)
        for folder in ("adapters", "training"):
            shutil.copytree(root / folder / original, root / folder / name, copy_function=os.link)
        for file in ("pairs/{}.parquet", "pairs/{}.rejected.parquet", "rewards/{}.parquet"):
            os.link(root / file.format(original), root / file.format(name))
        writer.update(name, owner=record.owner, state=record.state, adapter=record.adapter)
    writer.close()


def measure(chromium: Browser, run: Run) -> float:
    """Print the figures of a run's report, and return the median seconds until it is loaded and painted."""
    file = Path(run.path("report.html"))
    started = time.process_time()
    file.write_bytes(build_report(run).encode())
    build_s = time.process_time() - started
    loads = []
    cpu = []
    for _ in range(REPEATS):
        with chromium.new_page(viewport={"width": 1280, "height": 800}) as tab:
            devtools = tab.context.new_cdp_session(tab)
            devtools.send("Performance.enable")
            tab.goto(file.as_uri())
            loads.append(float(tab.evaluate(PAINTED)))
            counters = devtools.send("Performance.getMetrics")["metrics"]
            cpu += [counter["value"] for counter in counters if counter["name"] == "ProcessTime"]
            desktop = tab.evaluate("document.documentElement.scrollHeight")
            tab.set_viewport_size({"width": 390, "height": 800})
            phone = tab.evaluate("document.documentElement.scrollHeight")
    load_s = statistics.median(loads)
    print(
        f"{len(run.identity_ids())} people: {file.stat().st_size / 1e6:.1f} MB, built in {build_s:.0f} CPU s, "
        f"loaded in {load_s:.2f} s ({statistics.median(cpu):.2f} CPU s of the renderer), "
        f"{desktop} px long, {phone} px on a phone"
    )
    return load_s


def main(finished_run: Annotated[Path, typer.Argument()] = Path("runs/demo"), people: int = 1000) -> None:
    """Measure a copy of the run before and after it has grown."""
    with tempfile.TemporaryDirectory() as folder, launch_browser() as chromium:
        run = Run(str(shutil.copytree(finished_run, Path(folder, "run"))))
        small_s = measure(chromium, run)
        grow(run, people)
        print(f"ratio of the load times: {measure(chromium, run) / small_s:.1f}")


if __name__ == "__main__":
    typer.run(main)
