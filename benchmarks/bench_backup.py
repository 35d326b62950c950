"""Measures how a backup's cost grows with the number of videos or people deleted before the previous backup.

    python -m benchmarks.bench_backup [--people] [DELETIONS ...]

The endpoint has SQLite, a local disk, two tiny adapters and no stored video, which is the worst case for the ratios.
A video leaves its row, its record in the run and audit entries. A person leaves a tombstone, a consent event, hashes
and audit entries.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path

from magicid.runs.tombstones import TOMBSTONES, id_hash
from serve.records.deletion import record
from serve.tables import audit, take_downs
from tests.serve.backup.site import Site
from tests.serve.enrolment_bench import ok

ROUNDS = 3


def site_with_deletions(folder: Path, count: int) -> Site:
    """Delete one video over HTTP, and copy what remains of it until there are `count` deletions."""
    site = Site(folder)
    video_id = site.video("ada")
    ok(site.a.delete(f"/v1/videos/{video_id}"))
    (first,) = site.endpoint.jobs.take_downs.find()
    video_ids = [f"video_{number:032x}" for number in range(1, count)]
    copies = [replace(first, item=record.video_key(each)) for each in video_ids]
    for copy in copies:
        record.write(site.run.location, copy)
    with site.endpoint.database.session() as connection:
        connection.execute(take_downs.insert(), [asdict(copy) | {"in_run": True} for copy in copies])
    _copy_audit_entries(site, video_id, video_ids)
    return site


def site_with_deleted_people(folder: Path, count: int) -> Site:
    """Delete one enrolled person over HTTP, and copy what remains of them until there are `count` deletions."""
    site = Site(folder)
    first = site.create(site.a)
    ok(site.a.delete(f"/v1/identities/{first}"))
    hashes = site.endpoint.enrolments.hashes
    names = [f"enrolled-{number:016x}" for number in range(1, count)]
    kept = hashes.of(first)
    erased = folder / "run" / TOMBSTONES
    events = folder / "run/consent/events"
    for name in names:
        shutil.copy(erased / f"{id_hash(first)}.json", erased / f"{id_hash(name)}.json")
        shutil.copytree(events / id_hash(first), events / id_hash(name))
        hashes.add(name, kept)
    _copy_audit_entries(site, first, names)
    return site


def _copy_audit_entries(site: Site, subject: str, others: list[str]) -> None:
    entries = site.endpoint.audit.read(subject=subject)
    with site.endpoint.database.session() as connection:
        for entry in map(asdict, entries):
            connection.execute(audit.insert(), [entry | {"id": None, "subject": each} for each in others])


def measure(site: Site) -> tuple[int, float, float]:
    """Return a backup's files, the CPU seconds of `magicid backup`, and those without the start of its process."""
    start = time.process_time()
    backup = site.back_up()
    copying_s = time.process_time() - start
    before = os.times()
    command = [sys.executable, "-c", "from magicid.cli import app; app()", "backup", str(backup.parent), *site.settings]
    subprocess.run(command, check=True, capture_output=True)
    after = os.times()
    command_s = after.children_user + after.children_system - before.children_user - before.children_system
    return sum(path.is_file() for path in backup.rglob("*")), command_s, copying_s


def main() -> None:
    """Print the medians for each number of deletions, and their ratios to the previous line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("deletions", type=int, nargs="*", default=[100, 1000, 10_000])
    parser.add_argument("--people", action="store_true", help="delete people instead of videos")
    options = parser.parse_args()
    previous: list[float] = []
    for count in options.deletions:
        with tempfile.TemporaryDirectory() as folder:
            site = (site_with_deleted_people if options.people else site_with_deletions)(Path(folder), count)
            site.back_up()
            medians = [statistics.median(values) for values in zip(*(measure(site) for _ in range(ROUNDS)))]
        files, command_s, copying_s = medians
        ratios = ", ".join(f"{now / earlier:.2f}" for now, earlier in zip(medians, previous)) or "none"
        print(
            f"{count} deletions: {files} files, {command_s:.2f} CPU s, {copying_s:.3f} s of copying; ratios: {ratios}"
        )
        previous = medians


if __name__ == "__main__":
    main()
