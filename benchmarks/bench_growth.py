"""Measure whether the endpoint's work for one person grows with the number of people who were ever enrolled.

    python -m benchmarks.bench_growth [--people 1000 10000]

Each earlier person has a consent event, a checked identity, an adapter, a clip, pairs, rewards, metrics and a ledger
record, all of a few bytes, on a local disk. The run also has one table of results that a user added. The routes, the
reconciler and the driver are the product's. The models and Ray are replaced by the tests' stand-ins. Storage operations
and listed entries are counted, so the load of the machine does not matter. Only the delay from a publication to `ready`
is measured in wall-clock seconds.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fsspec
import sqlalchemy as sa

from magicid import storage
from magicid.operations.deletion.traces import migrate_tables
from magicid.runs import layout, ledger
from magicid.runs.directory import identity_uri, pairs_uri, rewards_uri
from magicid.runs.tombstones import id_hash
from magicid.schema import Identity
from serve.dispatcher import MAINTENANCE_S
from serve.records import enrolment_rows
from serve.records.enrolment_rows import Enrolment
from serve.tables import enrolments
from tests.ray_jobs import instant
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import Bench, ok

COUNTS = ("operations", "listed")


def fill(bench: Bench, people: int) -> None:
    """Add this many people who were enrolled and trained earlier."""
    names = [f"enrolled-{number:016x}" for number in range(people)]
    bench.run.write(identity_uri(names[0]), [Identity(names[0], "team-b", [], originals=["0" * 64])], Identity)
    table = storage.read_bytes(bench.run.path(identity_uri(names[0])))
    for name in names:
        event = json.dumps({"identity_id": name, "status": "granted", "source": "command"}).encode()
        files = {f"consent/events/{id_hash(name)}/00000001.json": event, identity_uri(name): table}
        metrics = layout.folder_of_table(f"evaluation/{name}")
        clip = f"personal/{name}/{'0' * 32}.mp4"
        others = (f"adapters/{name}/aliases.json", clip, pairs_uri(name), rewards_uri(name), f"{metrics}/a.parquet")
        for path, data in (files | dict.fromkeys(others, b"{}")).items():
            file = Path(bench.run.path(path))
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(data)
        bench.ledger.update(name, owner="team-b", state=ledger.DONE)
    bench.ledger.close()
    migrate_tables(bench.run)  # The job that trained these people has done this.
    storage.write_bytes(bench.run.path("evaluation/comparison/clips.jsonl"), b'{"identity": "ada", "file": "a.mp4"}\n')
    rows = [
        Enrolment(name, "team-b", name, "person", "granted", "", 1, status=enrolment_rows.READY, revision=1)
        for name in names
    ]
    with bench.endpoint.database.session() as connection:
        connection.execute(sa.insert(enrolments), [dataclasses.asdict(row) | {"name_key": row.name} for row in rows])


@contextmanager
def counting() -> Iterator[Counter[str]]:
    """Count the storage operations and the listed entries of the block, by the names in `COUNTS`."""
    counts: Counter[str] = Counter()
    open_filesystem = fsspec.core.url_to_fs  # Each storage operation calls it once.
    scandir = os.scandir

    def opened(location: str, **options: Any) -> Any:
        counts["operations"] += 1
        return open_filesystem(location, **options)

    def listed(path: Any) -> Any:
        with scandir(path) as entries:
            counts["listed"] += sum(1 for _ in entries)
        return scandir(path)

    with patch.object(fsspec.core, "url_to_fs", opened), patch.object(os, "scandir", listed):
        yield counts


def count_work(bench: Bench) -> dict[str, Counter[str]]:
    """Train one new person, request their videos and delete them. Return the counts of each step."""
    identity = bench.enrol(bench.a)

    def train() -> None:
        with patch.object(storage, "list_relative", relative):
            assert instant.start("", Path(bench.run.location), instant.settings(fleet__manifest_s=30)).published

    def relative(location: str, original: Callable[[str], list[str]] = storage.list_relative) -> list[str]:
        return [] if location == bench.run.location else original(location)  # The stand-in checks the whole run.

    def request(name: str = identity) -> None:
        ok(bench.a.post("/v1/videos", json={"model": f"face-world:{name}", "prompt": "a person nods"}))

    steps = {
        "a job for one new person": train,
        "first video request": request,
        "a later video request": request,
        "first request by own id": lambda: request("42"),
        "deletion over HTTP": lambda: ok(bench.a.delete("/v1/identities/42")),
    }
    results = {}
    for name, step in steps.items():
        with counting() as results[name]:
            step()
        if step is train:
            publish(bench.run.location, identity, "team-a")  # The stand-in's adapter is for another base model.
    return results


def seconds_until_ready(bench: Bench) -> float:
    """Return the seconds from a publication in the driver's ledger until the identity is `ready`."""
    identity = bench.enrol(bench.a, "last")
    writer = ledger.Ledger(bench.run, 1000)
    writer.update(identity, owner="team-a", state=ledger.RUNNING, stage="publish")
    writer.flush()
    started = last_pass = time.monotonic()
    writer.update(identity, published_revision=1)
    while bench.get("last")["status"] != "ready":
        time.sleep(MAINTENANCE_S)
        elapsed_s = time.monotonic() - last_pass
        last_pass += elapsed_s
        bench.reconcile(after_s=elapsed_s)
    seconds = time.monotonic() - started
    writer.close()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--people", type=int, nargs=2, default=[1_000, 10_000])
    print(f"{'':26}{'people':>8}" + "".join(f"{count:>19}" for count in COUNTS))
    for people in parser.parse_args().people:
        with tempfile.TemporaryDirectory() as folder:
            bench = Bench(Path(folder))
            fill(bench, people)
            for name, counts in count_work(bench).items():
                print(f"{name:26}{people:8}" + "".join(f"{counts[count]:19}" for count in COUNTS), flush=True)
            print(f"{'seconds until ready':26}{people:8}{seconds_until_ready(bench):19.1f}", flush=True)


if __name__ == "__main__":
    main()
