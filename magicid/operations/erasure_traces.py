"""Find a person's own files in a run, and the hashes of the clips, pairs and adapters that were made from them.

Clips are stored under a content address, so their paths do not say whom they show.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

from magicid import adapters, ids, storage, storage_errors
from magicid.clips import wanted
from magicid.clips.prompts import for_class
from magicid.errors import MagicIDError, StorageError
from magicid.recipe import Recipe
from magicid.runs import layout, tombstones
from magicid.runs.directory import Run, training_uri
from magicid.schema import Clip, Prompt

AT_ONCE = 16  # Files that are read or removed concurrently, which hides the latency of an object store.
HEX = re.compile(r"[0-9a-f]{12,}")


def list_folders(run: Run, folders: Iterable[str]) -> list[tuple[str, str]]:
    """Return (folder, name) for every entry directly in these folders of a run. Raises StorageError."""
    ordered = sorted(folders)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        listings = pool.map(lambda folder: storage.list_names(run.path(folder)), ordered)
        return [(folder, name) for folder, names in zip(ordered, listings) for name in names]


def own_entries(run: Run, identity_id: str) -> list[str]:
    """List a person's files and folders in `layout.PERSONAL_FOLDERS`, in any letter case. Raises StorageError."""
    key, entries = ids.key(identity_id), list_folders(run, layout.PERSONAL_FOLDERS)
    return [f"{folder}/{name}" for folder, name in entries if ids.key(layout.person_of_entry(name)) == key]


def traces_of(run: Run, identity_id: str) -> set[str]:
    """Return the hashes of a person's clips, pairs and adapters. Shared clips of the base model are not included.

    The hashes come from the person's own files, from the recipe (for clips that no table names yet) and, after a
    deletion, from the tombstone. Damaged files are skipped.

    Raises:
        StorageError: The storage is unavailable.
    """
    remembered = tombstones.memory(run.location, identity_id)
    hashes = {*remembered.get("made", []), *remembered.get("in_hand", [])}  # Earlier versions wrote `in_hand`.
    entries = own_entries(run, identity_id)
    for entry in entries:
        hashes.update(_declared_hashes(run, entry))
    for spelling in {layout.person_of_entry(entry.partition("/")[2]) for entry in entries}:
        with _skip_damaged_files():
            hashes.update(_planned_hashes(run, spelling))
    return {value for value in hashes if HEX.fullmatch(value)}


@contextmanager
def _skip_damaged_files() -> Iterator[None]:
    """Ignore a missing or damaged file, which must not block a deletion. An outage is raised: it could hide clips."""
    try:
        yield
    except (MagicIDError, ValueError, LookupError, TypeError, OSError) as error:
        if isinstance(error, StorageError) and storage_errors.outage(error):
            raise


def _declared_hashes(run: Run, entry: str) -> Iterator[str]:
    """Yield the values of the `hashes` columns in one of a person's files or folders."""
    if not any(kind.hashes for kind in layout.declared_in(entry.partition("/")[0])):
        return
    for below in storage.list_relative(run.path(entry)):
        name = f"{entry}/{below}".rstrip("/")
        found = layout.match(name)
        if found is None or not found.kind.hashes:
            continue
        columns, location = found.kind.hashes, run.path(name)
        with _skip_damaged_files():
            if found.kind.pattern.endswith(".json"):
                rows = [dict(storage.read_json(location))]
            else:
                rows = storage.read_table(location, [*columns, "method"])
            own = [row for row in rows if row.get("method") != "base"]
            yield from (str(row[column]) for row in own for column in columns if row.get(column))


def _planned_hashes(run: Run, identity_id: str) -> Iterator[str]:
    """Yield the ids of the clips that the run's recipe generates for a person, and the hashes of their adapters.

    A worker that is killed leaves clips without a row, and only this computation finds them.
    """
    recipe, person = run.recipe(), run.identity(identity_id)
    base = str(storage.read_json(run.path("run.json"))["base_sha256"])
    prompts = run.read("prompts.parquet", Prompt) if run.has("prompts.parquet") else []
    training, heldout = ([p for p in prompts if p.split == split] for split in ("training", "heldout"))
    own_recipe = recipe.for_identity(person.overrides)
    clips = wanted.static_clips(own_recipe, base, person)
    for stage in ("sft", "hpo"):
        uri = training_uri(identity_id, stage, adapters.WEIGHTS_NAME)
        intermediate = storage.list_files(run.path(training_uri(identity_id, stage, "steps")), ".safetensors")
        for file in ([run.path(uri)] if run.has(uri) else []) + intermediate:
            adapter = wanted.AdapterFile(uri, storage.sha256_bytes(storage.read_bytes(file)))
            yield adapter.sha256
            if training:  # V_t, and the candidate clips, which use the same prompts and seeds.
                for settings in (own_recipe, recipe):  # Earlier versions ignored the person's overrides here.
                    clips += wanted.trained_clips(settings, base, training, person, adapter)
            if heldout:  # The evaluation and curve clips.
                clips += wanted.evaluation_clips(recipe, base, heldout, person.class_word, stage, person, adapter)
    clips += [
        replace(clip, clip_id=earlier_id)
        for clip in clips
        for settings in (own_recipe, recipe)
        for earlier_id in wanted.earlier_ids(settings, base, clip)
    ]
    yield from (clip.clip_id for clip in clips)
    yield from _derived_by_earlier_versions(clips, own_recipe, person.class_word)


def _derived_by_earlier_versions(clips: Iterable[Clip], recipe: Recipe, class_word: str) -> Iterator[str]:
    """Yield the ids of the clips that earlier versions derived from others: still first frames and moving photos."""
    prompt = for_class(recipe.sft.prompt, class_word)
    for clip in clips:
        sources = [["still", clip.clip_id], *(["moving", clip.clip_id, prompt, n] for n in range(recipe.sft.moving))]
        yield from (storage.sha256_json(source)[:32] for source in sources)
