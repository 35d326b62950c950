"""Read the formatting of a sheet: hidden rows and columns, struck-out text, leading zeros and formula errors.

python-calamine, which reads the cell values, exposes none of this, so this module parses the XML inside Excel and
LibreOffice workbooks.
"""

from __future__ import annotations

import functools
import posixpath
import re
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from xml.etree import ElementTree

from magicid.people.lists.columns import STROKE, struck

_NEVER_CALCULATED = "#NEVER-CALCULATED!"  # formatted like a spreadsheet's formula errors
_ZEROS = re.compile(r'((?:"[^"]*"|\\.|[-_])*)(0+)')  # a number format such as 0000 or "K-"000
_AS_SHOWN = re.compile(r"[A-Za-z_-]*\d+|#.*|Err:\d+")  # numbers in such a format, and failed formulas
_OFFICE, _STYLE, _TABLE, _TEXT = (
    f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("office", "style", "table", "text")
)
_MAX_SHEET_ROWS = 1 << 20


@dataclass
class SheetFormatting:
    """The formatting of one sheet. Rows and columns are counted from 0.

    Attributes:
        cells: The cells whose displayed text differs from their stored value, such as 0007 for the number 7.
            `cells[row][column]` is either the displayed text or a function that computes it from the stored value.
    """

    hidden_rows: set[int] = field(default_factory=set)
    hidden_columns: set[int] = field(default_factory=set)
    cells: dict[int, dict[int, str | Callable[[Any], Any]]] = field(default_factory=dict)


def read_formatting(archive: zipfile.ZipFile, sheet: str) -> SheetFormatting:
    """Read the formatting of the sheet named `sheet` from an Excel or LibreOffice workbook, opened as a zip archive.

    Raises:
        LookupError, ValueError, ElementTree.ParseError, zipfile.BadZipFile: The workbook is damaged or has another
            format.
    """
    return _libreoffice(archive, sheet) if "content.xml" in archive.namelist() else _excel(archive, sheet)


# ---- Excel -------------------------------------------------------------------------------------------------------


def _excel(archive: zipfile.ZipFile, sheet: str) -> SheetFormatting:
    files = {"/" + name.replace("\\", "/").lower(): name for name in archive.namelist()}

    def part(name: str) -> ElementTree.Element:
        return ElementTree.fromstring(archive.read(files[name.lower()]))

    def links(name: str) -> dict[str | None, str]:
        """Map relationship ids and types to the paths of the archive files that the file `name` refers to."""
        folder, file = posixpath.split(name)
        targets: dict[str | None, str] = {}
        for link in part(posixpath.join(folder, "_rels", f"{file}.rels")):
            target = posixpath.normpath(posixpath.join(folder, link.get("Target", "")))
            targets |= {link.get("Id"): target, link.get("Type", "").rpartition("/")[2]: target}
        return targets

    book = links("/")["officeDocument"]
    parts = links(book)
    (sheet_element,) = (
        candidate for candidate in part(book).iterfind("{*}sheets/{*}sheet") if candidate.get("name") == sheet
    )
    (sheet_path,) = (parts[value] for name, value in sheet_element.items() if name.endswith("}id"))
    styles = _styles(part(parts["styles"])) if "styles" in parts else {}
    strings = archive.read(files[parts["sharedStrings"].lower()]) if "sharedStrings" in parts else b""
    texts = [_text_with_strikes(text) for text in ElementTree.fromstring(strings)] if b"strike" in strings else []
    formatting = SheetFormatting()
    number = 0
    with archive.open(files[sheet_path.lower()]) as xml:
        for _, element in ElementTree.iterparse(xml):
            if element.tag.endswith("}col") and _is_true(element.get("hidden")):
                formatting.hidden_columns |= {*range(int(element.get("min", "1")) - 1, int(element.get("max", "1")))}
            elif element.tag.endswith("}row"):
                number = int(element.get("r", number + 1))
                if _is_true(element.get("hidden")):
                    formatting.hidden_rows.add(number - 1)
                changes = {
                    _column_index(cell.get("r", "")) if cell.get("r") else column: change
                    for column, cell in enumerate(element)
                    if (change := _displayed_text(cell, texts) or styles.get(cell.get("s", "0")))
                }
                if changes:
                    formatting.cells[number - 1] = changes
                element.clear()
    return formatting


def _is_true(value: str | None) -> bool:
    return value in ("1", "true")


def _column_index(cell: str) -> int:
    """Return the zero-based column of a cell reference, e.g. 2 for C7."""
    return functools.reduce(lambda index, letter: 26 * index + ord(letter) - 64, cell.rstrip("0123456789"), 0) - 1


def _displayed_text(cell: ElementTree.Element, texts: Sequence[str]) -> str:
    """Return the text that a cell displays if it differs from the value that calamine reads, and "" otherwise.

    `texts` is the workbook's shared string table, with "" for each string that has no struck-out text.
    """
    kind = cell.get("t")
    if kind == "s":
        return texts[int(cell.findtext("{*}v") or 0)] if texts else ""
    if kind == "inlineStr":
        return "".join(map(_text_with_strikes, cell))
    if kind == "e":
        return cell.findtext("{*}v") or ""
    is_formula = len(cell) and cell[0].tag.endswith("}f")
    return _NEVER_CALCULATED if is_formula and kind != "str" and not cell.findtext("{*}v") else ""


def _text_with_strikes(text: ElementTree.Element) -> str:
    """Return rich text with its struck-out characters marked, or "" if nothing is struck out."""
    runs = [(run.findtext("{*}t") or "", _is_struck(run.find("{*}rPr"))) for run in text.iterfind("{*}r")]
    has_strikes = any(is_struck for _, is_struck in runs)
    return "".join(struck(run) if is_struck else run for run, is_struck in runs) if has_strikes else ""


def _is_struck(font: ElementTree.Element | None) -> bool:
    line = None if font is None else font.find("{*}strike")
    return line is not None and _is_true(line.get("val", "1"))


def _styles(sheet: ElementTree.Element) -> dict[str, Callable[[Any], Any]]:
    """Map each cell style index to a function that turns a cell's value into its displayed text.

    Only styles with strikethrough or zero padding are included.
    """
    fonts = [_is_struck(font) for font in sheet.iterfind("{*}fonts/{*}font")]
    codes = {entry.get("numFmtId"): entry.get("formatCode", "") for entry in sheet.iterfind("{*}numFmts/{*}numFmt")}
    formatters: dict[str, Callable[[Any], Any]] = {}
    for number, cell in enumerate(sheet.iterfind("{*}cellXfs/{*}xf")):
        if fonts and fonts[int(cell.get("fontId", "0"))]:
            formatters[str(number)] = lambda value: struck(str(value))
        elif zeros := _ZEROS.fullmatch(codes.get(cell.get("numFmtId"), "")):
            formatters[str(number)] = functools.partial(_zero_padded, re.sub(r'["\\]', "", zeros[1]), len(zeros[2]))
    return formatters


def _zero_padded(prefix: str, digits: int, value: Any) -> Any:
    """Format a number with a prefix and leading zeros, e.g. 7 as 0007. Other values are returned unchanged."""
    return f"{prefix}{round(value):0{digits}}" if isinstance(value, int | float) else value


# ---- LibreOffice -------------------------------------------------------------------------------------------------


def _libreoffice(archive: zipfile.ZipFile, sheet: str) -> SheetFormatting:
    """Read the formatting of a sheet from an ODS workbook, which stores all sheets in one XML file."""
    struck_styles: set[str | None] = set()  # names of styles with strikethrough
    formatting = SheetFormatting()
    row = 0
    styles = list[str | None]()  # `styles` holds each column's default style

    def text_of(node: ElementTree.Element, is_struck: bool) -> str:
        is_struck = is_struck or node.get(f"{_TEXT}style-name") in struck_styles
        node_text = {f"{_TEXT}s": " ", f"{_TEXT}line-break": "\n"}.get(node.tag, node.text or "")
        parts = [
            marked(node_text, is_struck),
            *(text_of(part, is_struck) + marked(part.tail or "", is_struck) for part in node),
        ]
        return "".join(parts)

    def marked(text: str, strike: bool) -> str:
        return struck(text) if strike else text

    for name in sorted({"content.xml", "styles.xml"}.intersection(archive.namelist()), reverse=True):
        for _, element in ElementTree.iterparse(archive.open(name)):
            kind = element.tag.rpartition("}")[2]
            if element.tag == f"{_STYLE}style":
                font = element.find(f"{_STYLE}text-properties")
                line = None if font is None else font.get(f"{_STYLE}text-line-through-style")
                if line not in (None, "none") or (
                    line is None and element.get(f"{_STYLE}parent-style-name") in struck_styles
                ):
                    struck_styles.add(element.get(f"{_STYLE}name"))
            elif kind == "table-column":
                count = _repeat_count(element, "columns")
                if _is_hidden(element):
                    formatting.hidden_columns |= {*range(len(styles), len(styles) + count)}
                styles += [element.get(f"{_TABLE}default-cell-style-name")] * count
            elif kind == "table-row":
                rows = range(row, row + _repeat_count(element, "rows"))
                column = 0
                if _is_hidden(element):
                    formatting.hidden_rows |= {*rows}
                for cell in element:
                    columns = range(column, column + _repeat_count(cell, "columns"))
                    style = cell.get(f"{_TABLE}style-name", styles[column] if column < len(styles) else None)
                    text = "\n".join(text_of(part, style in struck_styles) for part in cell.iterfind(f"{_TEXT}p"))
                    value = cell.get(f"{_OFFICE}value", cell.get(f"{_OFFICE}string-value", text))
                    if (text != value and _AS_SHOWN.fullmatch(text)) or STROKE in text:
                        for row_index in rows:
                            formatting.cells.setdefault(row_index, {}).update(dict.fromkeys(columns, text))
                    column = columns.stop
                row = rows.stop
                element.clear()
            elif kind == "table":
                if element.get(f"{_TABLE}name") == sheet:
                    return formatting
                formatting = SheetFormatting()
                row = 0
                styles = []
    return formatting


def _repeat_count(element: ElementTree.Element, axis: str) -> int:
    return min(int(element.get(f"{_TABLE}number-{axis}-repeated", "1")), _MAX_SHEET_ROWS)


def _is_hidden(element: ElementTree.Element) -> bool:
    return element.get(f"{_TABLE}visibility", "visible") != "visible"
