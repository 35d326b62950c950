"""Carries out the deletion of a person at the endpoint: their files in the run, their videos and their database rows.

It follows the rule of `serve.deletion`. The stored request is removed last. If the API process fails or
dies in between, a repeated request or the dispatcher carries it out again. The run has its own request
(`magicid.runs.deletions`), which stays pending for as long as a job can write for the person.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from time import sleep
from typing import Any, Literal

import sqlalchemy as sa

from magicid import ids, storage
from magicid.deletion import sweep
from magicid.errors import MagicIDError, StorageError
from magicid.people import blocks, consent, permission, same_photos
from magicid.people.taken_down import person_key
from magicid.runs import deletions, ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from serve import run_people
from serve.deletion.media import Item, MediaDeletion
from serve.deletion.removal import Failures, remove_files
from serve.enrolment import progress
from serve.enrolment.consent import refreshed
from serve.records.audit import AuditLog
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.deletion_requests import DeletionRequest, DeletionRequestStore
from serve.records.deletion.sender import Sender
from serve.records.deletion.take_downs import AdminsTakeDown
from serve.records.enrolment_rows import UnknownIdentity
from serve.records.enrolments import EnrolmentStore
from serve.records.jobs import JobStore
from serve.records.tenants import TenantError, TenantStore

Status = Literal["pending", "complete"]
RESUME_AFTER_S = 30.0  # A younger request is left to its API process, which reports what it has removed.


@dataclass
class Removed:
    """What a deletion has removed, and which copies it has left.

    Attributes:
        adapters: The adapter versions.
        files: The number of other files, folders and tables of the run.
        videos: The number of videos, of all tenants.
        photos_kept_with: For each other person of any tenant who has some of the same photos, their number.
        pushed_to: The locations to which the person's adapters were pushed.
    """

    adapters: list[str] = field(default_factory=list)
    files: int = 0
    videos: int = 0
    photos_kept_with: dict[str, int] = field(default_factory=dict)
    pushed_to: list[str] = field(default_factory=list)


def receipt(tenant: str, name: str, *idempotency_key: str) -> str:
    """Return the hash under which a tenant can ask about a deletion, when no row names the person any more."""
    return storage.sha256_json([tenant, "deletion", ids.key(name), *idempotency_key])


def receipts_of(request: DeletionRequest) -> set[str]:
    """Return the receipts of the caller and of the owners, for the identity id and for the owners' id."""
    by_name = {receipt(owner, request.name) for owner in request.owners}
    return by_name | {receipt(tenant, request.identity_id) for tenant in (*request.owners, request.tenant)}


@dataclass
class Deleter:
    """Carries out and resumes deletions. Its methods raise StorageError or a SQLAlchemy error.

    Attributes:
        clips_location: The folder or URL where videos are stored.
        catalog_s: The seconds for which API processes may not see a tombstone. The request denies the person
            meanwhile.
    """

    run: Run
    clips_location: str
    catalog_s: float
    requests: DeletionRequestStore
    jobs: JobStore
    tenants: TenantStore
    enrolments: EnrolmentStore
    audit: AuditLog

    def record(self, request: DeletionRequest) -> None:
        """Deny the enrolment of a stored request's person, even if the run is unavailable, and write the tombstone."""
        try:
            self._store_hashes(request)
        finally:
            with suppress(UnknownIdentity):
                self.enrolments.mark_deleted(request.identity_id)
        deletions.deny(self.run, request.identity_id)

    def media(self, sender: Sender, *, cascade: bool) -> MediaDeletion:
        """Return a request to take down a photo or a video of this endpoint."""
        return MediaDeletion(self.jobs, self.enrolments, self.audit, sender, cascade)

    def find_copies(self, request: MediaDeletion, identity_id: str, owners: Iterable[str], name: str) -> list[Item]:
        """Call `MediaDeletion.find_photos` for a manifest's person, whose photos are the job's copies."""
        copies = {owner: run_people.photo_hashes(self.run, self.jobs, identity_id, owner) for owner in owners}
        return [item for owner in copies for item in request.find_photos(identity_id, owner, copies[owner], name)]

    def settle(self, deferred: Deferred) -> None:
        """Turn a deferred request into an ordinary take-down, or drop it if the endpoint would have rejected it."""
        sender = deferred.sender
        found = run_people.find_owners(self.run, self.jobs, deferred.identity_id, sender)
        if found and sender.may_delete(found.owners):
            name, owners = found.identity_id, sorted(found.owners)
            if deferred.photo:
                request = self.media(sender, cascade=deferred.cascade)
                request.deny(self.find_copies(request, name, owners, deferred.photo))
            else:
                self.enrolments.hashes.add(name, [deferred.receipt] if deferred.receipt else [])
                overdue_at = self.enrolments.clock() - RESUME_AFTER_S  # No API process is carrying it out.
                self.requests.add(DeletionRequest(name, name, owners, sender.tenant, sender.request_id, overdue_at))
        self.jobs.take_downs.deferred.remove(deferred)

    def remove_files(self, failures: Failures, cause: str = "") -> bool:
        """Call `serve.deletion.removal.remove_files` for this endpoint."""
        return remove_files(self.jobs.removals, self.run.location, self.clips_location, failures, cause)

    def carry_out(self, request: DeletionRequest, removed: Removed, *, is_resumed: bool = False) -> Status:
        """Carry out a stored request, add the results to `removed`, and return the deletion's status.

        Args:
            is_resumed: Whether the request's first attempt has failed, so that its client may ask again.
        """
        identity_id, failures = request.identity_id, Failures()
        with failures.logged():
            self.record(request)
        is_recorded = failures.first is None
        with failures.logged():
            self._discard_videos(request, removed)
        records: dict[str, Record] = {}
        with suppress(StorageError):  # A damaged ledger must not keep the person's photos in the run.
            records = ledger.read(self.run)
        if ids.is_enrolled(identity_id) and (record := records.get(identity_id)):
            with suppress(MagicIDError):  # This charges the GPU time that the reconciler has not seen yet.
                progress.apply(self.enrolments, self.run, record, [])
        if is_recorded:  # The sweep erases the sources of the person's hashes.
            with failures.logged():
                self.sweep(identity_id, removed)
        file_failures, person = Failures(), blocks.id_hash(identity_id)
        are_files_gone = self.remove_files(file_failures, person)
        self._revoke_grants(identity_id)
        failures.raise_first()  # The enrolment's row stays, so that the reconciler stops the person's training.
        with ThreadPoolExecutor(1) as pool:  # Comparing photos may be slow, so it runs during the wait.
            comparison = pool.submit(self._with_same_photos, identity_id, records)
            sleep(self.catalog_s)
            removed.photos_kept_with |= comparison.result()
        removed.pushed_to += sweep.pushed_to(self.run.location, identity_id)
        self._discard_videos(request, removed)  # An earlier version's API process may have accepted some meanwhile.
        are_files_gone = are_files_gone and self.remove_files(file_failures, person)
        self.jobs.forget_person(identity_id)
        file_failures.raise_first()
        self._lift_photos(request)
        is_erased = self.requests.erase_deleted_rows() and are_files_gone
        status: Status = self.status_in_run(identity_id) if is_erased else "pending"
        if status == "pending" or is_resumed:
            self.enrolments.hashes.add(identity_id, receipts_of(request))
        if is_erased:
            self.requests.remove(identity_id, partial(self._write_audit_entry, request, status, removed))
        return status

    def sweep(self, identity_id: str, removed: Removed) -> None:
        """Delete the person from the run, and add the results to `removed`."""
        paths = sweep.delete(self.run.location, identity_id)
        versions = [path.rpartition("/")[2] for path in paths if path.startswith("adapters/")]
        files = len(paths) - len(versions)
        removed.adapters += versions
        removed.files += files
        self.requests.add_removed(identity_id, adapters=versions, files=files)

    def status_in_run(self, *identity_ids: str) -> Status:
        """Return whether the run's deletion of any of these people is still pending."""
        return "pending" if any(deletions.is_pending(self.run, name) for name in identity_ids) else "complete"

    def resume_all(self) -> None:
        """Continue every unfinished take-down, and the run's pending deletions. Their errors are logged."""
        failures = Failures()
        for deferred in self.jobs.take_downs.deferred.find():
            with failures.logged():
                self.settle(deferred)
        overdue_at = self.enrolments.clock() - RESUME_AFTER_S
        with failures.logged():
            self.jobs.take_downs.copy_to_run(self.run.location)
        for request in self.requests.unfinished():
            if request.requested_at <= overdue_at:
                with failures.logged():
                    self.carry_out(request, Removed(), is_resumed=True)
        with failures.logged():
            sweep.resume_all(self.run.location)
        self.remove_files(failures)
        self.requests.erase_deleted_rows()  # This covers deletions by command, and those of single photos.

    def _store_hashes(self, request: DeletionRequest) -> None:
        """Record the hashes that keep the operator's block or withdrawal in force if the person enrols again."""
        run, identity_id, name, owners = self.run.location, request.identity_id, request.name, request.owners
        if enrolment := self.enrolments.find(identity_id, "", admin=True):  # This notices a withdrawal by command.
            with suppress(UnknownIdentity):
                refreshed(self.enrolments, enrolment, permission.read(run, only=[identity_id]))
        photos, references = same_photos.photos_of(self.run, identity_id), consent.revoked_references(run, identity_id)
        hashes = {blocks.name_hash(owner, name) for owner in owners}
        hashes |= {blocks.photo_hash(owner, photo) for owner in owners for photo in photos}
        hashes |= {blocks.reference_hash(owner, name, reference) for owner in owners for reference in references}
        self.enrolments.hashes.add(identity_id, hashes)

    def _lift_photos(self, request: DeletionRequest) -> None:
        """Let a later person with this id start without the take-downs that the request's sender may lift."""
        if ids.is_enrolled(request.identity_id):  # Such an id is never used again.
            return
        # Only an admin can have deleted another tenant's person.
        sender = Sender(request.tenant, request.tenant not in request.owners, request.request_id)
        store = self.jobs.take_downs
        for holder in (person_key(owner, request.identity_id) for owner in request.owners):
            for take_down in store.find(holder=holder, lifted=False):
                with suppress(AdminsTakeDown):
                    store.lift(sender, request.identity_id, take_down.item)
            store.copy_to_run(self.run.location, holder=holder)

    def _with_same_photos(self, identity_id: str, records: Mapping[str, Record]) -> dict[str, int]:
        """Return `same_photos.kept_with`, without reading the records of enrolled people who never had these photos."""
        if identity_id not in records:  # The ledger does not describe the run.
            return same_photos.kept_with(self.run, identity_id)
        tenants = {record.owner for name, record in records.items() if ids.is_enrolled(name)}
        holders: set[str] = set()
        for photo in same_photos.photos_of(self.run, identity_id):
            holders |= self.enrolments.hashes.holders([blocks.photo_hash(each, photo) for each in tenants])
        candidates = [name for name in records if not ids.is_enrolled(name) or blocks.id_hash(name) in holders]
        return same_photos.kept_with(self.run, identity_id, candidates)

    def _discard_videos(self, request: DeletionRequest, removed: Removed) -> None:
        for spelling, owner in product(self.jobs.stored_ids(request.identity_id), request.owners or [""]):
            for count in self.jobs.discard_videos_of(spelling, owner):
                removed.videos += count
                self.requests.add_removed(request.identity_id, videos=count)

    def _revoke_grants(self, identity_id: str) -> None:
        """Revoke every tenant's permission to use the identity.

        The tenant store writes each revocation to the audit log, and clears its key cache.
        """
        for tenant in self.tenants.list():
            if ids.known_as(identity_id, tenant.grants) in tenant.grants:
                with suppress(TenantError):  # The tenant was removed in the meantime.
                    self.tenants.revoke(tenant.name, identity_id)

    def _write_audit_entry(
        self, request: DeletionRequest, status: Status, removed: Removed, connection: sa.Connection,
        totals: Mapping[str, Any],
    ) -> None:  # fmt: skip
        detail: dict[str, Any] = {"owners": request.owners, "status": status, **totals}
        copies = {"photos_kept_with": removed.photos_kept_with, "pushed_to": removed.pushed_to}
        detail |= {name: value for name, value in copies.items() if value}
        self.audit.write(
            "identity.delete", subject=request.identity_id, tenant=request.tenant, request_id=request.request_id,
            detail=detail, connection=connection,
        )  # fmt: skip
