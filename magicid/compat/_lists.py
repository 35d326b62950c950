"""The functions with which version 0.1.0 read identity manifests and captions."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, TextIO

from magicid.people.lists import _sidecars, limits, workbooks
from magicid.people.lists.columns import Columns, MissingColumn
from magicid.people.lists.photo_paths import path_comparison_key
from magicid.people.lists.text import open_text as open_bytes

_log = logging.getLogger(__name__)


def is_header(cells: Sequence[Any]) -> bool:
    """Return whether a row of cells names all required columns."""
    return Columns("").is_header(cells)


def check_lines(text: TextIO, shown: str, quote: str) -> None:
    """Raise ManifestError if a text has too many line ends outside quotes. The stream is rewound."""
    unquoted = text.read().split(quote)[::2]
    text.seek(0)
    limits.check_rows(sum(part.count("\n") for part in unquoted) - limits.HEADER_WITHIN, shown)


def decode(data: bytes, shown: str) -> str:
    """Return a file's text, in whichever encoding it has. `shown` is the file's name in messages."""
    return open_bytes(data, shown).read()


def open_text(stream: BinaryIO, shown: str, newline: str | None = None) -> io.TextIOWrapper:
    """Open a seekable binary stream as text, from its beginning."""
    stream.seek(0)
    return open_bytes(stream.read(), shown, newline)


def read_sheet(data: bytes, shown: str) -> Iterator[workbooks.Row]:
    """Yield the rows of the workbook's sheet that has the required columns."""
    return workbooks.read_sheet(data, Columns(shown))


def captions(photos: Sequence[str], files: Iterable[str], listed: Mapping[str, str] | None = None) -> list[str]:
    """Return one caption per photo. `listed` has further captions, by the photos' locations."""
    return _sidecars.captions(
        photos, files, {path_comparison_key(photo): caption for photo, caption in (listed or {}).items()}
    )


def metadata(file: str) -> dict[str, str]:
    """Return the captions in a table such as `metadata.csv`, by the photos' locations."""
    try:
        return dict(_sidecars.table_rows_as_written(file, None))
    except MissingColumn as error:
        _log.warning("%s; no caption is taken from it", error)
        return {}
