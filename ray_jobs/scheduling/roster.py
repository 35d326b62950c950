"""Holds the rows of a job's people, and records new and changed rows in the ledger."""

from __future__ import annotations

from contextlib import suppress

from magicid import storage
from magicid.adapters import revisions
from magicid.adapters.refusals import errors
from magicid.errors import StorageError
from magicid.operations import _lost_versions
from magicid.people.manifests import ManifestRow
from magicid.people.privacy import permission
from magicid.runs import ledger, lifecycle
from magicid.runs._manifest_keys import manifest_key
from magicid.schema import ScoredClip
from magicid.utils import ids
from ray_jobs.clips.rows import failure
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.summary import is_published
from ray_jobs.people.row_changes import (
    another_row,
    content_sha256,
    is_as_begun,
    may_ignore_additions,
    with_retrain_overrides,
)


class Roster:
    """The state that the parts of `Arrivals` share. Change it only under the lock of `Arrivals`.

    Attributes:
        rows: the manifest rows by identity id, without deleted identities.
        in_flight: the identities in a running wave.
        refusals: the deletions and denials at the last reading of the manifest.
        manifest_key: identifies the job's manifest in the ledger.
    """

    def __init__(self, accounts: Accounts, people: str, job: str) -> None:
        self.accounts = accounts
        self.ledger = accounts.ledger
        self.run = accounts.run
        self.rows: dict[str, ManifestRow] = {}
        self.in_flight: set[str] = set()
        self.refusals = permission.Refusals(self.run.location)
        self.manifest_key = manifest_key(self.run, people)
        self._job = job

    def is_wanted(self, identity_id: str) -> bool:
        """Return whether work on a started person should continue."""
        record = self.ledger.records.get(identity_id)
        return record is not None and record.state == ledger.RUNNING

    def register(self, row: ManifestRow, now: float) -> None:
        """Record a new or changed manifest row in the ledger.

        Once work on the person has started, a change is rejected unless the row asks for a further revision.
        """
        if self.refusals.is_deleted(row.id):
            advice = "take the row out of the manifest, or give a new id"  # logged but never stored
            self.accounts.display.say(f"{row.id} was deleted from this run: {advice}", "yellow")
            return
        previous_row = self.rows.get(row.id)
        record = self.ledger.records.get(row.id)
        if record and row.training_revision > record.revision:
            if row.id not in self.in_flight:  # otherwise `Arrivals.finish_wave` calls again
                self.queue_revision(row.id, row.training_revision, now)
                self.ledger.apply(row.id, self._listed(row, record.owner, now))
            self.rows[row.id] = row
            return
        stays_done = record is not None and record.state == ledger.DONE and self._stays_done(row, record)
        self.rows[row.id] = row  # set after the storage reads, because a stored row is not checked again
        if stays_done:
            return
        if record and record.state == ledger.RUNNING and row.id in self.in_flight:
            if previous_row and content_sha256(row) != content_sha256(previous_row):
                self.accounts.reject("identity", row.id, another_row(row, "it was started"))
            return
        if previous_row and record and record.state == ledger.FAILED:
            self.reset_attempts(row.id)
        self.ledger.apply(row.id, self._listed(row, row.owner, now))
        self.ledger.apply(row.id, lifecycle.Requeued())  # a cancelled identity does not allow it

    def queue_revision(self, identity_id: str, revision: int, now: float) -> None:
        """Queue an identity for a further training. It waits like a new arrival."""
        self.reset_attempts(identity_id)
        self.ledger.apply(identity_id, lifecycle.Revised(revision, now))

    def reset_attempts(self, identity_id: str) -> None:
        """Reset the attempt counters of an identity and of its failed clips."""
        with suppress(StorageError):  # at worst, the identity has fewer attempts left
            rows = self.run.read_parts(f"scored/{identity_id}", ScoredClip)
            failed_clip_ids = {clip.clip_id for clip in rows if failure(clip)}
            for file in storage.list_files(self.run.path("attempts", self._job), ".json"):
                key = file.rsplit("/", 1)[-1].removesuffix(".json")  # <clip>, or <stage>-<identity>-<what>
                if key.rsplit("-", 1)[-1] in failed_clip_ids or f"-{identity_id}-" in key:
                    storage.remove(file)

    def _listed(self, row: ManifestRow, owner: str, now: float) -> lifecycle.Listed:
        key = "" if ids.is_enrolled(row.id) else self.manifest_key
        return lifecycle.Listed(owner, row.priority, row.deadline, row.training_revision, now, key)

    def _stays_done(self, row: ManifestRow, record: ledger.Record) -> bool:
        """Return whether a finished identity is left as it is.

        The result is False only if the person still consents, and their missing version can be published again from
        its stored weights. Missing consent, any other missing version, and a row that has changed since training are
        reported to the user.
        """
        row = with_retrain_overrides(row, self.run, record.revision)
        if (reason := self.refusals.denial_reason(row.id)) is not None:
            self.accounts.reject("identity", row.id, errors(self.run.location, {row.id: reason})[row.id])
        elif not self._has_adapter(record):
            if record.adapter and _lost_versions.find_source(self.run, row.id, record.adapter):
                # Early releases recorded the publication only as the state, which is about to change.
                published = lifecycle.Published(record.adapter, record.revision, record.promoted, record.sft_fallback)
                self.ledger.apply(row.id, published)
                return False
            self.accounts.reject("identity", row.id, _lost_versions.missing_version(row.id, record.adapter))
        elif not (is_as_begun(row, self.run, self.ledger) or may_ignore_additions(row, self.run, self.ledger)):
            self.accounts.reject("identity", row.id, another_row(row, "its adapter was made"))
        return True

    def _has_adapter(self, record: ledger.Record) -> bool:
        """Return whether the version that was published last exists, or else any other finished one."""
        name = record.identity_id
        return is_published(self.run, name, record.adapter) or revisions.has_finished_version(self.run, name)
