"""Matches rows that request the same video with the rows of an earlier job, even if their other cells were edited.

A batch job generates one video per row of a user's table. If several rows make the same request, only their other
cells, such as a customer number, show which existing video belongs to which row.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence

from magicid import storage
from magicid.people.lists.columns import plain_name

Cells = Mapping[str, str]
_HASH_LENGTH = 12
_DROPPED_ON_SAVING = re.compile(r"^[+0]+(?=\d)|(?<=\d)[.,]0+$")  # A spreadsheet turns 007 and 7.0 into 7.


def hash_cells(cells: Mapping[str, str | None]) -> Cells:
    """Return the cells that are not empty, in the form that a destination stores and `match_rows` compares."""
    return {
        plain_name(header): storage.sha256_bytes(_DROPPED_ON_SAVING.sub("", cell.casefold()).encode())[:_HASH_LENGTH]
        for header, cell in cells.items()
        if cell
    }


def match_rows(
    rows: Sequence[Cells], earlier: Sequence[Cells], is_touched: Callable[[int], bool] = lambda _: False
) -> dict[int, int]:
    """Map as many indices of `rows` as possible to distinct indices of `earlier`.

    A column identifies rows the better, the more distinct values it has kept. Rows are compared by all columns, then
    by fewer and fewer of the best ones, and then by each single column. The rest are paired in their order.

    Args:
        is_touched: Returns whether a user has changed or moved an earlier row's video, which may then be meant for one
            customer only. Such a row is paired only with a row that is clearly the same.
    """
    earlier = _with_current_headers(earlier, rows)
    occurrences = Counter(cell for cells in earlier for cell in cells.items())
    pairs: dict[int, int] = {}
    unmatched = dict(enumerate(earlier))
    for columns in _columns_to_compare(rows, earlier):
        unmatched_by_values: dict[tuple[str | None, ...], deque[int]] = defaultdict(deque)
        for index, cells in unmatched.items():
            unmatched_by_values[tuple(map(cells.get, columns))].append(index)
        for index, cells in enumerate(rows):
            if index in pairs:
                continue
            equal = unmatched_by_values[tuple(map(cells.get, columns))]
            fitting = (
                each for each in equal if _is_same_row(cells, earlier[each], occurrences) or not is_touched(each)
            )
            if (match := next(fitting, None)) is not None:
                pairs[index] = match
                equal.remove(match)
                del unmatched[match]
    return pairs


def _is_same_row(cells: Cells, earlier: Cells, occurrences: Counter[tuple[str, str]]) -> bool:
    """Return whether a row has an earlier row's distinctive cells, or all of its cells if none is distinctive."""
    distinctive = [name for name, value in earlier.items() if occurrences[name, value] == 1 and name in cells]
    return all(cells.get(name) == earlier[name] for name in distinctive or earlier)


def _columns_to_compare(rows: Sequence[Cells], earlier: Sequence[Cells]) -> list[list[str]]:
    """List the sets of columns on which rows must agree, from all columns to none."""
    values = _values_by_column(rows)
    earlier_values = _values_by_column(earlier)
    kept = {name: len(values[name] & earlier_values[name]) for name in [*earlier_values, *values]}
    ranked = sorted(kept, key=lambda name: -kept[name])
    # A column that has kept no value, or that is equal in all rows, would pair rows by chance.
    useful = [name for name in ranked if kept[name] and len(values[name] | earlier_values[name]) > 1]
    best_columns = [useful[:count] for count in range(len(useful), 1, -1)]
    single_columns = [[name] for name in useful]
    return [ranked, *best_columns, *single_columns, []]


def _with_current_headers(earlier: Sequence[Cells], rows: Sequence[Cells]) -> Sequence[Cells]:
    """Follow renamed columns: a column that has vanished becomes the new one with most of its values."""
    earlier_values = _values_by_column(earlier)
    current = _values_by_column(rows)
    vanished = [name for name in earlier_values if name not in current]
    added = {name: values for name, values in current.items() if name not in earlier_values}
    renamed = {}
    for name in vanished:
        shared = {header: len(values & earlier_values[name]) for header, values in added.items()}
        if any(shared.values()):
            renamed[name] = max(shared, key=shared.__getitem__)
            del added[renamed[name]]
    return [{renamed.get(name, name): value for name, value in cells.items()} for cells in earlier]


def _values_by_column(rows: Sequence[Cells]) -> dict[str, set[str]]:
    values = defaultdict(set)
    for cells in rows:
        for name, value in cells.items():
            values[name].add(value)
    return values
