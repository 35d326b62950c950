"""The deletion service, which puts the steps of each request in order."""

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
from magicid.people.privacy.blocks import id_hash
from magicid.people.privacy.taken_down import person_key, photo_key
from magicid.runs.directory import Run
from magicid.runs.layout import ID_PATTERN
from magicid.storage import errors as storage_errors
from serve.catalog import Refused
from serve.database import Database
from serve.deletion.media import Item, MediaDeletion, Outcome
from serve.deletion.people import RESUME_AFTER_S, PersonDeletion, Removed, Status
from serve.deletion.removal import Failures, remove_files
from serve.enrolment.photo_check import Verdict
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.deletion_requests import receipt
from serve.records.deletion.record import label_key
from serve.records.deletion.removals import EXPIRED, Removal
from serve.records.deletion.sender import AdminsTakeDown, Sender
from serve.records.deletion.take_downs import TakenDown, check_not_taken_down, is_source_gone
from serve.records.enrolment_photos import Photo, PhotoStore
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
        self._media = partial(MediaDeletion, self._run, database, jobs, enrolments, photos)

    is_source_gone = staticmethod(is_source_gone)

    async def delete_person(
        self, sender: Sender, requested_id: str, idempotency_key: str | None, queue: WorkQueue
    ) -> tuple[str, Status, Removed]:
        """Delete a person. Return their owner's id for them, and the results. Raises NotDeletable or Postponed."""
        name, remove = await run_in_threadpool(self._take_down_person, sender, requested_id, idempotency_key)
        removed = Removed()
        with suppress(Overloaded):
            return name, await queue.run(sender.tenant, partial(remove, removed), _REMOVAL_WAIT_S), removed
        return name, "pending", removed

    async def delete_photo(
        self, sender: Sender, requested_id: str, name: str, queue: WorkQueue, *, cascade: bool
    ) -> Outcome:
        """Delete a photo by its name or SHA-256. Raises NotDeletable, UnknownPhoto, TrainingInProgress or Postponed."""
        items, outcome = await run_in_threadpool(self._take_down_photo, Deferred(sender, requested_id, name, cascade))
        if not items:
            raise UnknownPhoto("the identity has no photo with this name", "GET /v1/identities/{id} lists its photos")
        await self._record_and_remove(items, queue)
        return outcome

    async def delete_video(self, sender: Sender, video_id: str, queue: WorkQueue, *, cascade: bool) -> Outcome:
        """Delete a video. Raises NotFound or Postponed."""
        media = self._media(sender, cascade)
        items = [await run_in_threadpool(media.find_video, video_id)]
        outcome = await run_in_threadpool(media.take_down, items)
        await self._record_and_remove(items, queue)
        return outcome

    def lift(self, sender: Sender, requested_id: str, name: str) -> str:
        """Lift a photo's take-down, and return its SHA-256. Raises NotDeletable, UnknownPhoto or AdminsTakeDown."""
        person = self._find_person(sender, requested_id)
        store = self._take_downs
        for deferred in store.deferred.find(person.identity_id):  # If settled later, they would undo the lift.
            self._settle(deferred)
        named = [
            take_down
            for holder in (person_key(owner, person.identity_id) for owner in person.owners)
            for take_down in store.find(label=label_key(holder, name)) or store.find(item=photo_key(holder, name))
        ]
        if not named:
            raise UnknownPhoto("no photo with this name was taken down", "give its earlier name or its SHA-256")
        last = max(named, key=lambda each: each.at)
        store.lift(sender, person.identity_id, last.item)
        store.copy_to_run(self._run.location, item=last.item)
        return str(last.photo_sha256)

    def admit_upload(
        self, sender: Sender, enrolment: Enrolment, photo: Photo, verdict: Verdict, *, lifts: bool = True
    ) -> str:
        """Store an upload's row, and remove a replaced file. Return a rejection's code, if any.

        Args:
            lifts: Whether to lift the photo's take-down. Otherwise one of its content or of its name rejects it.
        """
        identity_id = enrolment.identity_id
        holder = person_key(enrolment.tenant, identity_id)
        item = photo_key(holder, photo.sha256)
        if lifts:
            admit = partial(self._take_downs.lift, sender, identity_id, item)
        else:
            admit = partial(check_not_taken_down, item, label_key(holder, photo.name))
        try:
            is_stored, unused = self._photos.put(identity_id, photo, verdict.fingerprint, verdict.thumbnail, admit)
            code = "" if is_stored else "duplicate_photo"
        except (AdminsTakeDown, TakenDown):
            code = "photo_taken_down"
            unused = photo.uri
        if unused:
            storage.remove(self._run.path(unused))
            self._jobs.removals.finish([Removal(unused, True, [unused])])
        self._take_downs.copy_to_run(self._run.location, item=item)
        return code

    def check_allowed(self, target: Target) -> None:
        """Raise Refused for a person who is taken down, and StorageError while a photo's take-down is deferred."""
        if not target.identity_id:
            return
        deferred = self._take_downs.deferred.find(target.identity_id)
        deferred = [each for each in deferred if each.sender.acts_for(target.owner)]
        if any(not each.photo for each in deferred) or self._take_downs.people.has(target.identity_id):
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
        for deferred in self._take_downs.deferred.find():
            with failures.logged():
                self._settle(deferred)
        overdue_at = self._enrolments.clock() - RESUME_AFTER_S
        with failures.logged():
            self._take_downs.copy_to_run(self._run.location)
        for request in self._take_downs.people.unfinished():
            if request.requested_at <= overdue_at:
                with failures.logged():
                    self._people.carry_out(request, Removed(), is_resumed=True)
        with failures.logged():
            sweep.resume_all(self._run.location)
        remove_files(self._settings, self._jobs, failures)
        self._database.erase_deleted_rows()  # This covers deletions by command, and those of single photos.

    def _find_enrolled(self, sender: Sender, requested_id: str) -> Ownership | None:
        enrolment = self._enrolments.find(requested_id, sender.tenant, admin=sender.admin)
        return Ownership(enrolment.identity_id, {enrolment.tenant}, enrolled_as=enrolment.name) if enrolment else None

    def _find_person(self, sender: Sender, requested_id: str) -> Ownership:
        return self._find_enrolled(sender, requested_id) or find_deletable(self._run, self._jobs, requested_id, sender)

    def _take_down_person(
        self, sender: Sender, requested_id: str, idempotency_key: str | None
    ) -> tuple[str, Callable[[Removed], Status]]:
        """Deny a person and record that. Return the owner's id for them, and the function that removes their data."""
        key_receipt = receipt(sender.tenant, requested_id, idempotency_key) if idempotency_key else None
        earlier = self._enrolments.hashes.holders([key_receipt]) if key_receipt else set()
        # A known key's deletion is already stored, and its id may belong to another person by now.
        with nullcontext() if earlier else self._deferring(Deferred(sender, requested_id, receipt=key_receipt)):
            try:
                person = self._find_person(sender, requested_id)
            except NotDeletable:
                person = None
                earlier = earlier or self._people.find_earlier(sender, requested_id)
                if not earlier:
                    raise
                if key_receipt:
                    self._enrolments.hashes.add_to_holders(earlier, key_receipt)
            if person is None or (earlier and id_hash(person.identity_id) not in earlier):
                return requested_id, partial(self._people.resume, sender, earlier)
            request = self._people.take_down(sender, person, key_receipt)
        with suppress(StorageError):  # `carry_out` tries again, and deletes the videos before it reports the error.
            self._people.record(request)
        return request.name, partial(self._people.carry_out, request)

    def _take_down_photo(self, request: Deferred) -> tuple[list[Item], Outcome]:
        media = self._media(request.sender, request.cascade)
        enrolled = self._find_enrolled(request.sender, request.identity_id)
        with nullcontext() if enrolled else self._deferring(request):
            person = enrolled or find_deletable(self._run, self._jobs, request.identity_id, request.sender)
            items = media.find_photos(person, request.photo)
        outcome = media.take_down(items)
        if not enrolled:  # This request may repeat one from an outage.
            self._take_downs.deferred.remove(request)
        return items, outcome

    @contextmanager
    def _deferring(self, request: Deferred) -> Iterator[None]:
        """Store a request and raise Postponed if the block cannot read the run to look up its item."""
        try:
            yield
        except StorageError as error:
            if len(request.identity_id) > _LONGEST_FOLDER_NAME or not re.fullmatch(ID_PATTERN, request.identity_id):
                raise
            self._take_downs.deferred.add(request)
            raise Postponed(
                "the storage is unavailable, but the request is stored, and applies if this key may delete the item: "
                "repeat it for the result"
            ) from error

    def _settle(self, request: Deferred) -> None:
        """Turn a deferred request into an ordinary take-down, or drop it if the endpoint would have rejected it."""
        with suppress(NotDeletable):
            person = find_deletable(self._run, self._jobs, request.identity_id, request.sender)
            if request.photo:
                media = self._media(request.sender, request.cascade)
                media.take_down(media.find_photos(person, request.photo))
            else:  # The request is overdue at once, because no API process is carrying it out.
                self._people.take_down(request.sender, person, request.receipt, age_s=RESUME_AFTER_S)
        self._take_downs.deferred.remove(request)

    async def _record_and_remove(self, items: Sequence[Item], queue: WorkQueue) -> None:
        """Write the records of denied items to the run, and remove their files."""
        failures = Failures()
        records = [item.record for item in items]
        for record in records:
            attempt = Failures()
            with attempt.logged():
                await run_in_threadpool(self._take_downs.copy_to_run, self._run.location, item=record.item)
            # Without enrolment, the run may be read-only. Such an endpoint must still be able to delete its videos.
            if attempt.first and (self._settings.enrolment or record.holder or storage_errors.transient(attempt.first)):
                failures.first = attempt.first
        for record in records:
            remove = partial(remove_files, self._settings, self._jobs, failures, record.item)
            with suppress(Overloaded):
                await queue.run(record.tenant, remove, _REMOVAL_WAIT_S)
        if failures.first:
            problem = "the item is no longer served, but the storage failed during its deletion"
            raise Postponed(f"{problem}: repeat the request")


def remove_expired(settings: ServeSettings, jobs: JobStore) -> None:
    """Remove the videos whose retention time is over. They need no take-down."""
    if expired := jobs.cleanup.expired():
        jobs.cleanup.forget([job.id for job in expired])
        remove_files(settings, jobs, Failures(), EXPIRED)
