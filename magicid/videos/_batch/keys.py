"""Gives each row of a batch's request table a key, a seed and a file name.

A repeated batch uses the key to find the row's finished video in the output folder (the destination), instead of
generating it again. The key must therefore survive sorting the table, and edits of the row's further cells. Those are
in the user's own columns, such as a customer number or a note, which the batch only copies to its results.

A row with a file name is identified by its request and that name. Without one, only the further cells tell one
customer's row from an equal request of another. The destination therefore remembers these cells for each key.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from magicid import storage
from magicid.utils._threads import in_parallel
from magicid.videos._batch import matching
from magicid.videos._batch.table import Row
from magicid.videos._batch.worker import Task
from magicid.videos._delivery import results
from magicid.videos._delivery.destination import TABLE, Destination
from magicid.videos._delivery.inventory import Inventory
from magicid.videos._delivery.names import SUFFIX
from magicid.videos._generation.request import PinnedVideo

_SEEDS = 10**9  # A spreadsheet shows such a number with all its digits.
_NAME_CHARS = 100  # the most characters of the people's ids in a default file name
_NAME_DIGITS = 12  # the characters of the key in a default file name

Label = str | Mapping[str, str]
People = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class CheckedRow:
    """A row with its checked request and its checked file name, which may be empty."""

    index: int
    row: Row
    video: PinnedVideo
    file: str

    @property
    def people(self) -> People:
        """The ids of the named people, from left to right."""
        return tuple(adapter.identity_id for adapter in self.video.adapters)

    @property
    def label(self) -> Label:
        """The file name, or else the further cells, which distinguish a new row from others with the same request."""
        return self.file or {name: cell for name, cell in self.row.columns.items() if cell}

    def request_hash(self, label: Label = "") -> str:
        """Return a hash of everything that decides the video, and of a label."""
        return _digest(self.video.to_json(), label, "seed" in self.row.options)

    def key(self, label: Label, copy: int = 1) -> str:
        """Return the key of the first or a further row with this request and label."""
        return _digest(self.request_hash(label), copy)

    def seed(self, label: Label, copy: int = 1) -> int:
        """Return the row's own seed, or else the one that belongs to `key`."""
        if "seed" in self.row.options:
            return self.video.request.seed
        return int(_digest("+".join(self.people), self.video.request.prompt, label, copy), 16) % _SEEDS

    def to_task(self, key: str, seed: int, inherited_file: str = "") -> Task:
        """Return the row's task."""
        file = self.file or inherited_file or f"{'+'.join(self.people)[:_NAME_CHARS]}-{key[:_NAME_DIGITS]}{SUFFIX}"
        return Task(self.index, key, file, replace(self.video, request=replace(self.video.request, seed=seed)))


class _KnownRow(NamedTuple):
    """The stored record of a row without a file name. Its request and its cells are hashes."""

    request: str
    key: str
    seed: int
    cells: matching.Cells
    file: str = ""  # the name that it has taken over from the video of a rejected version

    def to_json(self) -> dict[str, object]:
        """Return the stored form. It omits an empty `file`, which earlier releases cannot read."""
        return {name: value for name, value in self._asdict().items() if name != "file" or value}


class RowKeys:
    """Turns the rows of one job into tasks. Its methods can raise StorageError."""

    def __init__(self, destination: Destination, inventory: Inventory) -> None:
        self._destination = destination
        self._inventory = inventory
        self._changed: dict[People, list[_KnownRow]] = {}
        self._predecessors: Mapping[int, Task] = {}

    def keep_files_of(self, tasks: Mapping[int, Task]) -> None:
        """Let the rows keep the file names of these tasks, by index, even if `assign` gives them other keys."""
        self._predecessors = tasks

    def assign(self, rows: Sequence[CheckedRow]) -> list[Task]:
        """Return the rows' tasks. If several rows fit an earlier video equally well, the first one gets it."""
        named = [row for row in rows if row.file]
        unnamed = [row for row in rows if not row.file]
        return [*self._assign_by_file_name(named), *self._assign_by_cells(unnamed)]

    def store(self) -> None:
        """Write the rows' current cells to the destination."""

        def write(people: People) -> None:
            self._destination.remember_rows(people, [each.to_json() for each in self._changed[people]])

        in_parallel(write, self._changed)

    def _assign_by_cells(self, rows: Sequence[CheckedRow]) -> list[Task]:
        """Match rows with the destination's records of the same people, and note the changed records for `store`."""
        rows_by_people = defaultdict(list)
        for row in rows:
            rows_by_people[row.people].append(row)
        stored = dict(zip(rows_by_people, in_parallel(self._destination.known_rows, rows_by_people)))
        unrecorded = [row for people in rows_by_people if not stored[people] for row in rows_by_people[people]]
        migrated = self._migrate_records(unrecorded)

        tasks = []
        for people, their_rows in rows_by_people.items():
            stored_records = [_KnownRow(**record) for record in stored[people]]
            earlier = stored_records or migrated[people]
            records = _match_records(their_rows, earlier, self._inventory)
            records = list(map(self._with_inherited_file, their_rows, records, strict=False))
            tasks += [row.to_task(record.key, record.seed, record.file) for row, record in zip(their_rows, records)]

            # A row that has left the table keeps its record as long as the destination knows its video.
            current_keys = {record.key for record in records}
            removed = [record for record in earlier if record.key not in current_keys]
            records += [record for record in removed if record.key in self._inventory.videos]
            if records != stored_records:
                self._changed[people] = records
        return tasks

    def _with_inherited_file(self, row: CheckedRow, record: _KnownRow) -> _KnownRow:
        predecessor = self._predecessors.get(row.index)
        if predecessor is None or predecessor.key == record.key or self._inventory.has(record.key):
            return record
        return record._replace(file=predecessor.file)

    def _assign_by_file_name(self, rows: Sequence[CheckedRow]) -> Iterator[Task]:
        names = {row.file for row in rows}
        for row in rows:
            label = row.file
            moved = self._inventory.receipt_at(row.file)  # the delivery record of the video that is there now
            if moved and moved.file not in names and moved.key == row.key(moved.file):
                label = moved.file  # The user has moved the video, and has corrected its name in the table.
                names.add(label)
            yield row.to_task(row.key(label), row.seed(label))

    def _migrate_records(self, rows: Sequence[CheckedRow]) -> dict[People, list[_KnownRow]]:
        """Recover the known rows of a destination that release 0.6.0 wrote, which has an empty batch id.

        That release stored no such records, but its keys follow from the cells in its results table.
        """
        known: dict[People, list[_KnownRow]] = defaultdict(list)
        table = self._destination.path(TABLE)
        if not rows or self._destination.batch_id() != "" or not storage.exists(table):
            return known

        # Index the rows by the people, prompt and seed that the results show. None stands for any seed.
        requests: dict[tuple[str, str, int | None], dict[str, CheckedRow]] = defaultdict(dict)
        for row in rows:
            request = row.video.request
            seeds = [request.candidate(number).seed for number in range(request.candidates)]
            for seed in seeds if "seed" in row.row.options else [None]:
                requests["+".join(row.people), request.prompt, seed][row.request_hash()] = row

        # Compute the key that each old result would have had, and keep it if the destination has that video.
        copies: Counter[str] = Counter()
        for result in filter(results.is_first_format, storage.iter_table(table)):
            cells = results.copied_cells(result)
            people = result["people"]
            prompt = result["prompt"]
            for digest, row in (requests[people, prompt, None] | requests[people, prompt, result["seed"]]).items():
                copies[row.request_hash(cells)] += 1
                copy = copies[row.request_hash(cells)]
                key = row.key(cells, copy)
                if key in self._inventory.videos:
                    known[row.people].append(_KnownRow(digest, key, row.seed(cells, copy), matching.hash_cells(cells)))
        return known


def _match_records(rows: Sequence[CheckedRow], earlier: Sequence[_KnownRow], inventory: Inventory) -> list[_KnownRow]:
    """Return each row's current record, with the key and seed of the earlier record that matches it, if any."""
    rows_by_request = defaultdict(list)
    earlier_by_request = defaultdict(list)
    for row in rows:
        rows_by_request[row.request_hash()].append(row)
    for each in earlier:
        earlier_by_request[each.request].append(each)

    taken = {each.key for each in earlier}
    copies: Counter[str] = Counter()
    known = {}
    for request, equal in rows_by_request.items():
        cells = [matching.hash_cells(row.row.columns) for row in equal]
        before = earlier_by_request[request]
        pairs = _pair(cells, before, inventory) if before else {}
        for place, row in enumerate(equal):
            if place in pairs:
                known[row.index] = before[pairs[place]]._replace(cells=cells[place])
            else:
                known[row.index] = _KnownRow(request, *_allocate_key_and_seed(row, copies, taken), cells[place])
    return [known[row.index] for row in rows]


def _pair(cells: Sequence[matching.Cells], earlier: Sequence[_KnownRow], inventory: Inventory) -> dict[int, int]:
    earlier_cells = [each.cells for each in earlier]
    return matching.match_rows(cells, earlier_cells, lambda index: inventory.is_touched(earlier[index].key))


def _allocate_key_and_seed(row: CheckedRow, copies: Counter[str], taken: Collection[str]) -> tuple[str, int]:
    """Return an unused key and its seed. `copies` counts identical rows, so that each gets its own video."""
    labelled = row.request_hash(row.label)
    while True:
        copies[labelled] += 1
        key = row.key(row.label, copies[labelled])
        if key not in taken:
            return key, row.seed(row.label, copies[labelled])


def _digest(*values: object) -> str:
    return storage.sha256_bytes(json.dumps(values, sort_keys=True, default=str).encode())[:32]
