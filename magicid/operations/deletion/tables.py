"""Remove one person's rows from a Parquet, JSON Lines or JSON file that several people share."""

from __future__ import annotations

import io
import json
import os
import posixpath
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from numpy.typing import NDArray

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import layout
from magicid.runs.directory import Run
from magicid.runs.lock import hold_rewrite_lock
from magicid.storage._error_codes import is_archived
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS
from magicid.utils import ids

_VIDEO_SUFFIXES = (".mp4", ".mov", ".mkv", ".webm", ".avi")


@dataclass(frozen=True)
class _Content:
    """The parsed rows of a file. `encode(keep)` returns the file's bytes without the rows where `keep` is False.

    `rows` may leave out rows that cannot be the person's. `has_further_rows` says whether it does.
    """

    rows: list[dict[str, Any]]
    encode: Callable[[list[bool]], bytes]
    has_further_rows: bool = False


@dataclass(frozen=True)
class SharedTable:
    """A file that holds rows of several people, together with the person whose rows are to be removed from it.

    Attributes:
        name: The file's path relative to the run.
        declared: The file's entry in `magicid.runs.layout`, which says which columns identify people.
        clip_ids: The ids of the person's clips.
    """

    run: Run
    name: str
    declared: layout.Match
    identity_id: str
    clip_ids: Collection[str]

    def needs_change(self) -> bool:
        """Return whether the file contains rows of the person.

        A damaged file also returns True, because it might contain some. Raises StorageError if the file is unreadable.
        """
        content = self._read()
        return content is None or any(map(self._is_theirs, content.rows))

    def is_damaged(self) -> bool:
        """Return whether the file cannot be parsed. Raises StorageError."""
        return self._read() is None

    def remove_rows(self) -> list[str]:
        """Remove the person's rows and the video files that those rows refer to, and return a list of the changes.

        Raises:
            StorageError: The file is damaged, or cannot be read or written.
        """
        with hold_rewrite_lock(self.run):
            content = self._read()
            kind = self.declared.kind
            if content is None:
                if self.declared.is_partial:
                    return self._remove(self.name)
                raise self._damage_error()
            keep = [not self._is_theirs(row) for row in content.rows]
            if all(keep):
                return []
            videos = [self._video_of(row) for row, kept in zip(content.rows, keep) if not kept]
            changes = [name for video in dict.fromkeys(videos) if video for name in self._remove_video(video)]
            # An empty manifest or ledger file still has a meaning, but an empty command or result file has none.
            is_empty = not (any(keep) or content.has_further_rows)
            is_useless = is_empty and (kind.pattern.endswith(".json") or kind in layout.EVALUATION_FILES)
            if is_useless or self.declared.is_partial:
                return changes + self._remove(self.name)
            try:
                remaining = content.encode(keep)
            except PARQUET_DAMAGE_ERRORS as error:  # The search for the person's rows has read only some columns.
                raise self._damage_error() from error
            storage.write_bytes(self.run.path(self.name), remaining)
            return [*changes, f"{self.name}: {keep.count(False)} rows"]

    def _damage_error(self) -> StorageError:
        file = storage.public_name(self.run.path(self.name))
        problem = f"{file} is damaged and may name {self.identity_id}, or it is archived"
        return StorageError(problem, "restore or remove that file, then delete the person again")

    def _is_theirs(self, row: dict[str, Any]) -> bool:
        return self.declared.kind.row_names(row, self.identity_id, self.clip_ids)

    def _read(self) -> _Content | None:
        """Parse the file into rows. Return None if it is archived, or a damaged Parquet file that may name people."""
        kind = self.declared.kind
        empty = _Content([], lambda _: b"")
        try:
            data = storage.read_bytes(self.run.path(self.name))
        except StorageError as error:
            if storage.is_missing(error):  # A driver has replaced it with a newer file.
                return empty
            if is_archived(error):
                return None
            raise
        if not kind.pattern.endswith(".parquet"):
            records = data.splitlines(keepends=True) if kind.pattern.endswith(".jsonl") else [data]
            return _Content(
                [_json_row(record) for record in records],
                lambda keep: b"".join(record for record, kept in zip(records, keep) if kept),
            )
        columns = {*(column.name for column in kind.people), *kind.required, "kind", kind.video}
        try:
            table = pq.ParquetFile(io.BytesIO(data)).read(sorted(columns - {""}))
        except PARQUET_DAMAGE_ERRORS:
            return empty if kind in layout.EVALUATION_FILES else None  # The former may be any file of the user's.
        try:
            places = self._find_candidates(table)
            rows = table.take(places).to_pylist() if len(places) else []
        except UnicodeDecodeError:  # A row that may be the person's has a damaged string.
            return None
        return _Content(rows, lambda keep: _drop_rows(data, places[~np.array(keep)]), len(rows) < len(table))

    def _find_candidates(self, table: pa.Table) -> NDArray[np.intp]:
        """Return the places of the rows that may be the person's. Converting all rows of a large ledger is slow."""
        is_candidate = np.zeros(len(table), bool)
        for column in (each for each in self.declared.kind.people if each.name in table.column_names):
            values = table[column.name]
            if not pa.types.is_string(values.type):
                return np.arange(len(table))
            if column.holds_clip:
                matches = pc.is_in(values, pa.array(list(self.clip_ids), pa.string()))
            else:
                matches = pc.match_substring(pc.utf8_lower(values), ids.key(self.identity_id))
            is_candidate |= matches.fill_null(False).to_numpy()
        return np.flatnonzero(is_candidate)

    def _video_of(self, row: dict[str, Any]) -> str | None:
        """Return the run-relative path of the video to delete together with this row, or None if there is none.

        A video outside the run directory is never returned. Neither is a clip that the run generated, because the
        deletion finds and removes those separately, by their clip ids.
        """
        kind = self.declared.kind
        path = str(row.get(kind.video) or "")
        if kind.video_beside:
            path = posixpath.join(posixpath.dirname(self.name), path)
        for prefix in (self.run.location, os.path.abspath(self.run.location)):
            path = path.removeprefix(f"{prefix}/")
        name = posixpath.normpath(path)
        is_inside = "://" not in path and not name.startswith(("/", "../"))
        is_video = name.lower().endswith(_VIDEO_SUFFIXES) and layout.match(name) is None
        return name if is_inside and is_video and self.run.has(name) else None

    def _remove_video(self, name: str) -> list[str]:
        """Remove a video. If its folder is then empty, remove that too, because the folder's name contains ids."""
        removed = self._remove(name)
        folder = posixpath.dirname(name)
        if folder and not storage.list_names(self.run.path(folder)):
            self._remove(folder)
        return removed

    def _remove(self, name: str) -> list[str]:
        storage.remove(self.run.path(name))
        return [name]


def _json_row(record: bytes) -> dict[str, Any]:
    """Parse one JSON object, or return {} if the bytes are not a JSON object.

    An empty row matches no person, so the deletion leaves the record in place. The scan that verifies the deletion then
    reports the file if it cannot be parsed.
    """
    try:
        row = json.loads(record)
    except ValueError:
        return {}
    return row if isinstance(row, dict) else {}


def _drop_rows(data: bytes, places: NDArray[np.intp]) -> bytes:
    """Return a Parquet file without the rows at these ascending places. Slices avoid a copy of a large ledger."""
    table = pq.ParquetFile(pa.BufferReader(data)).read(use_threads=False)
    kept = [table[start + 1 : end] for start, end in pairwise([-1, *places.tolist(), len(table)])]
    buffer = io.BytesIO()
    pq.write_table(pa.concat_tables(kept), buffer, use_dictionary=False)  # Dictionaries triple the time.
    return buffer.getvalue()
