"""The results table of a batch of videos, as Parquet and as CSV."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import pyarrow as pa

from magicid.runs.layout import PEOPLE_SEPARATOR
from magicid.utils._spreadsheets import as_text

Status = Literal["completed", "failed", "invalid", "denied", "pending"]
Row = dict[str, Any]
VIDEOS = "videos"
_FIRST_COLUMNS = {
    "line": pa.int64(),
    "status": pa.string(),
    "people": pa.string(),
    "versions": pa.string(),
    "prompt": pa.string(),
    "file": pa.string(),
    "seed": pa.uint64(),
    "verified": pa.bool_(),
    "likeness": pa.float64(),
    "seconds": pa.float64(),
    "sha256": pa.string(),
    "problem": pa.string(),
}
_COLUMNS_OF_0_7 = _FIRST_COLUMNS | {  # The tables of 0.6.0 lack these.
    "requested_file": pa.string(),
    "duplicate_face": pa.bool_(),
    "video_seconds": pa.float64(),
    "compute_seconds": pa.float64(),
}
_COLUMNS_OF_0_8 = _COLUMNS_OF_0_7 | {  # The tables of 0.7.0 lack these.
    "adapter_verdict": pa.string(),
    "adapter_decision": pa.string(),
}
_COLUMNS = _COLUMNS_OF_0_8 | {"test_clip_quality": pa.string()}  # The tables up to 0.9.0 lack it.
_RENAMED = "input_"


@dataclass(frozen=True, slots=True)
class Receipt:
    """The record of one delivered or rejected video.

    Attributes:
        key: A hexadecimal hash of everything in the request that decides the video. The key of a superseded video
            has a suffix, so that only a deletion still finds it.
        file: The checked file name, relative to `videos/`.
        people: The ids of the people in the video.
        seed: The seed of the chosen candidate.
        verified: Whether every person passed face verification; None if that was not measured.
        likeness: The face similarity; None if it was not measured.
        seconds: The time that the video took on its worker.
        sha256, size: The file's hash and bytes, which `Destination.deliver` sets. The receipts of 0.6.0 have no size.
        rejection: Why moderation or verification rejected the video. Such a receipt has no file.
        duplicate_face: Whether a person's face appears twice at the same time; None if that was not measured.
        is_stored: Whether the file should exist. It is False until the write ends, and after magicid removed the file.
    """

    key: str
    file: str
    people: Sequence[str]
    seed: int | None = None
    verified: bool | None = None
    likeness: float | None = None
    seconds: float | None = None
    sha256: str = ""
    rejection: str = ""
    duplicate_face: bool | None = None
    size: int | None = None
    is_stored: bool = True

    @property
    def is_superseded(self) -> bool:
        """Whether the video no longer belongs to any row."""
        return "." in self.key

    @property
    def path(self) -> str:
        """Where the video was written, relative to the destination."""
        return f"{VIDEOS}/{self.file}"


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of one row of the requests.

    Attributes:
        line: The row's line in its file.
        people: The ids that the row names, without versions. A deletion finds the row by them, even if it is invalid.
        versions: The pinned version of each person.
        problem: Why the row has no video, and what to do. For a completed row, it is a warning.
        receipt: The video of a completed row.
        columns: The row's further columns, which pass through.
        path: Where the video of a completed row is now, relative to the destination.
        requested_file: The row's own file name, which identifies it even if it has no video.
        video_seconds: The video's length.
        verdicts, decisions: The verdict's state and the reviewer's decision for each of `versions`.
        test_clip_quality: The mode of the test clips behind them, or None if no version has any.
    """

    line: int
    status: Status
    people: Sequence[str] = ()
    prompt: str = ""
    versions: Sequence[str] = ()
    problem: str = ""
    receipt: Receipt | None = None
    columns: Mapping[str, Any] = field(default_factory=dict)
    path: str | None = None
    requested_file: str | None = None
    video_seconds: float | None = None
    verdicts: Sequence[str] = ()
    decisions: Sequence[str] = ()
    test_clip_quality: str | None = None


def to_rows(results: Sequence[Result]) -> list[Row]:
    """Return the table's rows. A further column that has the name of one of the table's own gets `input_` before it."""
    given = dict.fromkeys(name for result in results for name in result.columns)
    headings: dict[str, str] = {}
    for name in given:
        heading = name
        while heading.lower() in _COLUMNS or (heading != name and heading in given):
            heading = _RENAMED + heading
        headings[name] = heading
    return [_to_row(result, headings) for result in results]


def _to_row(result: Result, headings: Mapping[str, str]) -> Row:
    row: Row = {name: getattr(result.receipt, name, None) for name in _COLUMNS}
    row |= {"line": result.line, "status": result.status, "prompt": result.prompt, "problem": result.problem}
    row |= {"people": PEOPLE_SEPARATOR.join(result.people), "versions": PEOPLE_SEPARATOR.join(result.versions)}
    row |= {"file": result.path, "requested_file": result.requested_file}
    row |= {"video_seconds": result.video_seconds, "compute_seconds": row["seconds"]}
    row["adapter_verdict"] = PEOPLE_SEPARATOR.join(result.verdicts)
    row["adapter_decision"] = PEOPLE_SEPARATOR.join(result.decisions)
    row["test_clip_quality"] = result.test_clip_quality
    for name, heading in headings.items():
        value = result.columns.get(name)
        row[heading] = None if value is None else str(value)
    return row


def is_first_format(row: Row) -> bool:
    """Return whether 0.6.0 wrote a stored row."""
    return not _COLUMNS_OF_0_7.keys() <= row.keys()


def copied_cells(row: Row) -> dict[str, str]:
    """Return the further cells of a stored row that are not empty, by their headers in the requests."""
    own = _own_columns(row)
    cells = {}
    for heading, cell in row.items():
        if cell and heading not in own:
            name = heading.removeprefix(_RENAMED)
            cells[name if name.lower() in own else heading] = cell
    return cells


def _own_columns(row: Row) -> dict[str, pa.DataType]:
    formats = (_COLUMNS, _COLUMNS_OF_0_8, _COLUMNS_OF_0_7)
    return next((columns for columns in formats if columns.keys() <= row.keys()), _FIRST_COLUMNS)


def schema_of(rows: Sequence[Row]) -> pa.Schema:
    """Return the Parquet schema of the rows of `to_rows`. Further columns hold text."""
    first = rows[0] if rows else _COLUMNS
    return pa.schema({name: _own_columns(first).get(name, pa.string()) for name in first})


def to_csv(rows: Sequence[Row]) -> bytes:
    """Return the rows as CSV in which no cell is a formula. The byte order mark makes Excel read it as UTF-8."""
    text = io.StringIO(newline="")
    writer = csv.writer(text)
    writer.writerow(map(as_text, schema_of(rows).names))
    writer.writerows([as_text(value) if isinstance(value, str) else value for value in row.values()] for row in rows)
    return text.getvalue().encode("utf-8-sig")
