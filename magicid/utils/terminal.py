"""Prints the output of CLI commands: tables, and one-line error messages that exit with code 2."""

from __future__ import annotations

import functools
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import typer

from magicid.errors import MagicIDError
from magicid.utils._terminal_text import build_table, escape_controls

if TYPE_CHECKING:
    from magicid.schema import Rejected


OVERRIDES = {"allow_extra_args": True, "ignore_unknown_options": True}  # recipe keys may follow: --section.key=value
_PHOTO_OR_ROW = re.compile(r"[^\s'\"]+/[^\s'\"]+\.\w+|(?<=\brow )\d+")  # a photo's path or a row number in a reason
STATES = {"error": "red", "warning": "yellow", "ok": "dim"}  # the colour of a row that has such a cell


def exits_on_error[F: Callable[..., Any]](command: F) -> F:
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

    Console(highlight=False).print(build_table(heads, rows, gap=3, styles=styles))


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
