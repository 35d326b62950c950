"""Keeps an adapter version's evaluation results for as long as the version exists. Functions raise StorageError.

A row holds the metrics of one held-out clip. Its `method` names the model: `base`, `sft` after fine-tuning, or `hpo`
after preference training. The verdict uses these rows to judge whether the version is ready for use.

`evaluation/<id>/` holds only the latest training's rows. Before a further training removes them, each version gets a
copy of its rows and clips in its own folder. The copy includes the rows of the base model and of SFT, because the
verdict compares with them, and other photos or settings change them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from magicid import schema, storage
from magicid.adapters.versions import VERSION_LENGTH, AdapterRef, list_manifests
from magicid.recipe import FAST, STANDARD
from magicid.runs import layout
from magicid.runs.directory import CLIP_SUFFIXES, PERSONAL_CLIPS, Run, clip_uri
from magicid.schema import MetricRow
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS

REVIEW_COPIES = "review"  # The folder of `magicid.videos._review_copies`, with a subfolder `<id>/<version>`.


def read(run: Run, identity_id: str, version: str) -> list[MetricRow]:
    """Read all rows of the training that published `version`, or else the latest training's, without video features."""
    latest = run.read_parts(f"evaluation/{identity_id}", MetricRow, without=("video_features",))
    uri = _table_uri(identity_id, version)
    kept = run.read(uri, MetricRow) if version and run.has(uri) else []
    # A later training can publish the same weights, and measure them again.
    is_measured_again = _count_measured(latest, version) >= max(1, _count_measured(kept, version))
    return [replace(row, video_features=None) for row in kept] if kept and not is_measured_again else latest


def read_mode(run: Run, identity_id: str, version: str, mode: str) -> list[MetricRow]:
    """Read the rows that a pilot has measured in another mode than the run's, such as "fast"."""
    return _read_if_intact(run, _table_uri(identity_id, version, mode))


def keep(run: Run, identity_id: str) -> None:
    """Copy the latest training's rows and clips to the versions that they measure, unless the evaluation is unfinished.

    It can be repeated after an interruption, even if some of the rows have been removed since.
    """
    rows = [row for part in _latest_parts(run, identity_id) for row in _read_if_intact(run, part)]
    trained = trained_versions(run, identity_id)
    if trained and not run.has(_table_uri(identity_id, trained[-1][0].version)):
        rows = _naming_their_adapter(rows, trained[-1][0])
    for adapter, manifest in trained:
        seeds = {row.seed for row in rows if row.adapter_sha256 == adapter.sha256}
        if not seeds or not (manifest.get("metrics") or len(seeds) >= run.recipe().evaluation.clips):
            continue
        kept = _read_if_intact(run, _table_uri(identity_id, adapter.version))
        if not kept or _count_measured(rows, adapter.version) > _count_measured(kept, adapter.version):
            store(run, adapter, rows)


def store(run: Run, adapter: AdapterRef, rows: Iterable[MetricRow], mode: str = "") -> None:
    """Store a training's rows, and the clips of `adapter` among them, in that version's folder. See `read_mode`."""
    needed = (row for row in rows if row.adapter_sha256 == adapter.sha256 or not row.method.startswith("hpo"))
    uri = _table_uri(adapter.identity_id, adapter.version, mode)
    run.write(uri, [_copy(run, row, adapter) for row in needed], MetricRow)


def trained_versions(run: Run, identity_id: str) -> list[tuple[AdapterRef, dict[str, Any]]]:
    """List a person's versions with their manifests, oldest first, without imported ones and a pilot's variants."""
    manifests = list_manifests(run.location, identity_id)
    return [(ref, content) for ref, content in manifests if content.get("recipe_sha256") and not content.get("variant")]


def remove(run: Run, identity_id: str, versions: Collection[str]) -> None:
    """Remove the rows and clips that these versions have outside their own folders.

    Those of an SFT adapter stay with its checkpoint, because the verdicts of its HPO versions need them.
    """

    def is_removed(row: MetricRow) -> bool:
        return row.method.startswith("hpo") and (row.adapter_sha256 or "")[:VERSION_LENGTH] in versions

    def remove_clips(rows: Iterable[MetricRow]) -> None:
        for row in filter(is_removed, rows):
            for suffix in CLIP_SUFFIXES:
                storage.remove(run.path(PERSONAL_CLIPS, identity_id, row.clip_id + suffix))
                storage.remove(run.path(clip_uri(row.clip_id, suffix)))  # Earlier releases stored it there.

    for version in versions:
        storage.remove(run.path(REVIEW_COPIES, identity_id, version))
        for mode in ("", STANDARD, FAST):
            remove_clips(_read_if_intact(run, _table_uri(identity_id, version, mode)))
    for part in _latest_parts(run, identity_id):
        rows = _read_if_intact(run, part)
        if any(map(is_removed, rows)):
            remove_clips(rows)
            run.write(part, [row for row in rows if not is_removed(row)], MetricRow)


def _table_uri(identity_id: str, version: str, mode: str = "") -> str:
    suffix = f"-{mode}" if mode else ""
    return f"adapters/{identity_id}/{version}/held-out{suffix}.parquet"


def _latest_parts(run: Run, identity_id: str) -> list[str]:
    folders = {table := f"evaluation/{identity_id}", layout.folder_of_table(table)}
    files = (f"{folder}/{name}" for folder in folders for name in storage.list_relative(run.path(folder)))
    return sorted(file for file in files if file.endswith(".parquet"))


def _read_if_intact(run: Run, uri: str) -> list[MetricRow]:
    """Read a table, or nothing if it is missing or damaged, which must block neither a training nor a deletion."""
    if not run.has(uri):
        return []
    data = storage.read_bytes(run.path(uri))
    try:
        return [schema.from_row(MetricRow, row) for row in pq.read_table(pa.BufferReader(data)).to_pylist()]
    except (*PARQUET_DAMAGE_ERRORS, TypeError):
        return []


def _count_measured(rows: Sequence[MetricRow], version: str) -> int:
    """Count the clips of a version that were measured successfully."""
    own = (row for row in rows if (row.adapter_sha256 or "").startswith(version))
    return len({(row.method, row.seed) for row in own if row.error is None})


def _naming_their_adapter(rows: list[MetricRow], last: AdapterRef) -> list[MetricRow]:
    """Attribute the last stage's rows to the last version, if they are from an early release that named no adapter."""
    if any(row.adapter_sha256 for row in rows):
        return rows
    stage = "hpo" if any(row.method == "hpo" for row in rows) else "sft"
    return [replace(row, adapter_sha256=last.sha256) if row.method == stage else row for row in rows]


def _copy(run: Run, row: MetricRow, adapter: AdapterRef) -> MetricRow:
    """Copy a row's clip if it is the version's own, and return the row with a path that outlasts further trainings."""
    if row.method == "base":  # People share these clips, so they are never removed.
        return row
    if row.adapter_sha256 != adapter.sha256 or not row.video_uri or not run.has(row.video_uri):
        return replace(row, video_uri=None)
    uri = f"adapters/{adapter.identity_id}/{adapter.version}/held-out-{row.clip_id}.mp4"
    storage.write_bytes(run.path(uri), storage.read_bytes(run.path(row.video_uri)))
    return replace(row, video_uri=uri)
