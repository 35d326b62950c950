"""Carries out the deletion of a person at the endpoint: their files in the run, their videos and their database rows.

It follows the rule of `serve.deletion`. The stored request is removed last. If the API process fails or
dies in between, a repeated request or the dispatcher carries it out again. The run has its own request
(`magicid.runs.deletions`), which stays pending for as long as a job can write for the person.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import product
from time import sleep
from typing import Literal

from magicid.errors import MagicIDError, StorageError
from magicid.operations.deletion import sweep
from magicid.people.privacy import blocks, consent, permission, same_photos
from magicid.people.privacy.taken_down import person_key
from magicid.runs import deletions, ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from magicid.utils import ids
from magicid.videos._delivery.records import destinations_of, left_by_deletion
from serve.database import Database
from serve.deletion.removal import Failures, remove_files
from serve.enrolment import progress
from serve.enrolment.consent import refreshed
from serve.records.audit import AuditLog
from serve.records.deletion import personal_data
from serve.records.deletion.deletion_requests import DeletionRequest, receipt
from serve.records.deletion.sender import AdminsTakeDown, Sender
from serve.records.enrolment_rows import UnknownIdentity
from serve.records.enrolments import EnrolmentStore
from serve.records.jobs import JobStore
from serve.records.tenants import TenantError, TenantStore
from serve.run_people import Ownership
from serve.settings import ServeSettings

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
        destinations_not_cleared: The destinations of batches that may still hold the person's videos.
    """

    adapters: list[str] = field(default_factory=list)
    files: int = 0
    videos: int = 0
    photos_kept_with: dict[str, int] = field(default_factory=dict)
    pushed_to: list[str] = field(default_factory=list)
    destinations_not_cleared: list[str] = field(default_factory=list)


@dataclass
class PersonDeletion:
    """The steps of deleting a person.

    Attributes:
        catalog_s: The seconds for which API processes may not see a tombstone. The request denies the person
            meanwhile.
    """

    run: Run
    settings: ServeSettings
    database: Database
    jobs: JobStore
    tenants: TenantStore
    enrolments: EnrolmentStore
    catalog_s: float

    def take_down(
        self, sender: Sender, person: Ownership, key_receipt: str | None, age_s: float = 0.0
    ) -> DeletionRequest:
        """Store the receipt of the idempotency key, if there is one, and then the request, which denies the person."""
        if key_receipt:
            self.enrolments.hashes.add(person.identity_id, [key_receipt])
        name = person.enrolled_as or person.identity_id
        at = self.enrolments.clock() - age_s
        request = DeletionRequest(person.identity_id, name, sorted(person.owners), sender.tenant, sender.request_id, at)
        return self.jobs.take_downs.people.add(request)

    def record(self, request: DeletionRequest) -> None:
        """Mark the person's enrolment as deleted, even if the run is unavailable, and write their tombstone."""
        try:
            self._store_hashes(request)
        finally:
            with suppress(UnknownIdentity):
                self.enrolments.mark_deleted(request.identity_id)
        deletions.deny(self.run, request.identity_id)

    def carry_out(self, request: DeletionRequest, removed: Removed, *, is_resumed: bool = False) -> Status:
        """Carry out a stored request, add the results to `removed`, and return the deletion's status.

        Args:
            is_resumed: Whether the request's first attempt has failed, so that its client may ask again.
        """
        identity_id = request.identity_id
        failures = Failures()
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
        if is_recorded:  # The sweep removes the sources of the person's hashes.
            with failures.logged():
                self._sweep(identity_id, removed)
        file_failures = Failures()
        person = blocks.id_hash(identity_id)
        are_files_gone = remove_files(self.settings, self.jobs, file_failures, person)
        self._revoke_grants(identity_id)
        failures.raise_first()  # The enrolment's row stays, so that the reconciler stops the person's training.
        with ThreadPoolExecutor(1) as pool:  # Comparing photos may be slow, so it runs during the wait.
            comparison = pool.submit(self._with_same_photos, identity_id, records)
            sleep(self.catalog_s)
            removed.photos_kept_with |= comparison.result()
        removed.pushed_to += sweep.pushed_to(self.run.location, identity_id)
        self._discard_videos(request, removed)  # An earlier version's API process may have accepted some meanwhile.
        are_files_gone = are_files_gone and remove_files(self.settings, self.jobs, file_failures, person)
        with self.database.session() as connection:
            personal_data.remove_person(connection, identity_id)
        file_failures.raise_first()
        self._lift_photos(request)
        is_removed = self.database.erase_deleted_rows() and are_files_gone
        status: Status = self._status_in_run(identity_id) if is_removed else "pending"
        if status == "pending" or is_resumed:
            self.enrolments.hashes.add(identity_id, request.receipts())
        if is_removed:
            copies = {
                "photos_kept_with": removed.photos_kept_with,
                "pushed_to": removed.pushed_to,
                "destinations_not_cleared": removed.destinations_not_cleared,
            }
            copies = {name: value for name, value in copies.items() if value}
            self.jobs.take_downs.people.complete(request, status=status, **copies)
        return status

    def find_earlier(self, sender: Sender, requested_id: str) -> set[str]:
        """Return the id hashes of the people with this id about whose deletion the sender may ask."""
        own_receipt = receipt(sender.tenant, requested_id)
        requests = self.jobs.take_downs.people.unfinished()
        people = {blocks.id_hash(request.identity_id) for request in requests if own_receipt in request.receipts()}
        people |= self.enrolments.hashes.holders([own_receipt])
        if sender.admin:  # An admin may ask about every pending deletion.
            pending = [*(request.identity_id for request in requests), *deletions.pending(self.run)]
            people |= {blocks.id_hash(requested_id)} & {*map(blocks.id_hash, pending)}
        return people

    def resume(self, sender: Sender, id_hashes: set[str], removed: Removed) -> Status:
        """Continue these people's deletions for a repeated request, with the results of `carry_out`.

        A manifest's id can pass to another tenant's person. Their deletion is left out, although the receipt matches.
        """
        of_others = set()
        statuses = set()
        for request in self.jobs.take_downs.people.unfinished():
            person = blocks.id_hash(request.identity_id)
            if not sender.acts_for(request.tenant, *request.owners):
                of_others.add(person)
            elif person in id_hashes:
                statuses.add(self.carry_out(request, removed, is_resumed=True))
        own = [name for name in deletions.pending(self.run) if blocks.id_hash(name) in id_hashes - of_others]
        pending = [name for name in own if self._may_resume(sender, name)]
        for identity_id in pending:
            self._sweep(identity_id, removed)
        for person in id_hashes - of_others - {*map(blocks.id_hash, own)}:
            removed.destinations_not_cleared += left_by_deletion(self.run.location, person)
        return "pending" if "pending" in statuses else self._status_in_run(*pending)

    def _may_resume(self, sender: Sender, identity_id: str) -> bool:
        """Return whether the sender was party to the last deletion of this id in the audit log, or there is none."""
        log = AuditLog(self.database).read(subject=identity_id)
        last = next((entry for entry in reversed(log) if entry.action == "identity.delete"), None)
        return last is None or sender.acts_for(last.tenant, *last.detail.get("owners", []))

    def _sweep(self, identity_id: str, removed: Removed) -> None:
        """Delete the person from the run, and add the results to `removed`."""
        paths = sweep.delete(self.run.location, identity_id)
        versions = [path.rpartition("/")[2] for path in paths if path.startswith("adapters/")]
        files = len(paths) - len(versions)
        removed.adapters += versions
        removed.files += files
        self.jobs.take_downs.people.add_removed(identity_id, adapters=versions, files=files)
        removed.destinations_not_cleared += destinations_of(self.run.location, identity_id)

    def _status_in_run(self, *identity_ids: str) -> Status:
        """Return whether the run's deletion of any of these people is still pending."""
        return "pending" if any(deletions.is_pending(self.run, name) for name in identity_ids) else "complete"

    def _store_hashes(self, request: DeletionRequest) -> None:
        """Record the hashes that keep the operator's block or withdrawal in force if the person enrols again."""
        run = self.run.location
        identity_id = request.identity_id
        name = request.name
        owners = request.owners
        if enrolment := self.enrolments.find(identity_id, "", admin=True):  # This notices a withdrawal by command.
            with suppress(UnknownIdentity):
                refreshed(self.enrolments, enrolment, permission.read(run, only=[identity_id]))
        photos = same_photos.photos_of(self.run, identity_id)
        references = consent.revoked_references(run, identity_id)
        hashes = {blocks.name_hash(owner, name) for owner in owners}
        hashes |= {blocks.photo_hash(owner, photo) for owner in owners for photo in photos}
        hashes |= {blocks.reference_hash(owner, name, reference) for owner in owners for reference in references}
        self.enrolments.hashes.add(identity_id, hashes)

    def _lift_photos(self, request: DeletionRequest) -> None:
        """Let a later person with this id start without the take-downs that the request's sender may lift."""
        if ids.is_enrolled(request.identity_id):  # Such an id is never used again.
            return
        store = self.jobs.take_downs
        for holder in (person_key(owner, request.identity_id) for owner in request.owners):
            for take_down in store.find(holder=holder, lifted=False):
                with suppress(AdminsTakeDown):
                    store.lift(request.sender, request.identity_id, take_down.item)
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
        for spelling, owner in product(self.jobs.cleanup.stored_ids(request.identity_id), request.owners or [""]):
            for count in self.jobs.cleanup.discard_videos_of(spelling, owner):
                removed.videos += count
                self.jobs.take_downs.people.add_removed(request.identity_id, videos=count)

    def _revoke_grants(self, identity_id: str) -> None:
        """Revoke every tenant's permission to use the identity.

        The tenant store writes each revocation to the audit log, and clears its key cache.
        """
        for tenant in self.tenants.list():
            if ids.known_as(identity_id, tenant.grants) in tenant.grants:
                with suppress(TenantError):  # The tenant was removed in the meantime.
                    self.tenants.revoke(tenant.name, identity_id)
