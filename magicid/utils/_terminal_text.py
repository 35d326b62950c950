"""Escapes text that could control a terminal, and lays it out in tables."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text


_NUMBERS = re.compile(r"(?:[-+–\d.,%()\[\]/ ]|of|clips?)*")  # such as "0.5 [0.4, 0.6]" or "75% (9 of 12 clips)"
# Unicode's categories of control characters, format characters such as direction overrides, and line separators.
_CONTROLLING = ("Cc", "Cf", "Zl", "Zp")
_JOINERS = "\u200c\u200d"  # Persian, Indic scripts and emoji need these format characters.


def escape_controls(text: str) -> str:
    """Replace the characters that a terminal would act on, including line breaks, with their Python escape sequences.

    Use it for any text that a tenant or a file may have supplied.
    """
    if text.isprintable():
        return text
    return "".join(
        ascii(character)[1:-1]
        if unicodedata.category(character) in _CONTROLLING and character not in _JOINERS
        else character
        for character in text
    )


def build_table(
    heads: Sequence[str],
    rows: Iterable[Sequence[str | list[str] | Text]],
    numeric_columns: Collection[str] = (),
    *,
    gap: int = 2,
    styles: dict[str, str] | None = None,
) -> Table:
    """Build a table in which markup and control characters stay text, and in which words wrap instead of numbers.

    Args:
        rows, styles: as in `show`. A `Text` cell keeps its overall style.
        numeric_columns: the heads of the columns that are aligned to the right.
        gap: the number of spaces between two columns.
    """
    from rich.table import Table

    table = Table(*heads, box=None, header_style="bold", pad_edge=False, padding=(0, gap, 0, 0))
    for row in rows:
        style = next((colour for key, colour in (styles or {}).items() if key in row), None)
        table.add_row(*map(_escape_cell, row), style=style)
    for head, column in zip(heads, table.columns):
        cells = [str(cell) for cell in column.cells]
        has_wide_numbers = all(map(_NUMBERS.fullmatch, cells)) and any(len(cell) >= len(head) for cell in cells)
        column.header = _escape_cell(head)
        column.no_wrap = head in numeric_columns or has_wide_numbers or head == "version"  # Users copy versions.
        if head in numeric_columns:
            column.justify = "right"
        else:
            column.overflow = "fold"
    return table


def _escape_cell(cell: str | list[str] | Text) -> Text:
    from rich.text import Text

    if isinstance(cell, Text):
        return Text(escape_controls(cell.plain), style=cell.style)
    return Text("\n".join(map(escape_controls, [cell] if isinstance(cell, str) else cell)))
