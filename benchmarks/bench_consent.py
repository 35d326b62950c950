"""Measure how permission checks and deletion grow from a run of 1,000 people to a run of 10,000, on a local disk.

    python benchmarks/bench_consent.py [--people 1000 10000]

Each person has a manifest row, a first grant, a ledger record, a photo, two tables, four clips and an adapter, all of a
few bytes. One person in ten has withdrawn, and one in a hundred has a tombstone. Times are CPU seconds of this process
(user and system, all threads), so other load on the machine affects them little. The goal is a ratio no larger than the
ratio of the sizes.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from magicid import adapters, recipe, storage
from magicid.clips.prompts import load_prompts
from magicid.operations import erasure
from magicid.operations.erasure_proof import scan
from magicid.people import consent, permission, same_photos
from magicid.people.manifests import ManifestRow
from magicid.runs import ledger, tombstones
from magicid.runs.directory import SENT_LIST, Run, clip_uri, identity_uri
from magicid.schema import TRAINED_CLIP, Identity, Prompt, ScoredClip

RECIPE = recipe.load("face-world")
CLIPS_PER_PERSON = 4
REPEATS = 5


def fill(run: Run, rows: list[ManifestRow]) -> None:
    """Write a finished run of these people."""
    run.open(RECIPE, "b" * 64)
    run.write("prompts.parquet", load_prompts(RECIPE.prompts), Prompt)
    book = ledger.Ledger(run, 1, every_s=0)
    for row in rows:
        digest, photo = storage.sha256_json(row.id), f"identities/{row.id}/photo-0.png"
        clip_ids = [storage.sha256_json([row.id, number])[:32] for number in range(CLIPS_PER_PERSON)]
        clips = [ScoredClip(clip_id, TRAINED_CLIP, row.id, "sft", "p", "a person nods", 0) for clip_id in clip_ids]
        run.write(identity_uri(row.id), [Identity(row.id, row.owner, [photo], originals=[digest])], Identity)
        run.append(f"scored/{row.id}", clips, ScoredClip)
        version = f"adapters/{row.id}/{digest[:12]}"
        manifest = {"identity_id": row.id, "sha256": digest, "base_sha256": "b" * 64, "rank": 1, "alpha": 1}
        files = dict.fromkeys([photo, *(clip_uri(clip_id, ".mp4") for clip_id in clip_ids)], b"pixels")
        files[f"{version}/{adapters.MANIFEST_NAME}"] = json.dumps(manifest).encode()
        files[f"{version}/{adapters.WEIGHTS_NAME}"] = (2).to_bytes(8, "little") + b"{}"  # safetensors without tensors
        for name, data in files.items():
            file = Path(run.path(name))
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(data)
        book.update(row.id, owner=row.owner, state=ledger.DONE)
    book.close()
    sent = "".join(json.dumps({"id": row.id, "photos": row.photos}) + "\n" for row in rows)
    storage.write_bytes(run.path(SENT_LIST), sent.encode())
    permission.note(run.location, rows, RECIPE.identities)
    for row in rows[::10]:
        consent.withdraw(run.location, row.id)
    for number in range(len(rows) // 100):
        tombstones.remember(run.location, f"deleted-{number}")


def median_cpu_s(calls: Iterable[Callable[[], object]]) -> float:
    """Make the calls, and return the median of their CPU seconds."""
    seconds = []
    for call in calls:
        start = time.process_time()
        call()
        seconds.append(time.process_time() - start)
    return statistics.median(seconds)


def measure(people: int) -> dict[str, float]:
    """Return the CPU seconds of each operation in a run of this many people."""
    names = [f"person-{number}" for number in range(people)]
    rows = [ManifestRow(name, ["photo.png"], owner="studio", consent="form 17") for name in names]
    with tempfile.TemporaryDirectory() as folder:
        run = Run(folder)
        fill(run, rows)

        def check_everyone() -> None:
            refusals = permission.read(folder)
            assert sum(refusals.said(name) is not None for name in names) == len(names[::10])

        def delete(name: str) -> None:
            assert len(erasure.delete(folder, name)) > CLIPS_PER_PERSON

        def prove(name: str) -> None:
            assert not same_photos.kept_with(run, name)
            assert not scan(folder, name, erasure.traces_of(run, name)).found

        permitted = names[1::10][:100]
        return {
            "check one person": median_cpu_s(partial(permission.check, folder, name) for name in permitted),
            "check everyone": median_cpu_s([check_everyone] * REPEATS),
            "record the manifest again": median_cpu_s(
                [partial(permission.note, folder, rows, RECIPE.identities)] * REPEATS
            ),
            "delete one person": median_cpu_s(partial(delete, name) for name in permitted[:REPEATS]),
            "prove one deletion": median_cpu_s([partial(prove, permitted[0])]),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--people", type=int, nargs=2, default=[1_000, 10_000])
    small, large = parser.parse_args().people
    few, many = measure(small), measure(large)
    print(f"{'CPU ms, by people in the run':30}{small:>10,}{large:>10,}   ratio (linear: {large / small:g})")
    for name in few:
        print(f"{name:30}{1000 * few[name]:10.2f}{1000 * many[name]:10.2f}{many[name] / few[name]:8.1f}")


if __name__ == "__main__":
    main()
