"""The steps of `magicid migrate`. Each can be interrupted, and repeating the command continues it.

A first look at the files stops the command if the new run would lose a last copy. The runs are then linked and their
denials merged, before any photo or adapter is copied. While the command holds the new run's migration lease, no
deletion there can complete, so a copy that overtakes a deletion is swept afterwards.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.operations.deletion import sweep
from magicid.operations.deletion.paths import list_folders
from magicid.people.privacy import _linked_denials, permission
from magicid.runs import _links, deletions, layout, ledger
from magicid.runs.lease import Lease
from serve.backup import create, database_copy, files
from serve.run_migration import accounts, queued_videos, successor
from serve.run_migration.accounts import Stores
from serve.run_migration.evidence import Evidence
from serve.run_migration.mirror import Mirror, OnLoss
from serve.run_migration.pair import LEASE_S, Pair, link, set_role
from serve.schema import Job
from serve.settings import ServeSettings

_PROGRESS_S = 5.0
_NO_DATABASE = (
    "warning no database is used, so a running endpoint goes unnoticed: "
    "if one serves this run, add its data=FOLDER or database=URL"
)

Report = Callable[[str], None]


@dataclass
class Result:
    """What a pass has done, or would do.

    Attributes:
        copied: The numbers of copied `files` and `bytes`, and of `removed` files.
        people: Everyone's state in a successor. It is empty for a move.
        stranded_videos: The problem of each queued video that a successor cannot generate, by id.
        lost: The files that the old run has lost or damaged, and that the new run had.
        unverified: The adapters' weights of which the new run has no copy that matches their manifest.
        is_estimate: Whether nothing was changed.
    """

    copied: Counter[str] = field(default_factory=Counter)
    people: list[successor.Person] = field(default_factory=list)
    stranded_videos: dict[str, str] = field(default_factory=dict)
    has_switched: bool = False
    lost: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)
    on_loss: OnLoss = "stop"
    is_estimate: bool = False

    @property
    def has_stopped(self) -> bool:
        """Whether the operator must first decide about the lost files."""
        return bool(self.lost) and self.on_loss == "stop"


def estimate(pair: Pair, settings: ServeSettings, report: Report, on_loss: OnLoss = "stop") -> Result:
    """Return what `migrate` would copy, remove and train, without changing either run. Raises MagicIDError."""
    if pair.has_switched:
        return Result(has_switched=True, is_estimate=True)
    with accounts.open_stores(settings, is_dry_run=True) as stores:
        return _copy(pair, stores, report, on_loss, lease=None)


def migrate(
    pair: Pair,
    settings: ServeSettings,
    report: Report,
    *,
    switch: bool = False,
    allow_missing: bool = False,
    on_loss: OnLoss = "stop",
) -> Result:
    """Bring the new run up to date, unless the result `has_stopped`.

    Args:
        settings: The old endpoint's settings.
        switch: Whether to make the new run the active one afterwards, if no person, adapter or queued video is missing.
        allow_missing: Whether to switch in that case too.
        on_loss: What to do with the new run's copies of the files that the old run has lost.

    Raises:
        LeaseError: Another migration is running, or a job is running during a switch.
        StorageError: A copy failed, the database is not the run's, or the endpoint is running during a switch.
    """
    if pair.has_switched:
        if pair.old_links.role == "leaving":
            set_role(pair.old, "standby")
        _merge_denials(pair)
        sweep.resume_all(pair.new.location)
        return Result(has_switched=True)

    with ExitStack() as stack:
        stores = stack.enter_context(accounts.open_stores(settings))
        if not stores:
            report(_NO_DATABASE)
        if switch and stores:
            database_copy.check_unused(stores.database)
        if not pair.new.has(_links.FILE):  # Otherwise the lease would make the folder look like another run.
            link(pair)
        elif on_loss == "stop" and (planned := _copy_files(pair, stores, report, on_loss, lease=None)).has_stopped:
            return planned
        lease = _take_migration_lease(pair, report)
        stack.callback(lease.release)
        link(pair)
        for run in (pair.old, pair.new) if switch else ():
            stack.callback(Lease.take(run, LEASE_S, report).release)

        if stores:
            stores.take_downs.copy_to_run(pair.old.location)
        _merge_denials(pair)
        result = _copy(pair, stores, report, on_loss, lease)
        if switch and not result.has_stopped:
            _switch(pair, stores, result, allow_missing)
    sweep.resume_all(pair.new.location)  # The leases have kept the deletions in all linked runs pending.
    return result


def _merge_denials(pair: Pair) -> None:
    """Merge the linked runs' denials, and request the deletions that the new run still needs."""
    pending = deletions.pending(pair.old)  # The old run's tables, which are copied next, may still name these people.
    for identity_id in pending:
        deletions.deny(pair.old, identity_id)
    _linked_denials.share_all(pair.old.location)
    # An earlier release deletes from one run only, and leaves no request.
    is_deleted = permission.read_deletions(pair.new.location).is_deleted
    stored = {layout.person_of_entry(name) for _, name in list_folders(pair.new, layout.PERSONAL_FOLDERS)}
    for identity_id in {*pending, *filter(is_deleted, stored)}:
        deletions.request(pair.new, identity_id)


def _take_migration_lease(pair: Pair, report: Report) -> Lease:
    action = "let it finish, and repeat the command"
    try:
        lease = Lease.take(pair.new, LEASE_S, report, folder=_links.FOLDER)
    except LeaseError as error:
        raise LeaseError(f"another migration is writing to {pair.new.location}", action) from error
    if _links.read(pair.old.location).role != pair.old_links.role:
        lease.release()
        raise LeaseError("another command has just switched the runs", action)
    return lease


def _copy(pair: Pair, stores: Stores | None, report: Report, on_loss: OnLoss, lease: Lease | None) -> Result:
    """Copy what has changed. Without the migration's lease, only count it."""
    if pair.recipe is None:
        records = ledger.read(pair.old)  # It is read first, because files are written before the records about them.
        result = _copy_files(pair, stores, report, on_loss, lease)
        if lease:
            _replace_ledger(pair, records)
        return result

    if lease:
        successor.write_settings(pair, pair.recipe)
    result = _copy_files(pair, stores, report, on_loss, lease)
    refusals = permission.read(pair.old.location)
    rows = successor.Successor(pair, pair.recipe, stores, refusals, is_dry_run=lease is None)
    result.people = rows.update(_progress("people", report, lease))
    for person in result.people:
        result.copied += person.copied + Counter(removed=len(person.obsolete))
    return result


def _copy_files(pair: Pair, stores: Stores | None, report: Report, on_loss: OnLoss, lease: Lease | None) -> Result:
    evidence = Evidence(pair, permission.read(pair.old.location), accounts.discarded_uploads(stores) if stores else ())
    changes = Mirror(pair, evidence, on_loss, is_dry_run=lease is None).update(
        _progress("files and folders", report, lease)
    )
    return Result(
        changes.counts, lost=changes.lost, unverified=changes.unverified, on_loss=on_loss, is_estimate=lease is None
    )


def _progress(unit: str, report: Report, lease: Lease | None) -> Callable[[int, int], None]:
    """Return a function that reports progress every few seconds, and stops a pass that has lost its lease."""
    reported_at = time.monotonic()

    def on_progress(finished: int, total: int) -> None:
        nonlocal reported_at
        if lease:
            lease.check()
        if finished == total or time.monotonic() > reported_at + _PROGRESS_S:
            reported_at = time.monotonic()
            report(f"{finished} of {total} {unit} are {'up to date' if lease else 'checked'}")

    return on_progress


def _replace_ledger(pair: Pair, records: Mapping[str, ledger.Record]) -> None:
    """Write the old run's records. Only a deletion removes one, and a job would train a person without one again."""
    run = pair.new
    is_deleted = permission.read_deletions(pair.old.location).is_deleted
    own = {}
    with suppress(StorageError):  # A damaged copy is replaced.
        own = dict(ledger.read(run))
    create.write_ledger(run.location, [record for name, record in {**own, **records}.items() if not is_deleted(name)])
    for name in storage.list_names(run.path("ledger")):
        if f"ledger/{name}" != create.LEDGER:
            storage.remove(run.path("ledger", name))


def _switch(pair: Pair, stores: Stores | None, result: Result, allow_missing: bool) -> None:
    """Make the new run the active one. Until that is complete, the endpoint refuses both runs."""
    videos: list[Job] = []
    if pair.recipe and stores:
        videos, result.stranded_videos = queued_videos.resolve(stores, pair.new, pair.recipe)
    misses_people = any(person.would_be_missed for person in result.people)
    if not allow_missing and (misses_people or result.unverified or result.stranded_videos):
        return
    files.for_each(partial(successor.copy_aliases, pair), [person.identity_id for person in result.people])

    if stores:
        database_copy.check_unused(stores.database)
    if pair.recipe and stores and pair.old_links.role == "active":  # Later, the database may follow the new ledger.
        accounts.settle(stores, pair.old)
    set_role(pair.old, "leaving")
    if pair.recipe and stores:
        accounts.follow(stores, pair.new)
        queued_videos.store(stores.database, videos)
    set_role(pair.new, "active")
    set_role(pair.old, "standby")
    result.has_switched = True
