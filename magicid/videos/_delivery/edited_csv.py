"""Removes a person's rows from a batch's results.csv, in which reviewers may have added notes or sorted the rows."""

from __future__ import annotations

import codecs
import csv
import io
from collections.abc import Iterator, Sequence

from magicid.runs import layout
from magicid.utils import ids
from magicid.videos._delivery.results import Row

_DELIMITERS = ",;\t"  # A spreadsheet saves with its locale's.
_ROW_COLUMNS = ("line", "file", "sha256")  # Each identifies a row, in case its cell `people` was changed.
_UTF_16 = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}


def without_person(content: bytes, identity_id: str, their_rows: Sequence[Row]) -> tuple[bytes, int] | None:
    """Return the file without a person's rows, and their number. All other bytes stay as they are.

    Args:
        their_rows: The person's rows in the Parquet table.

    Returns:
        None if the file no longer shows whose rows it holds.
    """
    encoding = _UTF_16.get(content[:2], "utf-8")  # With surrogateescape, this also keeps the bytes of a code page.
    for delimiter in _DELIMITERS:
        try:
            records = list(_records(content.decode(encoding, "surrogateescape"), delimiter))
        except csv.Error, UnicodeError:
            continue
        header = [name.strip('\ufeff" ').lower() for name in records[0][0]] if records else []
        if "people" not in header and not (their_rows and {*header} & {*_ROW_COLUMNS}):
            continue
        theirs = {(name, str(row[name])) for row in their_rows for name in _ROW_COLUMNS if row[name]}
        kept = [text for cells, text in records[1:] if not _is_theirs(list(zip(header, cells)), identity_id, theirs)]
        return "".join([records[0][1], *kept]).encode(encoding, "surrogateescape"), len(records) - 1 - len(kept)
    return None


def _records(text: str, delimiter: str) -> Iterator[tuple[list[str], str]]:
    """Yield the cells and the text of each record, which may span several lines."""
    lines = io.StringIO(text, newline="").readlines()
    reader = csv.reader(lines, delimiter=delimiter)
    start = 0
    for cells in reader:
        yield cells, "".join(lines[start : reader.line_num])
        start = reader.line_num


def _is_theirs(cells: list[tuple[str, str]], identity_id: str, theirs: set[tuple[str, str]]) -> bool:
    people = next((cell for name, cell in cells if name == "people"), "")
    return ids.key(identity_id) in layout.people_of(people.removeprefix("'")) or not theirs.isdisjoint(cells)
