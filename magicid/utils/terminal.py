"""Prints the output of CLI commands: tables, and one-line error messages that exit with code 2."""

from __future__ import annotations

import functools
import re
import sys
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import typer

from magicid.errors import MagicIDError

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text

    from magicid.schema import Rejected

F = TypeVar("F", bound=Callable[..., Any])

OVERRIDES = {"allow_extra_args": True, "ignore_unknown_options": True}  # recipe keys may follow: --section.key=value
_PHOTO_OR_ROW = re.compile(r"[^\s'\"]+/[^\s'\"]+\.\w+|(?<=\brow )\d+")  # a photo's path or a row number in a reason
_NUMBERS = re.compile(r"(?:[-+–\d.,%()\[\]/ ]|of|clips?)*")  # such as "0.5 [0.4, 0.6]" or "75% (9 of 12 clips)"
STATES = {"error": "red", "warning": "yellow", "ok": "dim"}  # the colour of a row that has such a cell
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


def exits_on_error(command: F) -> F:
    """Make a command print a MagicIDError as one line and exit with code 2."""

    @functools.wraps(command)
    def wrapped(*arguments: Any, **options: Any) -> Any:
        try:
            return command(*arguments, **options)
        except MagicIDError as error:
            typer.echo(f"error {escape_controls(' '.join(str(error).split()))}", err=True)
            sys.exit(2)

    return wrapped  # type: ignore[return-value]


def show(heads: list[str], rows: Iterable[Sequence[str | list[str]]], styles: dict[str, str] | None = None) -> None:
    """Print a table. A cell is a text or a list of lines.

    `styles` maps a cell's text, such as "error", to the colour of any row that contains that cell.
    """
    from rich.console import Console

    Console(highlight=False).print(_build_table(heads, rows, gap=3, styles=styles))


def _build_table(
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


def by_reason(failed: Iterable[tuple[str, str]], most: int = 10) -> list[list[str]]:
    """Count failures by reason, and return [count, reason] table rows with the most frequent reason first.

    Args:
        failed: (name, reason) pairs. Reasons that differ only in the person, photo or row they name count as one.
        most: the maximum number of reasons to list. The rest are summed in a final row, "other reasons".
    """
    reasons: Counter[str] = Counter()
    for name, reason in failed:
        parts = _PHOTO_OR_ROW.sub("…", reason.replace(name, "…")).split("; ")
        reasons["; ".join(dict.fromkeys(parts))] += 1
    rows = [[str(count), reason] for reason, count in reasons.most_common(most)]
    if len(reasons) > most:
        rows.append([str(reasons.total() - sum(count for _, count in reasons.most_common(most))), "other reasons"])
    return rows


def show_rejected(rejected: list[Rejected]) -> None:
    """Print a table of the excluded items, with the reason and the next action."""
    show(["cannot be used", "why", "what to do"], [[r.name, r.problem, r.action] for r in rejected])
