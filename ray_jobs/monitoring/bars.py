"""Lays out progress bars for a terminal. In a narrow one, a bar's note is shortened first, and then its name wraps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rich.cells import cell_len
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

# These least widths align the bars of stages that are printed at different times.
_NAME_WIDTH = 32
_BAR_SHARE = 0.125
_COUNT_WIDTH = len("150/150")


class Bar(NamedTuple):
    """The contents of one row. `status` is the time left or the reason to wait; commas separate the note's parts."""

    name: str
    done: int
    failed: int
    total: int
    status: str
    note: str

    @property
    def fraction(self) -> str:
        """The successful and the total number of items."""
        return f"{self.done}/{self.total}"


def render(bars: Sequence[Bar], width: int) -> Table:
    """Return the bars as a table that fits `width` columns."""
    table = Table.grid(padding=(0, 1))
    if not bars:
        return table
    states = [Text.assemble((f"{bar.failed} failed, " if bar.failed else "", "red"), bar.status) for bar in bars]
    bar_width = int(_BAR_SHARE * width)
    count_width = max(_COUNT_WIDTH, *(len(bar.fraction) for bar in bars))
    room = width - bar_width - count_width - 3  # for the name and the state, without the gaps between the four columns
    name_width = max(_NAME_WIDTH, *(cell_len(bar.name) for bar in bars))
    name_width = max(1, min(name_width, room - max(map(len, states))))
    table.add_column(width=name_width, overflow="fold")
    table.add_column(width=bar_width)
    table.add_column(width=count_width, justify="right", style="green")
    table.add_column(no_wrap=True)
    for bar, state in zip(bars, states):
        state.append("  " if state else "")
        state.append(_leading_parts(bar.note, room - name_width - len(state)), "dim")
        state.rstrip()
        table.add_row(Text(bar.name), ProgressBar(bar.total, bar.done + bar.failed), bar.fraction, state)
    return table


def _leading_parts(note: str, width: int) -> str:
    """Drop whole parts from the note's end until it fits, because a cut number would mislead."""
    while note and cell_len(note) > width:
        note = note.rpartition(", ")[0]
    return note
