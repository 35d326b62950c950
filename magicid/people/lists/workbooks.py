"""Read the rows of a manifest from an Excel or LibreOffice workbook, taking the sheet's formatting into account.

A merged cell's value is repeated in each row that the cell spans. Hidden rows, hidden columns and struck-out text are
flagged, so that the manifest parser can treat them differently from normal cells. The `looks` module reads this
formatting from the workbook's XML.
"""

from __future__ import annotations

import io
import itertools
import logging
import re
import zipfile
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree

from magicid.errors import ManifestError
from magicid.people.lists._zip_errors import ENCRYPTED_FLAG, ZIP_DAMAGE
from magicid.people.lists.columns import Columns
from magicid.people.lists.limits import HEADER_WITHIN, check_bytes
from magicid.people.lists.looks import SheetFormatting, read_formatting

if TYPE_CHECKING:
    from python_calamine import CalamineSheet, CalamineWorkbook

# The line on which a row ends, its cells, and the reason why it is hidden ("" if it is visible).
Row = tuple[int, Sequence[Any], str]

_ENCRYPTED = re.compile("EncryptedPackage".encode("utf-16-le") + b"|encryption-data")  # by Excel, by LibreOffice
_ODS_MANIFEST = "META-INF/manifest.xml"
_CellRange = tuple[tuple[int, int], tuple[int, int]]  # (top, left), (bottom, right)
_log = logging.getLogger(__name__)


def read_sheet(data: bytes, columns: Columns) -> Iterator[Row]:
    """Yield the rows of the sheet that has the required columns or, failing that, of the first non-empty sheet.

    Raises:
        ManifestError: The workbook is password-protected, damaged or too large, or several sheets have the columns.
    """
    from python_calamine import CalamineError, CalamineWorkbook, PasswordError, SheetVisibleEnum

    shown = columns.shown
    try:
        archive = zipfile.ZipFile(io.BytesIO(data)) if zipfile.is_zipfile(io.BytesIO(data)) else None
        parts = archive.infolist() if archive else []
        check_bytes(sum(part.file_size for part in parts), shown)
        if any(part.flag_bits & ENCRYPTED_FLAG for part in parts):
            raise PasswordError
        if _ENCRYPTED.search(
            b"".join(archive.read(x) for x in parts if x.filename == _ODS_MANIFEST) if archive else data
        ):
            raise PasswordError
        book = CalamineWorkbook.from_filelike(io.BytesIO(data))
        loaded = {name: _load_sheet(book, name) for name in book.sheet_names}
    except PasswordError as error:
        raise ManifestError(f"{shown} is protected by a password", "save it without one") from error
    except (CalamineError, *ZIP_DAMAGE) as error:
        raise ManifestError(f"{shown} is not a valid workbook: {error}", "save it again, or as CSV") from error
    sheets = [sheet for sheet, _ in loaded.values()]
    matching = [
        sheet for sheet in sheets if any(map(columns.is_header, itertools.islice(sheet.iter_rows(), HEADER_WITHIN)))
    ]
    hidden = [sheet.name for sheet in book.sheets_metadata if sheet.visible != SheetVisibleEnum.Visible]
    matching = [sheet for sheet in matching if sheet.name not in hidden] or matching
    if len(matching) > 1:
        names = ", ".join(repr(sheet.name) for sheet in matching)
        raise ManifestError(f"{shown} has people on several sheets: {names}", "keep one, or save each as CSV")
    for sheet in matching or [sheet for sheet in sheets if sheet.height][:1]:
        if sheet.name in hidden:
            _log.warning("%s: the sheet %r, which has the people, is hidden", shown, sheet.name)
        formatting = SheetFormatting()
        try:
            formatting = read_formatting(archive, sheet.name) if archive else formatting
        except (*ZIP_DAMAGE, ElementTree.ParseError, LookupError):
            archive = None
        if not archive:
            _log.warning("%s: cannot detect hidden or struck-out cells; if it has any, save it as .xlsx", shown)
        first_column = (sheet.start or (0, 0))[1]  # calamine starts at the first non-empty column.
        columns.hidden = {index - first_column for index in formatting.hidden_columns}
        _, merged_ranges = loaded[sheet.name]
        for row, cells in enumerate(_formatted_rows(sheet, merged_ranges, first_column, formatting, columns)):
            yield row + 1, cells, "is hidden in the sheet" if row in formatting.hidden_rows else ""


def _load_sheet(book: CalamineWorkbook, name: str) -> tuple[CalamineSheet, Sequence[_CellRange]]:
    """Return a sheet and its merged cells, which newer versions of python-calamine load only on request."""
    import python_calamine

    load: Any = book.get_sheet_by_name
    not_supported = getattr(python_calamine, "MergedCellsNotSupported", None)
    if not_supported is None:
        sheet = load(name)
    else:
        try:
            sheet = load(name, load_merged_cells=True)
        except not_supported:  # The workbook is an ODS file.
            return load(name, load_merged_cells=False), ()
    return sheet, sheet.merged_cell_ranges or ()


def _formatted_rows(
    sheet: CalamineSheet,
    merged_ranges: Sequence[_CellRange],
    first_column: int,
    formatting: SheetFormatting,
    columns: Columns,
) -> Iterator[Sequence[Any]]:
    """Yield a sheet's rows with formatting applied and merged cells filled in.

    A merged value is repeated downwards. In the header it is also repeated to the right, so that `photos` can span
    several columns.
    """
    merged: dict[int, list[tuple[int, int, int]]] = {}  # row -> first column, last column, first row
    for (top, left), (bottom, right) in merged_ranges:
        if first_column <= left < first_column + sheet.width:  # Ignore ranges outside the columns that hold data.
            for row in range(top, min(bottom, sheet.total_height) + 1):
                merged.setdefault(row, []).append((left - first_column, right - first_column, top))
    values: dict[tuple[int, int], Any] = {}
    for row, cells in enumerate(sheet.iter_rows()):
        for column, change in formatting.cells.get(row, {}).items():
            if 0 <= column - first_column < len(cells):
                cells[column - first_column] = change(cells[column - first_column]) if callable(change) else change
        # A row that is blank apart from merged cells stays blank.
        if row in merged and any(cell != "" for cell in cells):
            wide = list(cells)
            for left, right, top in merged[row]:
                cells[left] = values.setdefault((top, left), cells[left] if top == row else "")
                wide[left : right + 1] = [cells[left]] * (right + 1 - left)
            cells = wide if columns.is_header(wide) else cells
        yield cells
