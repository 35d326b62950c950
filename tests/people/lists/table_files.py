"""Builds small Excel, LibreOffice, Parquet and JSON Lines files for the manifest tests."""

from __future__ import annotations

import csv
import io
import json
import re
import zipfile
from collections.abc import Callable, Mapping
from typing import Any

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
from openpyxl.cell.rich_text import CellRichText, TextBlock
from openpyxl.cell.text import InlineFont
from openpyxl.worksheet.worksheet import Worksheet


def xlsx(text: str, edit: Callable[[Worksheet], object] = lambda sheet: None, first: str = "A1") -> bytes:
    """Build an Excel workbook from CSV text, storing integers as numbers."""
    book = openpyxl.Workbook()
    data = io.BytesIO()
    corner = book.active[first]
    for down, cells in enumerate(csv.reader(io.StringIO(text))):
        for right, cell in enumerate(cells):
            value = int(cell) if cell.isdigit() else cell or None
            book.active.cell(corner.row + down, corner.column + right, value)
    edit(book.active)
    book.save(data)
    return data.getvalue()


def ods(*rows: str, styles: str = "", packed: str = "") -> bytes:
    """Build a LibreOffice workbook. A row is XML or cells separated by |, and `packed` goes into its manifest.xml."""
    names = ("office", "style", "table", "text")
    data = io.BytesIO()
    spaces = " ".join(f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"' for name in names)
    body = "".join(row if row.startswith("<") else ods_row(row) for row in rows)
    content = (
        f"<office:document-content {spaces}><office:automatic-styles>{styles}</office:automatic-styles><office:body>"
        f'<office:spreadsheet><table:table table:name="People">{body}</table:table></office:spreadsheet></office:body>'
        "</office:document-content>"
    )
    with zipfile.ZipFile(data, "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("content.xml", content)
        archive.writestr("META-INF/manifest.xml", f"<manifest>{packed}</manifest>")
    return data.getvalue()


def ods_row(row: str, more: str = "", cell: str = "") -> str:
    return f"<table:table-row{more}>{ods_cells(row, cell)}</table:table-row>"


def ods_cells(row: str, more: str = "") -> str:
    kind = "" if "value-type" in more else ' office:value-type="string"'
    return "".join(
        f"<table:table-cell{kind}{more}><text:p>{text}</text:p></table:table-cell>" for text in row.split("|")
    )


def parquet(columns: Mapping[str, Any] | pa.Table) -> bytes:
    data = io.BytesIO()
    pq.write_table(columns if isinstance(columns, pa.Table) else pa.table(dict(columns)), data)
    return data.getvalue()


def lines(*records: Mapping[str, Any]) -> str:
    return "".join(json.dumps(record, ensure_ascii=False) + "\n" for record in records)


def edited(*edits: tuple[str, str, object]) -> Callable[[Worksheet], None]:
    """Return a function that applies (cell, attribute, value) edits to a sheet."""

    def edit(sheet: Worksheet) -> None:
        for cell, name, value in edits:
            setattr(sheet[cell], name, value)

    return edit


def merged(*cells: str) -> Callable[[Worksheet], None]:
    return lambda sheet: [sheet.merge_cells(item) for item in cells] and None


def partly_struck(before: str, out: str) -> CellRichText:
    return CellRichText(before, TextBlock(InlineFont(strike=True), out))


def renamed(workbook: bytes, old: str, new: str) -> bytes:
    """Rename parts of a workbook, and update the references to them."""
    data = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(workbook)) as before, zipfile.ZipFile(data, "w") as after:
        for name in before.namelist():
            text = before.read(name) if old == "/" else before.read(name).replace(old.encode(), new.encode())
            after.writestr(name.replace(old, new), text)
    return data.getvalue()


def ods_with_zip_encryption() -> bytes:
    """Return a workbook whose zip directory marks every file as encrypted."""
    data = bytearray(ods())
    for entry in re.finditer(b"PK\x01\x02", bytes(data)):
        data[entry.start() + 8] |= 1  # This is the lowest bit of the entry's flags.
    return bytes(data)


def ods_with_damaged_compression() -> bytes:
    """Return a zip archive whose directory is intact, but whose only file cannot be decompressed."""
    name = "META-INF/manifest.xml"
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, "<manifest/>")
    data = bytearray(buffer.getvalue())
    data[data.index(name.encode()) + len(name)] = 0xFF  # The stream follows the name. This block type is invalid.
    return bytes(data)
