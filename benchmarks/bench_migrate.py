"""Measures how the time and the memory of `magicid migrate` grow with the number of people.

    python -m benchmarks.bench_migrate [PEOPLE ...]

Each person has three photos, a record, an adapter, a clip and a consent event, and every second one is enrolled. The
files have 1 kB and are on a local disk, so the bookkeeping dominates. Each command runs in a new process. Its time
excludes the imports, which would flatter the ratios, and its memory is the process's peak.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from magicid import recipe, storage
from magicid.adapters import WEIGHTS_NAME, AdapterManifest
from magicid.people.privacy import consent
from magicid.runs.directory import Run, identity_uri, photo_uri
from magicid.runs.ledger import DONE, Record
from magicid.schema import Identity
from serve.backup.create import write_ledger
from serve.database import Database
from serve.records.enrolment_rows import READY, Enrolment
from serve.run_migration import steps
from serve.run_migration.pair import open_pair
from serve.settings import ServeSettings, load
from serve.tables import enrolment_photos, enrolments

COMMANDS = {"move": ("moved", ""), "repeated move": ("moved", ""), "successor": ("successor", "demo")}


def write_person(run: Run, name: str) -> list[bytes]:
    """Write a trained person's files, and return their photos."""
    photos = {photo_uri(name, number): os.urandom(1000) for number in (1, 2, 3)}
    weights = os.urandom(1000)
    sha256 = storage.sha256_bytes(weights)
    manifest = asdict(AdapterManifest("base", "recipe", 1, 1.0, owner="team")) | {"sha256": sha256}
    files = photos | {
        f"adapters/{name}/{sha256[:12]}/{WEIGHTS_NAME}": weights,
        f"adapters/{name}/{sha256[:12]}/manifest.json": json.dumps(manifest).encode(),
        f"personal/{name}/{sha256[:32]}.mp4": weights,
    }
    for uri, data in files.items():
        storage.write_bytes(run.path(uri), data)
    originals = list(map(storage.sha256_bytes, photos.values()))
    run.write(identity_uri(name), [Identity(name, "team", list(photos), originals=originals)], Identity)
    consent.grant(run.location, name, "form-17")
    return list(photos.values())


def write_deployment(folder: str, people: int) -> ServeSettings:
    """Write a run and its database, and return the endpoint's settings."""
    settings = load({"adapters": f"{folder}/run", "data": f"{folder}/data"})
    run = Run(settings.adapters)
    run.open(recipe.load("face-world"), "base")
    names = [f"enrolled-{number:016x}" if number % 2 else f"person-{number}" for number in range(people)]
    write_ledger(run.location, [Record(name, "team", DONE) for name in names])
    with closing(Database(settings.database_url)) as database:
        database.migrate()
        with database.session() as connection:
            for name in names[::2]:
                write_person(run, name)
            for name in names[1::2]:
                enrolment = Enrolment(name, "team", name, "person", "granted", "form-17", status=READY, revision=1)
                connection.execute(enrolments.insert(), asdict(enrolment) | {"name_key": name})
                for number, data in enumerate(write_person(run, name)):
                    uri = f"uploads/{name}/{number}"
                    row: dict[str, object] = {
                        "identity_id": name,
                        "name": str(number),
                        "uri": uri,
                        "caption": "",
                        "fingerprint": "",
                    }
                    sha256 = storage.write_bytes(run.path(uri), data)
                    row |= {"sha256": sha256, "size": len(data), "created_at": number}
                    connection.execute(enrolment_photos.insert(), row)
    return settings


def migrate(settings: ServeSettings, new: str, recipe_name: str) -> steps.Result:
    """Do the command's work."""
    pair = open_pair(settings, new, recipe.load(recipe_name) if recipe_name else None)
    return steps.migrate(pair, settings, lambda _: None)


def measure(settings: ServeSettings, new: str, recipe_name: str, people: int) -> tuple[float, float, float]:
    """Return a migration's seconds, its CPU seconds, and this process's peak memory in MB."""
    with tempfile.TemporaryDirectory() as folder:  # A migration of two people completes the imports.
        migrate(write_deployment(folder, 2), f"{folder}/new", recipe_name)
    started = time.perf_counter()
    cpu_started = time.process_time()
    result = migrate(settings, new, recipe_name)
    seconds = (time.perf_counter() - started, time.process_time() - cpu_started)
    arrived = sum(bool(each.row) for each in result.people) if recipe_name else len(os.listdir(f"{new}/adapters"))
    assert arrived == people
    peak_kb = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    return (*seconds, int(peak_kb) / 1000)


def main() -> None:
    """Print each command's cost, and its ratio to that of the first size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("people", nargs="*", type=int, default=[500, 5000])
    first: dict[str, tuple[float, float, float]] = {}
    for people in parser.parse_args().people:
        with tempfile.TemporaryDirectory() as folder:
            settings = write_deployment(folder, people)
            for command, (new, recipe_name) in COMMANDS.items():
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                    costs = pool.submit(measure, settings, f"{folder}/{new}", recipe_name, people).result()
                cells = [
                    f"{cost:.1f} {unit} ({cost / base:.1f}x)"
                    for cost, base, unit in zip(costs, first.setdefault(command, costs), ("s", "CPU-s", "MB"))
                ]
                print(f"{people} people, {command}: {', '.join(cells)}", flush=True)


if __name__ == "__main__":
    main()
