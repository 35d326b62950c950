"""Measure how permission checks and deletion grow from a run of 1,000 people to a run of 10,000, on a local disk.

    python benchmarks/bench_consent.py [--people 1000 10000]

Each person has a manifest row, a first grant, a ledger record, a photo, two tables, four clips and an adapter, all of a
few bytes. One person in ten has withdrawn, and one in a hundred has a tombstone. Times are CPU seconds of this process
(user and system, all threads), the fastest of nine repetitions; the proof runs once. Storage operations are counted
too, because they do not depend on the machine's load. The goal is a ratio no larger than the ratio of the sizes.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import json
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fsspec

from magicid import adapters, recipe, storage
from magicid.clips.prompts import load_prompts
from magicid.operations.deletion import sweep
from magicid.operations.deletion.proof import scan
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import consent, permission, same_photos
from magicid.runs import ledger, tombstones
from magicid.runs.directory import SENT_LIST, Run, clip_uri, identity_uri
from magicid.schema import TRAINED_CLIP, Identity, Prompt, ScoredClip

RECIPE = recipe.load("face-world")
CLIPS_PER_PERSON = 4
REPEATS = 9


def fill(run: Run, rows: list[ManifestRow]) -> None:
    """Write a finished run of these people."""
    run.open(RECIPE, "b" * 64)
    run.write("prompts.parquet", load_prompts(RECIPE.prompts), Prompt)
    book = ledger.Ledger(run, 1, every_s=0)
    for row in rows:
        digest = storage.sha256_json(row.id)
        photo = f"identities/{row.id}/photo-0.png"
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
        tombstones.update(run.location, f"deleted-{number}")


def operations(folder: str, people: int) -> dict[str, list[Callable[[], object]]]:
    """Fill a run with this many people, and return the repetitions of each operation on it."""
    run = Run(folder)
    names = [f"person-{number}" for number in range(people)]
    rows = [ManifestRow(name, ["photo.png"], owner="studio", consent="form 17") for name in names]
    fill(run, rows)

    def check_everyone() -> None:
        refusals = permission.read(folder)
        assert sum(refusals.denial_reason(name) is not None for name in names) == len(names[::10])

    def delete(name: str) -> None:
        assert len(sweep.delete(folder, name)) > CLIPS_PER_PERSON

    def prove(name: str) -> None:
        assert not same_photos.kept_with(run, name)
        assert not scan(folder, name, sweep.traces_of(run, name)).found

    permitted = names[1::10][:REPEATS]
    return {
        "check one person": [partial(permission.check, folder, name) for name in permitted],
        "check everyone": [check_everyone] * REPEATS,
        "record the manifest again": [partial(permission.note, folder, rows, RECIPE.identities)] * REPEATS,
        "delete one person": [partial(delete, name) for name in permitted],
        "prove one deletion": [partial(prove, permitted[0])],
    }


def measure(call: Callable[[], object]) -> tuple[float, int]:
    """Make a call, and return its CPU seconds and the number of its storage operations."""
    counter = itertools.count()
    open_filesystem = fsspec.core.url_to_fs  # Each storage operation calls it once.

    def counted(location: str, **options: Any) -> Any:
        next(counter)
        return open_filesystem(location, **options)

    with patch.object(fsspec.core, "url_to_fs", counted):
        start = time.process_time()
        call()
        return time.process_time() - start, next(counter)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--people", type=int, nargs=2, default=[1_000, 10_000])
    small, large = parser.parse_args().people
    with tempfile.TemporaryDirectory() as folder:
        few = operations(f"{folder}/small", small)
        many = operations(f"{folder}/large", large)
        gc.freeze()  # Otherwise garbage collections also traverse the imported libraries and the setup's objects.
        print(f"{small:,} and {large:,} people; linear growth has the ratio {large / small:g}")
        print(f"{'':26}{'CPU ms':>20}{'ratio':>7}{'storage operations':>20}{'ratio':>7}")
        for name in few:
            # The two sizes alternate, so that a change of the machine's load affects both.
            pairs = [(measure(first), measure(second)) for first, second in zip(few[name], many[name])]
            (small_s, small_count), (large_s, large_count) = (min(results) for results in zip(*pairs))
            times = f"{1000 * small_s:10.2f}{1000 * large_s:10.2f}{large_s / small_s:7.1f}"
            print(f"{name:26}{times}{small_count:10}{large_count:10}{large_count / small_count:7.1f}", flush=True)


if __name__ == "__main__":
    main()
