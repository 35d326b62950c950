"""Checks every row of a batch, and gives each valid row a key, a seed and a file name.

None of these depends on a row's position, so reordering the rows repeats no video.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from magicid import storage
from magicid._batch.table import Row
from magicid._batch.versions import Pins
from magicid._batch.worker import Outcome, Task
from magicid._delivery.destination import Inventory
from magicid._delivery.names import SUFFIX, checked_file_name, file_key
from magicid._delivery.results import Result
from magicid._videos.checker import RequestChecker
from magicid._videos.request import PinnedVideo
from magicid.errors import AdapterError, BackboneError, IdentityError, MagicIDError, ManifestError, StorageError

_SEEDS = 10**9  # A spreadsheet shows such a number with all its digits.
_NAME_CHARS, _NAME_DIGITS = 100, 12  # of the people and of the hash in a default file name
_PENDING = Outcome("pending", "the video has not been generated yet — if no job is running, repeat the command")
_OCCUPIED = Outcome("invalid", "the destination has another file of this name — move that file, or change the name")


@dataclass(frozen=True)
class Batch:
    """A batch's rows, with the task of each valid row and the outcome of each finished row, by index in `rows`."""

    rows: Sequence[Row]
    tasks: dict[int, Task]
    outcomes: dict[int, Outcome]

    def files(self) -> dict[str, str]:
        """Return the file name of each task by its key."""
        return {task.key: task.file for task in self.tasks.values()}

    def resume(self, inventory: Inventory) -> None:
        """Finish the rows whose file or rejection the destination already holds."""
        for index, task in self.tasks.items():
            if task.key in inventory.delivered:
                self.outcomes[index] = Outcome.of(inventory.delivered[task.key])
            elif task.key in inventory.occupied:
                self.outcomes[index] = _OCCUPIED

    def missing(self) -> list[Task]:
        """Return the unfinished tasks. They are sorted by person, so that a worker seldom changes its adapters."""
        tasks = (task for index, task in self.tasks.items() if index not in self.outcomes)
        return sorted(tasks, key=lambda task: (task.people, task.index))

    def results(self) -> list[Result]:
        """Return the current result of every row, in the file's order."""
        results = []
        for index, row in enumerate(self.rows):
            task, (status, problem, receipt) = self.tasks.get(index), self.outcomes.get(index, _PENDING)
            people = task.people if task else row.identity_ids
            prompt = task.video.request.prompt if task else row.prompt
            versions = [adapter.version for adapter in task.video.adapters] if task else []
            results.append(Result(row.line, status, people, prompt, versions, problem, receipt, row.columns))
        return results


def check_rows(rows: Sequence[Row], checker: RequestChecker, pins: Pins) -> Batch:
    """Check all rows, and add their versions to `pins`. A bad row gets its outcome. Nothing is written.

    Raises:
        StorageError, BackboneError: The run or the model's description cannot be read.
    """
    checker.preload({pins.apply(name) for row in rows for name in row.people if name})
    batch = Batch(rows, {}, {})
    copies: Counter[str] = Counter()
    for index, row in enumerate(rows):
        if row.problem:
            batch.outcomes[index] = Outcome("invalid", row.problem)
            continue
        try:
            video, file = _check_request(row, checker, pins), row.file and checked_file_name(row.file)
        except (StorageError, BackboneError):
            raise
        except MagicIDError as error:
            batch.outcomes[index] = Outcome("denied" if isinstance(error, IdentityError) else "invalid", str(error))
            continue
        pins.add(row.people, video)
        # Without a file name, only the further cells tell one customer's row from an equal request of another.
        label = file or {name: cell for name, cell in row.columns.items() if cell}
        request = _digest(video.to_json(), label, "seed" in row.options)
        copies[request] += 1
        people, copy = "+".join(adapter.identity_id for adapter in video.adapters), copies[request]
        if "seed" not in row.options:
            seed = int(_digest(people, video.request.prompt, label, copy), 16) % _SEEDS
            video = replace(video, request=replace(video.request, seed=seed))
        key = _digest(request, copy)
        file = file or f"{people[:_NAME_CHARS]}-{key[:_NAME_DIGITS]}{SUFFIX}"
        batch.tasks[index] = Task(index, key, file, video)
    _reject_shared_names(batch)
    return batch


def _check_request(row: Row, checker: RequestChecker, pins: Pins) -> PinnedVideo:
    if not row.identity_ids:
        raise ManifestError("the row names no person", "write an id into the column `person`")
    people = [name and pins.apply(name) for name in row.people]
    try:
        return checker.check(people, row.prompt, row.options)
    except AdapterError as error:
        if any(name and name not in row.people and name in error.problem for name in people):
            action = "this batch began with that version; name another as ID@VERSION, or choose a new --out"
            raise AdapterError(error.problem, action) from error
        raise


def _reject_shared_names(batch: Batch) -> None:
    """Reject all rows that share a file name. If the first one won, reordering them would overwrite its video."""
    users = defaultdict(list)
    for index, row in enumerate(batch.rows):
        if index in batch.tasks:
            users[file_key(batch.tasks[index].file)].append(index)
        elif row.file and not row.problem:  # This row may have received its video before it became invalid.
            with suppress(ManifestError):
                users[file_key(checked_file_name(row.file))].append(index)
    for first, *others in users.values():
        for index in (first, *others) if others else ():
            if batch.tasks.pop(index, None):
                line = batch.rows[others[0] if index == first else first].line
                batch.outcomes[index] = Outcome("invalid", f"line {line} has the same file name — change one of them")


def _digest(*values: object) -> str:
    return storage.sha256_bytes(json.dumps(values, sort_keys=True, default=str).encode())[:32]
