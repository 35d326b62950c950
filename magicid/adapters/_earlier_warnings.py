"""Copies the warnings about an adapter version into its manifest, before a further training replaces them.

Only versions from earlier releases of magicid need this. Their warnings are in the record of the person's latest
training (`Revision`) or in the run's `rejected.parquet`.
"""

from __future__ import annotations

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.adapters._measurements import trained_versions
from magicid.runs.directory import Run
from magicid.schema import Rejected


def keep(run: Run, identity_id: str, previous: revisions.Revision) -> None:
    """Add the previous training's warnings to its version's manifest, if that lacks the key. Raises StorageError."""
    trained = trained_versions(run, identity_id)
    published = [entry for entry in trained if previous.published in ("", entry[0].version)]
    if not published or "warnings" in published[-1][1]:
        return
    adapter, manifest = published[-1]
    warnings = previous.warnings
    if warnings is None and run.has("rejected.parquet"):
        held_back = revisions.held_back(identity_id, adapter.version).problem
        rows = (row for row in run.read("rejected.parquet", Rejected) if row.problem != held_back)
        warnings = [[row.problem, row.action] for row in rows if (row.kind, row.name) == ("adapter", identity_id)]
    if warnings:
        manifest |= {"warnings": warnings, "warning_codes": previous.warning_codes}
        storage.write_json(storage.join(adapter.location, adapters.MANIFEST_NAME), manifest)
