"""Reads the two sources of a job's people: the operator's manifest and the endpoint's enrolment queue."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from magicid.adapters import _copies
from magicid.errors import MagicIDError
from magicid.people import _consent_columns, _owners, enrolment_queue, manifests
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission, same_photos
from magicid.runs import deletions, lifecycle
from magicid.utils import ids
from ray_jobs.scheduling.roster import Roster

READERS = 16  # threads that check manifest rows against the run directory


class ManifestSource:
    """Passes a manifest's new and changed rows to `register`, with their arrival time. `people` may be empty."""

    def __init__(self, roster: Roster, people: str, register: Callable[[ManifestRow, float], None]) -> None:
        self._roster = roster
        self._accounts = roster.accounts
        self._ledger = roster.ledger
        self._run = roster.run
        self._people = people
        self._register = register
        self._fingerprint = ""

    def invalidate(self) -> None:
        """Make the next `read` read the manifest even if it is unchanged."""
        self._fingerprint = ""

    def read(self) -> None:
        """Record the consent and the rows of a changed manifest. Raises ManifestError or StorageError."""
        fingerprint = manifests.fingerprint(self._people) if self._people else ""
        if fingerprint == self._fingerprint:
            return
        refusals = permission.read(self._run.location, self._roster.refusals)
        limits = self._accounts.recipe.identities
        rows, unreadable = _consent_columns.read_rows(self._people, refusals, list(self._ledger.records), limits)
        rows, skipped = _owners.admit(self._run, rows, self._roster.manifest_key, dict(self._ledger.records))
        for row in skipped:  # Unlike `reject_rows`, this logs every row, so that no withdrawal is overlooked.
            if row not in self._accounts.rejected:
                self._accounts.reject(row.kind, row.name, MagicIDError(row.problem, row.action))
        self._roster.refusals = permission.note(self._run.location, rows, limits)
        self._accounts.reject_rows([row for row in unreadable if not self._roster.refusals.is_deleted(row.name)])
        new = [row for row in rows if self._roster.rows.get(row.id) != row]
        # Distinct arrival times preserve the manifest's order among rows that are read together.
        now = self._accounts.clock()
        with ThreadPoolExecutor(READERS) as readers:
            list(readers.map(self._register, new, [now + number * 1e-6 for number in range(len(new))]))
        denied = (row.id for row in new if self._roster.refusals.denial_reason(row.id) is not None)
        copies = _copies.warnings_for_all(self._run.location, denied)
        for remark in (*same_photos.remarks({row.id: row.photos for row in rows}), *copies):
            self._accounts.display.say(remark, "yellow")
        self._fingerprint = fingerprint  # set last, so that a read that a storage error interrupted is repeated

    def settle_unlisted(self) -> None:
        """Mark the unfinished people who were removed from the manifest as failed. Call this after the first reading.

        An enrolled person without a row waits, until the endpoint writes the row again or cancels the training. The
        people of other manifests wait for their own job.
        """
        owners = {row.owner for row in self._roster.rows.values()}
        others = 0
        for record in [record for record in self._ledger.records.values() if record.state in lifecycle.UNFINISHED]:
            name = record.identity_id
            if name in self._roster.rows:
                continue
            needs_manifest = bool(self._people) and not ids.is_enrolled(name)
            if needs_manifest and _owners.is_from_manifest(record, self._roster.manifest_key, owners):
                problem = f"no usable row of the manifest names {name} any more"
                self._accounts.failed(name, MagicIDError(problem, "add the row again to resume"))
            else:  # a running identity would count towards quotas
                self._ledger.apply(name, lifecycle.Requeued())
                others += needs_manifest
        if others:
            action = "submit those manifests to resume them, or stop them with `magicid cancel`"
            self._accounts.display.say(f"{others} people of other manifests keep waiting: {action}", "yellow")


class QueueSource:
    """Follows the rows of the people who were enrolled over HTTP."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._accounts = roster.accounts
        self._ledger = roster.ledger
        self._run = roster.run
        self._queue = enrolment_queue.QueueReader(roster.run)

    def read(self) -> None:
        """Register the new rows of the enrolment queue, and cancel the trainings that a later revision replaces.

        A row that is replaced after its training has published waits instead, so that the evaluation is not lost.
        """
        rows, unreadable = self._queue.read()
        self._accounts.reject_rows(unreadable)
        for name, row in rows.items():
            record = self._ledger.records.get(name)
            if record and row.training_revision > record.revision and not record.has_published:
                self._accounts.cancelled(name)
        for name in [name for name in self._roster.rows if name not in rows and ids.is_enrolled(name)]:
            del self._roster.rows[name]
            if self._roster.is_wanted(name):  # only a command cancels, so the person waits for the row to return
                self._ledger.apply(name, lifecycle.Requeued())
        new = [row for row in rows.values() if self._roster.rows.get(row.id) != row and not self._has_ended(row)]
        refusals = permission.read(self._run.location, only=[row.id for row in new]) if new else self._roster.refusals
        for row in new:
            if refusals.is_deleted(row.id):  # the endpoint wrote the row after the deletion, or a backup restored it
                deletions.request(self._run, row.id)
            else:
                self._roster.register(row, self._accounts.clock())

    def _has_ended(self, row: ManifestRow) -> bool:
        """Return whether the training that an enrolled row asks for has ended, and only its removal is outstanding."""
        record = self._ledger.records.get(row.id)
        return bool(record and record.state not in lifecycle.UNFINISHED and record.revision >= row.training_revision)
