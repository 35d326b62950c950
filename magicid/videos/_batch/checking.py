"""Checks every row of a batch, and decides which videos are kept, new or replaced.

A batch generates one video per row of a user's table, and writes the videos to an output folder, the destination.

A valid row gets a `Task`, whose key identifies its video across jobs. A row that needs no further work gets an
`Outcome`. The `Inventory` lists the destination's earlier videos, each with the receipt that records its delivery.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from magicid.errors import AdapterError, BackboneError, IdentityError, MagicIDError, ManifestError, StorageError
from magicid.videos._batch.keys import CheckedRow, RowKeys
from magicid.videos._batch.placeholders import Placeholders, restore_braces, restore_request_braces
from magicid.videos._batch.table import Row
from magicid.videos._batch.versions import VersionPins
from magicid.videos._batch.worker import Outcome, Task
from magicid.videos._delivery.inventory import Inventory, Video
from magicid.videos._delivery.names import checked_file_name, file_key
from magicid.videos._delivery.results import Result
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.request import PinnedVideo

_PENDING = Outcome("pending", "the video has not been generated yet — if no job is running, repeat the command")
_OCCUPIED = Outcome(
    "invalid",
    "the destination has another file of this name, which a user added or changed — move that file, or change the name",
)
_LOST = "the video is no longer in the destination — move it back, or repeat the command to generate it again"
_CHANGED = "the file was changed after its delivery, so the measurements describe the original"


@dataclass(frozen=True)
class Batch:
    """A batch's rows, with the task of each valid row and the outcome of each finished row, by index in `rows`."""

    rows: Sequence[Row]
    tasks: dict[int, Task]
    outcomes: dict[int, Outcome]

    def adopt_earlier_results(self, inventory: Inventory) -> None:
        """Finish the rows whose video or rejection the destination holds, and note which videos the others replace."""
        row_files = inventory.compare({task.key: task.file for task in self.tasks.values()})
        for index, task in self.tasks.items():
            kept, replaces, is_occupied = row_files[task.key]
            if kept:
                self.outcomes[index] = Outcome.from_receipt(kept.receipt)
            elif is_occupied:
                self.outcomes[index] = _OCCUPIED
            elif replaces:
                self.tasks[index] = replace(task, replaces=replaces)

    def pending_tasks(self) -> list[Task]:
        """Return the unfinished tasks. They are sorted by person, so that a worker seldom changes its adapters."""
        tasks = (task for index, task in self.tasks.items() if index not in self.outcomes)
        return sorted(tasks, key=lambda task: (task.people, task.index))

    def results(self, inventory: Inventory) -> list[Result]:
        """Return the current result of every row, in the file's order. The inventory has all outcomes' receipts."""
        results = []
        for index, row in enumerate(self.rows):
            task = self.tasks.get(index)
            outcome = self.outcomes.get(index, _PENDING)
            result = Result(
                row.line,
                outcome.status,
                people=task.people if task else row.identity_ids,
                prompt=task.video.request.prompt if task else restore_braces(row.prompt),
                versions=task.versions if task else [],
                problem=outcome.problem,
                columns=row.columns,
                requested_file=row.file or None,
                video_seconds=float(task.video.request.seconds) if task else None,
            )
            if outcome.receipt:
                result = _with_video(result, inventory.videos[outcome.receipt.key])
            results.append(result)
        return results


def _with_video(result: Result, video: Video) -> Result:
    """Return a result with the current state of its file, which a user may have removed, moved or changed."""
    if video.path is None:
        return replace(result, status="pending", problem=_LOST)
    path = video.path.encode(errors="replace").decode()  # A user's own file name need not be valid Unicode.
    if video.copies:  # An unchanged file exists.
        return replace(result, receipt=video.receipt, path=path)
    return replace(result, receipt=replace(video.receipt, sha256=video.changed_sha256), path=path, problem=_CHANGED)


def fill_rows(
    rows: Sequence[Row], placeholders: Placeholders, checker: RequestChecker, pins: VersionPins, inventory: Inventory
) -> tuple[list[Row], list[str]]:
    """Return the rows with their placeholders filled in, and the warnings. Raises like `check_rows`.

    Release 0.6.0 had no placeholders. A row that it delivered with the literal text is not filled in, because an
    upgrade must not generate a video again.
    """
    filled = [placeholders.fill(row) for row in rows]
    warnings = [
        f"line {line}: {text} names no column, and stays as typed" for text, line in placeholders.unknown.items()
    ]

    # The receipts of 0.6.0 have no size.
    old_keys = {key for key, video in inventory.videos.items() if video.receipt.size is None and video.path}
    if not old_keys:
        return filled, warnings
    for index, row in enumerate(rows):
        if row == filled[index]:
            continue
        typed, _ = _check_row(index, row, checker, pins)
        if typed and typed.key(typed.label) in old_keys:
            filled[index] = row
            warnings.append(
                f"line {row.line}: an earlier version ignored the placeholders — delete the video to redo it"
            )
    return filled, warnings


def check_rows(
    rows: Sequence[Row], checker: RequestChecker, pins: VersionPins, keys: RowKeys, inventory: Inventory
) -> Batch:
    """Check all rows, and compare them with the destination. A bad row gets its outcome. Nothing is written.

    Raises:
        StorageError, BackboneError: The run, the destination or the model's description cannot be read.
    """
    batch = Batch(rows, tasks={}, outcomes={})
    readable = []
    for index, row in enumerate(rows):
        checked, error = _check_row(index, row, checker, pins)
        if row.problem:
            batch.outcomes[index] = Outcome("invalid", row.problem)
        elif error:
            batch.outcomes[index] = Outcome("denied" if isinstance(error, IdentityError) else "invalid", str(error))
        elif checked:
            pins.add(row.people, checked.video)
        if checked:  # A row that a filter hides takes part too, or a new row could receive its video.
            readable.append(checked)

    # Rows without a problem come first, so that they are preferred for an earlier video.
    for task in keys.assign(sorted(readable, key=lambda each: bool(each.row.problem))):
        if rows[task.index].problem:
            continue
        is_valid = task.index not in batch.outcomes
        if is_valid or inventory.has(task.key):  # A delivered video outlives its adapter version.
            batch.tasks[task.index] = task

    _reject_shared_names(batch)
    batch.adopt_earlier_results(inventory)
    return batch


def _check_row(
    index: int, row: Row, checker: RequestChecker, pins: VersionPins
) -> tuple[CheckedRow | None, MagicIDError | None]:
    """Return the checked row, or else the error that makes it invalid.

    Both are returned if only the adapter version is missing or refused, because the row may already have its video.
    """
    version_error = None
    try:
        try:
            video = _check_request(row, checker, pins)
        except AdapterError as error:
            version_error = error
            video = _with_removed_versions(row, checker, pins)
        file_name = row.file and checked_file_name(row.file)
        return CheckedRow(index, row, restore_request_braces(video), file_name), version_error
    except StorageError, BackboneError:
        raise
    except MagicIDError as error:
        if isinstance(error, IdentityError):
            return None, error
        return None, version_error or error


def _with_removed_versions(row: Row, checker: RequestChecker, pins: VersionPins) -> PinnedVideo:
    """Check a row with its people's served adapters, and return its video with the pinned versions."""
    identity_ids = [name and name.partition("@")[0] for name in row.people]
    video = checker.check(identity_ids, row.prompt, row.options, is_delivered=True)
    versions = [pins.resolve(name).partition("@")[2] for name in row.people if name]
    return replace(video, adapters=tuple(replace(each, version=pin) for each, pin in zip(video.adapters, versions)))


def _check_request(row: Row, checker: RequestChecker, pins: VersionPins) -> PinnedVideo:
    if not row.identity_ids:
        raise ManifestError("the row names no person", "write an id into the column `person`")
    people = [name and pins.resolve(name) for name in row.people]
    try:
        return checker.check(people, row.prompt, row.options)
    except AdapterError as error:
        if any(name and name not in row.people and name in error.problem for name in people):
            action = (
                "this batch began with that version; add --replace-rejected if it was rejected, "
                "approve it if it is pending, name another as ID@VERSION, or choose a new --out"
            )
            raise AdapterError(error.problem, action) from error
        raise


def _reject_shared_names(batch: Batch) -> None:
    """Reject all rows that share a file name. If the first one won, reordering them would overwrite its video."""
    rows_by_file = defaultdict(list)
    for index, row in enumerate(batch.rows):
        if index in batch.tasks:
            rows_by_file[file_key(batch.tasks[index].file)].append(index)
        elif row.file and not row.problem:  # This row may have received its video before it became invalid.
            with suppress(ManifestError):
                rows_by_file[file_key(checked_file_name(row.file))].append(index)

    for first, *others in rows_by_file.values():
        if not others:
            continue
        for index in (first, *others):
            if index in batch.tasks:
                del batch.tasks[index]
                line = batch.rows[others[0] if index == first else first].line
                batch.outcomes[index] = Outcome("invalid", f"line {line} has the same file name — change one of them")
