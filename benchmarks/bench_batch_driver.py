"""Measures the batch job's driver with a number of rows, and with ten times as many.

    python -m benchmarks.bench_batch_driver runs/demo [--rows 10000] [--dry-run]

The whole job runs on a local Ray with a copy of the run, but a stand-in returns each video at once. Every row has its
own prompt, so that no check is cached. A first batch of ten rows starts Ray, and does not count.
"""

from __future__ import annotations

import argparse
import csv
import resource
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path
from types import SimpleNamespace

from magicid import adapters
from magicid.videos._generation.request import GenerationResult, Likeness, PinnedVideo
from ray_jobs.generate import generate


class StandInMaker:
    """Replaces `VideoMaker`."""

    def __init__(self, *settings: object) -> None:
        pass

    def make(self, video: PinnedVideo) -> SimpleNamespace:
        return SimpleNamespace(mp4=b"video", result=GenerationResult(video.request.seed, 1, (Likeness(0.8, True),)))


def ms_per_row(run: str, rows: int, dry_run: bool) -> float:
    """Run a new batch, and return this process's CPU milliseconds per row."""
    people = sorted(adapters.list_folders(run))
    folder = Path(tempfile.mkdtemp(dir=Path(run).parent))
    with (folder / "videos.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("person", "prompt", "order"))
        writer.writerows((people[row % len(people)], f"a {{class_word}} nods {row}", row) for row in range(rows))
    started = time.process_time()
    with redirect_stdout(sys.stderr):
        result = generate(run, str(folder / "out"), requests=file.name, dry_run=dry_run, maker=StandInMaker)
    seconds = time.process_time() - started
    assert [video.status for video in result.videos] == ["pending" if dry_run else "completed"] * rows
    return 1000 * seconds / rows


def peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", nargs="?", default="runs/demo", help="a finished local run")
    parser.add_argument("--rows", type=int, default=10_000, help="the rows of the smaller batch")
    parser.add_argument("--dry-run", action="store_true", help="only read and check the rows, without Ray")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        run = shutil.copytree(options.run, f"{folder}/run")
        ms_per_row(run, 10, options.dry_run)
        print(f"after start-up: peak memory {peak_mib()} MiB")
        times = []
        for rows in (options.rows, 10 * options.rows):
            times.append(ms_per_row(run, rows, options.dry_run))
            print(f"{rows} rows: {times[-1]:.2f} CPU ms per row, peak memory {peak_mib()} MiB", flush=True)
    print(f"ratio of the times per row: {times[1] / times[0]:.2f}")


if __name__ == "__main__":
    main()
