"""Read CSV, JSON, Parquet and workbook files as a stream of records, for manifests, captions and prompts.

Titles above the header, blank rows, index columns and repeated headers are skipped. Binary formats are detected from
the file's content. For a text file, the extension decides between JSON and CSV.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import itertools
import json
import logging
import lzma
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from urllib.parse import unquote

import pyarrow.parquet as pq

from magicid.errors import ManifestError
from magicid.people.lists.columns import NEEDED, UNSEEN, Columns, MissingColumn
from magicid.people.lists.limits import HEADER_WITHIN, MOST_JSON_BYTES, check_bytes, check_rows
from magicid.people.lists.text import open_text
from magicid.people.lists.workbooks import Row, read_sheet
from magicid.storage import file_size, public_name, read_bytes
from magicid.storage._parquet import PARQUET_DAMAGE_ERRORS

# The row's number, counted from 1 below the header, and its values by known column name.
Record = tuple[int, dict[str, Any]]

_MAX_CELL_CHARS = 16 * 10**6  # A hundred signed photo URLs take about 250,000 characters.
_HEADER_SEARCH_CHARS = 1 << 16
_NON_SPACE = re.compile(r"\S")
_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_PARQUET_BATCH_ROWS = 8192
_log = logging.getLogger(__name__)

_JSON = (".jsonl", ".ndjson", ".json")
_WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".ods")
_WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
PARQUET = (".parquet", ".pq")
_ENDINGS = (*_JSON, ".csv", ".tsv", ".tab", *PARQUET, *_WORKBOOKS, ".xls")
_COMPRESSIONS: dict[str, tuple[bytes, Callable[..., Any]]] = {
    ".gz": (b"\x1f\x8b", gzip.open),
    ".bz2": (b"BZh", bz2.open),
    ".xz": (b"\xfd7zXZ", lzma.open),
}
ARCHIVE_ENDINGS = (".zip", ".tar", ".tgz", ".7z", ".rar", ".tar.gz", ".tar.bz2", ".tar.xz")
_DOCUMENTS = {".numbers": "an Apple Numbers document", ".gsheet": "a link to Google Sheets"}


def is_table(location: str) -> bool:
    """Return whether a location has the file extension of a manifest.

    Raises:
        ManifestError: The extension is that of an archive or of an unsupported document.
    """
    shown = public_name(location)
    name = shown.rstrip("/").lower()
    if name.endswith(ARCHIVE_ENDINGS):
        action = "unpack it to storage that every node can reach, and pass the folder"
        raise ManifestError(f"{shown} is an archive, which is not supported", action)
    if kind := _DOCUMENTS.get(_extension(name)):
        raise ManifestError(f"{shown} is {kind}, which is not supported", "export it as CSV or Excel")
    return _extension(name) in (*_ENDINGS, ".txt")


def may_be_list(name: str) -> bool:
    """Return whether a file next to the photo folders could be a manifest, judging by its name."""
    return _extension(name) in _ENDINGS and not name.startswith((".", "_"))


def has_people(location: str) -> bool:
    """Return whether a table is a manifest, meaning that its first data row has the columns `id` and `photos`.

    Raises ManifestError or StorageError if the file cannot be read.
    """
    try:
        return set(NEEDED) <= next(read_table(location), (0, {}))[1].keys()
    except MissingColumn:
        return False


def read_table(location: str, kind: Callable[[str], Columns] = Columns, part: str = "") -> Iterator[Record]:
    """Yield (row number, record) for each row of a table. Blank rows are skipped, but they count in the numbering.

    Args:
        kind: The class that defines the expected columns. The default reads a manifest; caption tables use a subclass.
        part: The file's Hive partition path, such as `owner=studio/priority=3`, which adds columns to every row.

    Raises:
        MissingColumn: The table lacks a required column.
        ManifestError: The file is truncated, too large or in an unsupported format.
        StorageError: The file is missing or unreadable.
    """
    check_bytes(file_size(location), public_name(location))
    yield from parse_table(read_bytes(location), kind(public_name(location)), part)


def parse_table(data: bytes, columns: Columns, part: str = "") -> Iterator[Record]:
    """Yield the rows of a table that is already in memory, like `read_table`."""
    data = _decompress(data, columns.shown)
    names = (unquote(name).partition("=") for name in part.split("/") if name)
    partition_values = columns.record((name, value) for name, _, value in names)
    for number, record in _choose_reader(data[:64], columns.shown)(data, columns):
        check_rows(number, columns.shown)
        yield number, {**partition_values, **record}
    columns.check()
    columns.log_ignored()


def is_packed(name: str, data: bytes) -> bool:
    """Return whether a table is compressed, a Parquet file or a workbook, and so may unpack to many times its size."""
    signatures = (b"PAR1", *_WORKBOOK_SIGNATURES, *(signature for signature, _ in _COMPRESSIONS.values()))
    return data.startswith(signatures) or _extension(name) in (*PARQUET, *_WORKBOOKS)


def _extension(name: str) -> str:
    """Return a file's extension in lower case, ignoring a compression suffix such as `.gz`."""
    stem, ending = posixpath.splitext(name.lower())
    return posixpath.splitext(stem)[1] if ending in _COMPRESSIONS else ending


def _decompress(data: bytes, shown: str) -> bytes:
    """Decompress gzip, bzip2 or xz data. Other data is returned unchanged."""
    for signature, unpack in _COMPRESSIONS.values():
        if data.startswith(signature):
            output = io.BytesIO()
            try:
                with unpack(io.BytesIO(data)) as stream:
                    while output.write(stream.read(1 << 20)):
                        check_bytes(output.tell(), shown)
            except (OSError, EOFError, lzma.LZMAError) as error:
                raise ManifestError(f"{shown} is not a valid compressed file: {error}", "compress it again") from error
            return output.getvalue()
    return data


def _choose_reader(start: bytes, shown: str) -> Callable[[bytes, Columns], Iterator[Record]]:
    ending = _extension(shown)
    if start.startswith(b"PAR1") or ending in PARQUET:
        return _read_parquet
    if start.startswith(_WORKBOOK_SIGNATURES) or ending in _WORKBOOKS:
        return lambda data, columns: _records(read_sheet(data, columns), columns, "give every column a name")
    if start.lstrip().lower().startswith((b"<html", b"<!doc", b"<table", b"<?xml")):
        raise ManifestError(f"{shown} is a web page or XML, not a table", "save it as CSV or Excel")
    return _read_json if ending in _JSON else _read_csv


# ---- rows of cells -----------------------------------------------------------------------------------------------


def _records(rows: Iterable[Row], columns: Columns, overflow_action: str) -> Iterator[Record]:
    """Find the header, which may be below a title, and yield the rows below it as records.

    Args:
        overflow_action: The action to suggest when a row has more cells than the header.
    """
    stripped = ((line, [_strip_cell(cell) for cell in cells], unseen) for line, cells, unseen in rows)
    top_rows = list(itertools.islice(stripped, HEADER_WITHIN))
    # If no row is a header, use the first non-empty row, so that the error can list its cells.
    starts = [index for index, (_, cells, _) in enumerate(top_rows) if columns.is_header(cells)]
    starts += [index for index, (_, cells, _) in enumerate(top_rows) if _has_any(cells)]
    if not starts:
        return
    header = [str(cell or "") for cell in top_rows[starts[0]][1]]
    while header and not header[-1]:
        header.pop()
    names = [columns.hide(name) if index in columns.hidden else name for index, name in enumerate(header)]
    columns.record((name, None) for name in names)
    columns.check()
    for number, (line, cells, unseen) in enumerate(itertools.chain(top_rows[starts[0] + 1 :], stripped), start=1):
        columns._line = line
        if _has_any(cells[len(header) :]):
            if not columns._keeps_overlong_rows:
                raise ManifestError(f"{columns.shown} line {line} has more cells than the header", overflow_action)
            unseen = f"has more cells than the header — {overflow_action}"
        if _has_any(cells) and cells[: len(header)] != header:
            record = columns.record(zip(names, cells))
            yield number, {**record, UNSEEN: unseen} if unseen else record


def _strip_cell(cell: Any) -> Any:
    """Strip whitespace from a text cell, and return None if it is blank."""
    return (cell.strip() or None) if isinstance(cell, str) else cell


def _has_any(cells: list[Any]) -> bool:
    return any(cell is not None for cell in cells)


def _read_csv(data: bytes, columns: Columns) -> Iterator[Record]:
    csv.field_size_limit(_MAX_CELL_CHARS)
    with open_text(data, columns.shown, newline="") as text:
        delimiter = _detect_delimiter(text.read(_HEADER_SEARCH_CHARS), columns)
        text.seek(0)
        reader = csv.reader(text, delimiter=delimiter)
        try:
            widths = [len(cells) for cells in reader]
            check_rows(len(widths) - HEADER_WITHIN, columns.shown)  # fail early, before any row is parsed
            if sorted(widths[-2:]) != widths[-2:] and not data[-4:].rstrip(b"\0").endswith((b"\r", b"\n")):
                _log.warning("%s: the last line is short and has no line break; is the file truncated?", columns.shown)
            text.seek(0)
            reader = csv.reader(text, delimiter=delimiter, strict=True)
            rows = ((reader.line_num, cells, "") for cells in reader)
            yield from _records(rows, columns, f"quote cells that hold {_DELIMITERS[delimiter]}")
        except csv.Error as error:
            problem = f"{columns.shown} line {reader.line_num} is not CSV: {error}"
            raise ManifestError(problem, "correct that line") from error


def _detect_delimiter(head: str, columns: Columns) -> str:
    """Return the CSV delimiter that splits `head` into a valid header, or else into the most known column names."""

    def score(delimiter: str) -> tuple[bool, int, int]:
        rows = itertools.islice(csv.reader(io.StringIO(head, newline=""), delimiter=delimiter), HEADER_WITHIN)
        counts = [(columns.is_header(cells), sum(columns.known(cell) is not None for cell in cells)) for cells in rows]
        has_header, known = max(counts, default=(False, 0))
        # Every delimiter finds a header of one column. Commas below it are then part of the text.
        return has_header, known, -head.count(delimiter) if has_header else 0

    return max(_DELIMITERS, key=score)


# ---- records -----------------------------------------------------------------------------------------------------


def _read_parquet(data: bytes, columns: Columns) -> Iterator[Record]:
    try:
        file = pq.ParquetFile(io.BytesIO(data))
        check_rows(file.metadata.num_rows, columns.shown)
        columns.record((name, None) for name in file.schema_arrow.names)
        # Other columns may hold values that Python cannot represent.
        used = [name for name in file.schema_arrow.names if columns.known(name) or columns._reads_unknown_columns]
        batches = file.iter_batches(_PARQUET_BATCH_ROWS, columns=used)
        records = (record for batch in batches for record in batch.to_pylist(maps_as_pydicts="strict"))
        for number, record in enumerate(records, start=1):
            yield number, columns.record(record.items())
    except OverflowError as error:
        raise ManifestError(f"{columns.shown} cannot be read: {error}", "remove infinite dates") from error
    except PARQUET_DAMAGE_ERRORS as error:
        raise ManifestError(f"{columns.shown} is not a valid Parquet file: {error}", "write it again") from error


def _read_json(data: bytes, columns: Columns) -> Iterator[Record]:
    """Read JSON Lines, concatenated JSON objects or a single JSON document."""
    with open_text(data, columns.shown) as file:
        text = file.read()
    check_rows(text.count("\n{"), columns.shown)  # fail early, before any row is parsed
    if len(data) > MOST_JSON_BYTES and text.lstrip().startswith("["):
        problem = f"{columns.shown} has more than {MOST_JSON_BYTES / 1e6:g} MB"
        raise ManifestError(problem, "write one complete JSON object per line")
    for number, record in enumerate(itertools.chain.from_iterable(_json_values(text, columns)), start=1):
        if not isinstance(record, dict):
            problem = f"{columns.shown} row {number} is not a JSON object"
            raise ManifestError(problem, f"write one for each {columns.row_noun}")
        yield number, columns.record(record.items())


def _json_values(text: str, columns: Columns) -> Iterator[list[Any]]:
    """Yield the records of each top-level JSON value in a text."""
    decoder = json.JSONDecoder(object_pairs_hook=_object_without_duplicates)
    end = 0
    while start := _NON_SPACE.search(text, end):
        try:
            value, end = decoder.raw_decode(text, start.start())
        except (ValueError, RecursionError) as error:
            line = getattr(error, "lineno", text.count("\n", 0, start.start()) + 1)
            action = "write one complete JSON object per line, or an array of them"
            raise ManifestError(f"{columns.shown} line {line} is not JSON: {error}", action) from error
        yield _json_records(value, columns)


def _object_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        names = [name for name, _ in pairs]
        raise ValueError(f"{next(name for name in names if names.count(name) > 1)!r} appears twice")
    return result


def _json_records(value: Any, columns: Columns) -> list[Any]:
    """Return the records in one JSON value.

    The value may be an array of records, an object that wraps such an array, the column-oriented layout of pandas, or a
    single record.
    """
    if not isinstance(value, dict):
        return value if isinstance(value, list) else [value]
    parts = list(value.values())
    if columns.is_header(value) and all(isinstance(part, dict) and part.keys() == parts[0].keys() for part in parts):
        return [dict(zip(value, cells)) for cells in zip(*(part.values() for part in parts))]
    lists = [part for part in parts if isinstance(part, list)]
    is_list = len(lists) == 1 and "id" not in map(str.lower, value) and all(isinstance(item, dict) for item in lists[0])
    return lists[0] if is_list and lists[0] else [value]
