"""The deletion service, which puts the steps of each request in order.

A DELETE first stores a *take-down* in the database, which stops all use of the person, photo or video. It then copies
that record to the run directory, so that it survives the restore of a backup, and finally removes the files. The
dispatcher calls `Deleter.resume_all` regularly, which finishes interrupted deletions.

- A *cascade* also deletes the videos that contain a photo or a video.
- *Lifting* a photo's take-down allows the photo again.
- A request is *deferred* if the run is unreadable and its person was not enrolled over HTTP, because only the run names
  the owner of such a person. The request is stored unchecked, and is applied or dropped once the run is readable.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import sqlalchemy as sa
from fastapi.concurrency import run_in_threadpool

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.people.privacy import _linked_denials
from magicid.people.privacy.blocks import id_hash
from magicid.people.privacy.taken_down import person_key, photo_key
from magicid.runs.directory import Run
from magicid.runs.layout import ID_PATTERN
from magicid.storage import errors as storage_errors
from serve.catalog import Refused
from serve.database import Database
from serve.deletion.media import Item, MediaDeletion, Outcome
from serve.deletion.people import RESUME_AFTER_S, PersonDeletion, Removed, Status
from serve.deletion.removal import Failures, remove_linked_copies, remove_queued_files
from serve.enrolment.photo_check import PhotoVerdict
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.deletion_requests import receipt
from serve.records.deletion.record import TakeDown, label_key
from serve.records.deletion.removals import EXPIRED, Removal
from serve.records.deletion.sender import AdminsTakeDown, Sender
from serve.records.deletion.take_downs import TakenDown, check_not_taken_down, is_source_gone
from serve.records.enrolment_photos import NewPhoto, Photo, PhotoStore
from serve.records.enrolment_rows import Enrolment, UnknownPhoto
from serve.records.enrolments import EnrolmentStore
from serve.records.jobs import JobStore
from serve.records.tenants import TenantStore
from serve.run_people import NotDeletable, Ownership, find_deletable
from serve.schema import Target
from serve.settings import ServeSettings
from serve.slow_work import Overloaded, WorkQueue
from serve.tables import deferred_take_downs, deletion_requests, removals, take_downs

_REMOVAL_WAIT_S = 25.0  # A removal that would take longer is left to the dispatcher.
_LONGEST_FOLDER_NAME = 255


class Postponed(Exception):
    """The storage failed, but the request is stored. The dispatcher or a repeated request continues it."""


class Deleter:
    """Takes items down, lifts take-downs and removes files. Its methods raise StorageError or a SQLAlchemy error.

    A removal waits for its tenant's turn in `queue`. If that is overloaded, the dispatcher removes the files later.

    Args:
        catalog_s: The seconds for which API processes cache the catalog. A person's deletion waits this long.
    """

    def __init__(
        self,
        settings: ServeSettings,
        database: Database,
        jobs: JobStore,
        tenants: TenantStore,
        enrolments: EnrolmentStore,
        photos: PhotoStore,
        catalog_s: float,
    ) -> None:
        self._settings = settings
        self._database = database
        self._run = Run(settings.adapters)
        self._jobs = jobs
        self._take_downs = jobs.take_downs
        self._enrolments = enrolments
        self._photos = photos
        self._people = PersonDeletion(self._run, settings, database, jobs, tenants, enrolments, catalog_s)
        self._new_media_deletion = partial(MediaDeletion, self._run, database, jobs, enrolments, photos)

    is_source_gone = staticmethod(is_source_gone)

    async def delete_person(
        self, sender: Sender, requested_id: str, idempotency_key: str | None, queue: WorkQueue
    ) -> tuple[str, Status, Removed]:
        """Delete a person. Return their owner's id for them, and the results. Raises NotDeletable or Postponed."""
        name, remove_data = await run_in_threadpool(self._take_down_person, sender, requested_id, idempotency_key)
        removed = Removed()
        status: Status = "pending"
        with suppress(Overloaded):
            status = await queue.run(sender.tenant, partial(remove_data, removed), _REMOVAL_WAIT_S)
        return name, status, removed

    async def delete_photo(
        self, sender: Sender, requested_id: str, name: str, queue: WorkQueue, *, cascade: bool
    ) -> Outcome:
        """Delete a photo by its name or SHA-256. Raises NotDeletable, UnknownPhoto, TrainingInProgress or Postponed."""
        items, outcome = await run_in_threadpool(self._take_down_photo, sender, requested_id, name, cascade=cascade)
        if not items:
            raise UnknownPhoto("the identity has no photo with this name", "GET /v1/identities/{id} lists its photos")
        await self._record_and_remove(items, queue)
        return outcome

    async def delete_video(self, sender: Sender, video_id: str, queue: WorkQueue, *, cascade: bool) -> Outcome:
        """Delete a video. Raises NotFound or Postponed."""
        media = self._new_media_deletion(sender, cascade)
        items = [await run_in_threadpool(media.find_video, video_id)]
        outcome = await run_in_threadpool(media.take_down, items)
        await self._record_and_remove(items, queue)
        return outcome

    def lift_take_down(self, sender: Sender, requested_id: str, name: str) -> str:
        """Lift a photo's take-down, and return its SHA-256. Raises NotDeletable, UnknownPhoto or AdminsTakeDown."""
        person = self._find_person(sender, requested_id)
        for deferred in self._take_downs.deferred.find(person.identity_id):
            self._apply_deferred(deferred)  # If it were applied later, it would undo the lift.

        matches = self._find_photo_take_downs(person, name)
        if not matches:
            raise UnknownPhoto("no photo with this name was taken down", "give its earlier name or its SHA-256")
        latest = max(matches, key=lambda take_down: take_down.at)

        self._take_downs.lift(sender, person.identity_id, latest.item)
        self._take_downs.copy_to_run(self._run.location, item=latest.item)
        return str(latest.photo_sha256)

    def admit_upload(
        self, sender: Sender, enrolment: Enrolment, photo: Photo, verdict: PhotoVerdict, *, lifts: bool = True
    ) -> str:
        """Store the row of a photo whose file is already written. Remove the file of a rejected or replaced photo.

        Args:
            lifts: Whether the upload lifts the photo's take-down, if the sender may do that. Otherwise the upload is
                rejected if a photo with the same content or the same name is taken down.

        Returns:
            The code that rejects the upload, or "" if it was stored.
        """
        identity_id = enrolment.identity_id
        person_hash = person_key(enrolment.tenant, identity_id)
        key = photo_key(person_hash, photo.sha256)
        if lifts:
            admit = partial(self._take_downs.lift, sender, identity_id, key)
        else:
            admit = partial(_check_upload_allowed, enrolment, photo.name, photo.sha256)

        try:  # `put` calls `admit` inside its transaction.
            is_stored, unused_uri = self._photos.put(identity_id, photo, verdict.fingerprint, verdict.thumbnail, admit)
            code = "" if is_stored else "duplicate_photo"
        except AdminsTakeDown, TakenDown:
            code = "photo_taken_down"
            unused_uri = photo.uri

        if unused_uri:
            self.remove_upload(unused_uri)
        self._take_downs.copy_to_run(self._run.location, item=key)
        return code

    def replace_uploads(self, enrolment: Enrolment, names: Sequence[str], new: Sequence[NewPhoto]) -> str:
        """Exchange the named photos for new ones whose files are already written, and remove the unused files.

        Returns:
            The code that rejects all new photos, because one is taken down, or "" if they were stored.
        """

        def admit(photo: Photo, connection: sa.Connection) -> None:
            _check_upload_allowed(enrolment, photo.name, photo.sha256, connection)

        try:
            unused_uris = self._photos.replace(enrolment.identity_id, names, new, admit)
            code = ""
        except TakenDown:
            unused_uris = [each.photo.uri for each in new]
            code = "photo_taken_down"
        for uri in unused_uris:
            self.remove_upload(uri)
        return code

    def is_taken_down(self, enrolment: Enrolment, name: str, sha256: str) -> bool:
        """Return whether a take-down is in force for an enrolled person's photo with this name or this content."""
        with self._database.reading() as connection:
            try:
                _check_upload_allowed(enrolment, name, sha256, connection)
            except TakenDown:
                return True
        return False

    def remove_upload(self, uri: str) -> None:
        """Remove a replaced or rejected upload from the run and from its linked runs. Raises StorageError."""
        storage.remove(self._run.path(uri))
        with suppress(StorageError):  # A replaced photo then stays in the queue of removals.
            if remove_linked_copies(self._run.location, uri):
                self._jobs.removals.finish([Removal(id=uri, in_run=True, uris=[uri])])

    def check_allowed(self, target: Target) -> None:
        """Raise Refused for a person who is taken down, and StorageError while a photo's take-down is deferred."""
        if not target.identity_id:
            return
        deferred = self._take_downs.deferred.find(target.identity_id)
        deferred = [request for request in deferred if request.sender.acts_for(target.owner)]
        deletes_person = any(not request.photo for request in deferred)
        if deletes_person or self._take_downs.people.has(target.identity_id):
            raise Refused(f"{target.identity_id} was deleted", "choose another model from GET /v1/models")
        if deferred:  # The photo's videos are not known yet.
            raise StorageError("the take-down of a photo waits for the storage", "retry in a minute")

    def count_unfinished(self) -> dict[str, int]:
        """Return the number of rows that wait at each step of a deletion, for the metrics."""
        count = sa.select(sa.func.count())
        queries = {
            "lookup": count.select_from(deferred_take_downs),
            "record": count.select_from(take_downs).filter_by(in_run=False),
            "removal": count.select_from(removals),
            "person": count.select_from(deletion_requests),
        }
        with self._database.reading() as connection:
            return {step: connection.execute(query).scalar_one() for step, query in queries.items()}

    def resume_all(self) -> None:
        """Continue every unfinished deletion of the endpoint and of the run. Their errors are logged."""
        failures = Failures()

        # Store the take-downs that an outage has kept from the database or from the run.
        for deferred in self._take_downs.deferred.find():
            with failures.log_and_continue():
                self._apply_deferred(deferred)
        overdue_at = self._enrolments.clock() - RESUME_AFTER_S
        with failures.log_and_continue():
            self._take_downs.copy_to_run(self._run.location)
        with failures.log_and_continue():
            _linked_denials.share_all(self._run.location, compares_content=False)

        # Delete the people whose requests are overdue in the database, or pending in the run.
        for request in self._take_downs.people.unfinished():
            if request.requested_at <= overdue_at:
                with failures.log_and_continue():
                    self._people.carry_out(request, Removed(), is_resumed=True)
        with failures.log_and_continue():
            sweep.resume_all(self._run.location)

        # Remove the queued files, and the database's copies of deleted rows.
        remove_queued_files(self._settings, self._jobs, failures)
        self._database.erase_deleted_rows()  # This covers deletions by command, and those of single photos.

    def _find_enrolled(self, sender: Sender, requested_id: str) -> Ownership | None:
        """Return the person with this id who was enrolled over HTTP, if any. This needs only the database."""
        enrolment = self._enrolments.find(requested_id, sender.tenant, admin=sender.admin)
        return Ownership(enrolment.identity_id, {enrolment.tenant}, enrolled_as=enrolment.name) if enrolment else None

    def _find_person(self, sender: Sender, requested_id: str) -> Ownership:
        """Return a person whom the sender may delete, from the database or else from the run. Raises NotDeletable."""
        return self._find_enrolled(sender, requested_id) or find_deletable(self._run, self._jobs, requested_id, sender)

    def _find_photo_take_downs(self, person: Ownership, name: str) -> list[TakeDown]:
        """Return the take-downs of the person's photos with this name, or else with this SHA-256."""
        matches: list[TakeDown] = []
        for owner in person.owners:
            person_hash = person_key(owner, person.identity_id)
            by_name = self._take_downs.find(label=label_key(person_hash, name))
            matches += by_name or self._take_downs.find(item=photo_key(person_hash, name))
        return matches

    def _take_down_person(
        self, sender: Sender, requested_id: str, idempotency_key: str | None
    ) -> tuple[str, Callable[[Removed], Status]]:
        """Deny a person and record that. Return the owner's id for them, and the function that removes their data.

        If the request repeats the deletion of a person who is gone, that function resumes the earlier deletion. A
        repetition is recognised by its receipt, which is a hash of the tenant, the id and any idempotency key.
        """
        key_receipt = receipt(sender.tenant, requested_id, idempotency_key) if idempotency_key else None
        deleted_hashes = self._enrolments.hashes.holders([key_receipt]) if key_receipt else set()
        deferred = Deferred(sender, requested_id, receipt=key_receipt)

        # A known key is never deferred: its deletion is already stored, and the id may belong to another person by now.
        with nullcontext() if deleted_hashes else self._defer_on_outage(deferred):
            try:
                person = self._find_person(sender, requested_id)
            except NotDeletable:
                deleted_hashes = deleted_hashes or self._people.find_earlier_deletions(sender, requested_id)
                if not deleted_hashes:
                    raise
                if key_receipt:
                    self._enrolments.hashes.add_to_holders(deleted_hashes, key_receipt)
                return requested_id, partial(self._people.resume, sender, requested_id, deleted_hashes)
            if deleted_hashes and id_hash(person.identity_id) not in deleted_hashes:  # The id has been reused.
                return requested_id, partial(self._people.resume, sender, requested_id, deleted_hashes)
            request = self._people.take_down(sender, person, key_receipt)

        with suppress(StorageError):  # `carry_out` tries again, and deletes the videos before it reports the error.
            self._people.mark_deleted(request)

        def carry_out(removed: Removed) -> Status:
            status = self._people.carry_out(request, removed)
            self._people.hide_other_tenants_batches(sender, request.identity_id, removed)
            return status

        return request.name, carry_out

    def _take_down_photo(
        self, sender: Sender, requested_id: str, name: str, *, cascade: bool
    ) -> tuple[list[Item], Outcome]:
        """Take the matching photos down in the database. Return them, and the videos that contain them."""
        media = self._new_media_deletion(sender, cascade)
        deferred = Deferred(sender, requested_id, name, cascade)
        enrolled = self._find_enrolled(sender, requested_id)
        with nullcontext() if enrolled else self._defer_on_outage(deferred):
            person = enrolled or find_deletable(self._run, self._jobs, requested_id, sender)
            items = media.find_photos(person, name)
        outcome = media.take_down(items)
        if not enrolled:  # This request may repeat one from an outage.
            self._take_downs.deferred.remove(deferred)
        return items, outcome

    @contextmanager
    def _defer_on_outage(self, request: Deferred) -> Iterator[None]:
        """Store a request and raise Postponed if the block cannot read the run to look up its item."""
        try:
            yield
        except StorageError as error:
            if len(request.identity_id) > _LONGEST_FOLDER_NAME or not re.fullmatch(ID_PATTERN, request.identity_id):
                raise  # No person can have this id.
            self._take_downs.deferred.add(request)
            raise Postponed(
                "the storage is unavailable, but the request is stored, and applies if this key may delete the item: "
                "repeat it for the result"
            ) from error

    def _apply_deferred(self, request: Deferred) -> None:
        """Turn a deferred request into an ordinary take-down, or drop it if the endpoint would have rejected it."""
        with suppress(NotDeletable):
            person = find_deletable(self._run, self._jobs, request.identity_id, request.sender)
            if request.photo:
                media = self._new_media_deletion(request.sender, request.cascade)
                items = media.find_photos(person, request.photo)
                media.take_down(items)
            else:  # The request is overdue at once, because no API process is carrying it out.
                self._people.take_down(request.sender, person, request.receipt, age_s=RESUME_AFTER_S)
        self._take_downs.deferred.remove(request)

    async def _record_and_remove(self, items: Sequence[Item], queue: WorkQueue) -> None:
        """Write the records of denied items to the run, and remove their files. Raises Postponed."""
        failures = Failures()
        records = [item.record for item in items]
        for record in records:
            await self._copy_record_to_run(record, failures)
        for record in records:
            remove = partial(remove_queued_files, self._settings, self._jobs, failures, record.item)
            with suppress(Overloaded):
                await queue.run(record.tenant, remove, _REMOVAL_WAIT_S)
        if failures.first_error:
            problem = "the item is no longer served, but the storage failed during its deletion"
            raise Postponed(f"{problem}: repeat the request")

    async def _copy_record_to_run(self, record: TakeDown, failures: Failures) -> None:
        """Write a take-down to the run. Log an error, and add it to `failures` if the client should retry."""
        attempt = Failures()
        with attempt.log_and_continue():
            await run_in_threadpool(self._take_downs.copy_to_run, self._run.location, item=record.item)
        error = attempt.first_error
        # Without enrolment, the run may be read-only. Such an endpoint must still be able to delete its videos.
        needs_writable_run = self._settings.enrolment or record.is_photo
        if error and (needs_writable_run or storage_errors.transient(error)):
            failures.first_error = error


def _check_upload_allowed(enrolment: Enrolment, name: str, sha256: str, connection: sa.Connection) -> None:
    person_hash = person_key(enrolment.tenant, enrolment.identity_id)
    check_not_taken_down(photo_key(person_hash, sha256), label_key(person_hash, name), connection)


def remove_expired(settings: ServeSettings, jobs: JobStore) -> None:
    """Remove the videos whose retention time is over. They need no take-down."""
    expired = jobs.cleanup.expired()
    if expired:
        jobs.cleanup.forget([job.id for job in expired])
        remove_queued_files(settings, jobs, Failures(), EXPIRED)
