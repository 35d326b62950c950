"""Looks up single people in a run's ledger, for processes that must not convert everyone's record.

The snapshot stays in Arrow's columns, and each file is read again only after it has changed.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator, Mapping
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import _ledger_files
from magicid.runs.directory import Run
from magicid.runs.layout import ID_PATTERN
from magicid.runs.lifecycle import RUNNING, Record
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS
from magicid.utils import ids

_EMPTY = pa.table({name: pa.array([], pa.string()) for name in ("identity_id", "state", "adapter")})


class LedgerView(Mapping[str, Record]):
    """The ledger's records at one moment, by identity id.

    Args:
        later: The records that have changed since the snapshot.
    """

    def __init__(self, snapshot: pa.Table, later: Mapping[str, Record]) -> None:
        self._snapshot = snapshot
        self._later = later

    def __getitem__(self, identity_id: str) -> Record:
        if identity_id in self._later:
            return self._later[identity_id]
        place = pc.index(self._snapshot["identity_id"], identity_id).as_py()
        if place < 0:
            raise KeyError(identity_id)
        return _ledger_files.to_record(self._snapshot.slice(place, 1).to_pylist()[0])

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys([*self._snapshot["identity_id"].to_pylist(), *self._later]))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def all_records(self) -> Iterator[Record]:
        """Yield every record. This is far faster than looking each one up."""
        for batch in self._snapshot.to_batches(1000):
            rows = (row for row in batch.to_pylist() if row["identity_id"] not in self._later)
            yield from map(_ledger_files.to_record, rows)
        yield from self._later.values()

    def ids_from_manifests(self) -> set[str]:
        """Return the ids of everyone who was not enrolled, without the invalid ids that a manifest has left."""
        names = self._snapshot["identity_id"]
        chosen = names.filter(pc.invert(pc.match_substring_regex(names, f"^{ids.ENROLLED_PATTERN}$")))
        candidates = (*chosen.to_pylist(), *self._later)
        return {name for name in candidates if re.fullmatch(ID_PATTERN, name) and not ids.is_enrolled(name)}

    @cached_property
    def is_anyone_running(self) -> bool:
        """Whether any person's state is `running`."""
        running = self._snapshot["identity_id"].filter(pc.equal(self._snapshot["state"], RUNNING)).to_pylist()
        return any(self[name].state == RUNNING for name in (*running, *self._later))

    def changed_since(self, earlier: LedgerView) -> set[str]:
        """Return the ids of the people whose state or last published version differs from an earlier view's."""
        in_events = {*self._later, *earlier._later}
        changed = {name for name in in_events if self._outcome(name) != earlier._outcome(name)}
        if self._snapshot is not earlier._snapshot:
            is_new = pc.invert(pc.is_in(_outcomes(self._snapshot), _outcomes(earlier._snapshot)))
            changed |= {*self._snapshot["identity_id"].filter(is_new).to_pylist()} - in_events
        return changed

    def _outcome(self, identity_id: str) -> tuple[str, str | None] | None:
        record = self.get(identity_id)
        return (record.state, record.adapter) if record else None


def _outcomes(snapshot: pa.Table) -> pa.Array:
    columns = [snapshot[name] for name in _EMPTY.column_names]
    return pc.binary_join_element_wise(*columns, " ", null_handling="replace").combine_chunks()


class LedgerReader:
    """Reads a run's ledger repeatedly. It is thread-safe."""

    def __init__(self, run: Run) -> None:
        self._folder = run.path("ledger")
        self._lock = threading.Lock()
        self._listing: dict[str, str] = {}
        # The keys include the fingerprint, because a deletion rewrites files under their names.
        self._contents: dict[tuple[str, str], pa.Table | list[Record]] = {}
        self._view = LedgerView(_EMPTY, {})

    def read(self) -> LedgerView:
        """Return the current records, which are the same object while nothing changes. Raises StorageError."""
        with self._lock:
            if self._list() != self._listing:
                self._view = _ledger_files.read_consistently(self._list, self._read)
            return self._view

    def _list(self) -> dict[str, str]:
        return storage.fingerprints(self._folder)

    def _read(self, listing: dict[str, str]) -> LedgerView:
        keys = [(name, listing[name]) for name in _ledger_files.select_current(listing)]
        contents = {key: self._contents[key] if key in self._contents else self._read_file(key[0]) for key in keys}
        snapshot = next((each for each in contents.values() if isinstance(each, pa.Table)), _EMPTY)
        events = [each for each in contents.values() if isinstance(each, list)]
        self._contents = contents
        self._listing = listing
        return LedgerView(snapshot, {record.identity_id: record for records in events for record in records})

    def _read_file(self, name: str) -> pa.Table | list[Record]:
        location = storage.join(self._folder, name)
        if not _ledger_files.is_snapshot(name):
            return _ledger_files.read_records(location)
        data = storage.read_bytes(location)
        try:
            return pq.ParquetFile(pa.BufferReader(data)).read(use_threads=False)
        except PARQUET_DAMAGE_ERRORS as error:
            problem = f"{storage.public_name(location)} is damaged: {error}"
            raise StorageError(problem, "restore it from a backup, or remove it and resume the run") from error
