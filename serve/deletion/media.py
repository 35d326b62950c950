"""Finds the photos and videos that a DELETE names, and takes them down in the database."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import sqlalchemy as sa

from magicid.people.privacy import blocks
from magicid.people.privacy.taken_down import person_key, photo_key
from magicid.runs.directory import Run
from serve.database import Database
from serve.records import enrolment_rows
from serve.records.deletion import removals
from serve.records.deletion.cascade import find_videos
from serve.records.deletion.record import TakeDown, label_key, video_key
from serve.records.deletion.sender import Sender
from serve.records.enrolment_photos import PhotoStore
from serve.records.enrolment_rows import CANCELLED, TrainingInProgress
from serve.records.enrolments import EnrolmentStore
from serve.records.job_lookup import NotFound
from serve.records.jobs import JobStore
from serve.run_people import Ownership, photo_hashes
from serve.schema import Job

_CANCELLED = "The training was cancelled, because one of its photos was deleted. Train again."


@dataclass(frozen=True)
class Item:
    """A photo or a video that a request takes down.

    Attributes:
        identity_id, part: See `cascade.find_videos`.
        discard: Deletes the item's own row and writes the audit entry, in the take-down's transaction.
    """

    record: TakeDown
    identity_id: str | None
    part: str
    discard: Callable[[sa.Connection], None]


@dataclass
class Outcome:
    """The ids of the remaining and the deleted videos that the key may see, and the number of the others."""

    shown_in: list[str] = field(default_factory=list)
    deleted_videos: list[str] = field(default_factory=list)
    unlisted_videos: int = 0


@dataclass(frozen=True)
class MediaDeletion:
    """One request to take down a photo or a video and, with `cascade`, the videos that contain it."""

    run: Run
    database: Database
    jobs: JobStore
    enrolments: EnrolmentStore
    photos: PhotoStore
    sender: Sender
    cascade: bool

    def find_video(self, video_id: str) -> Item:
        """Return a video that the sender may take down. Raises NotFound."""
        sender = self.sender
        record = TakeDown(video_key(video_id), sender.request_id, sender.tenant, self.cascade)
        try:
            job = self.jobs.get(video_id, None if sender.admin else sender.tenant)
        except NotFound:
            audit = partial(sender.audit, self.database, "video.take_down", video_id, cascade=self.cascade)
            item = Item(record, self.jobs.lineages.identity_of(video_id), video_id, audit)
            if self._has_more_to_delete(item):
                return item
            raise
        return Item(record, job.target.identity_id, job.id, partial(self._discard_videos, record, [job]))

    def find_photos(self, person: Ownership, name: str) -> list[Item]:
        """Return the photo with this name or SHA-256, or else the deleted and replaced ones that are affected."""
        return [item for owner in sorted(person.owners) for item in self._find_photos(person, owner, name)]

    def _find_photos(self, person: Ownership, owner: str, name: str) -> list[Item]:
        identity_id = person.identity_id
        if person.enrolled_as:
            photos = {photo.name: photo.sha256 for photo in self.photos.of(identity_id)}
        else:
            photos = photo_hashes(self.run, self.jobs, identity_id, owner)
        holder = person_key(owner, identity_id)
        is_enrolled = self.enrolments.has(identity_id)

        def item(sha256: str, label: str) -> Item:
            record = TakeDown(
                photo_key(holder, sha256),
                self.sender.request_id,
                self.sender.tenant,
                self.cascade,
                holder=holder,
                photo_sha256=sha256,
                label=label_key(holder, label),
            )
            discard = partial(self._discard_photo, identity_id, record, is_enrolled=is_enrolled)
            return Item(record, identity_id, sha256, discard)

        names = {sha256: each for each, sha256 in photos.items()}
        if current := name if name in photos else names.get(name):
            return [item(photos[current], current)]
        earlier = {str(each.photo_sha256) for each in self.jobs.take_downs.find(label=label_key(holder, name))}
        earlier |= self.jobs.lineages.photos_named(identity_id, name)
        if re.fullmatch("[0-9a-f]{64}", name):
            earlier.add(name)
        gone = [item(sha256, name) for sha256 in sorted(earlier - names.keys())]
        return [each for each in gone if self._is_stricter(each, owner) or self._has_more_to_delete(each)]

    def take_down(self, items: Sequence[Item]) -> Outcome:
        """Store and audit the items' take-downs, and queue their files.

        Raises:
            TrainingInProgress: A training uses the photo, and the request has no cascade.
        """
        outcome = Outcome()
        for item in items:
            with self.jobs.take_downs.adding(item.record) as connection:
                item.discard(connection)
                if self.cascade:
                    showing = self._videos_containing(item, connection)
                    self._discard_videos(item.record, showing, connection)
            if not self.cascade:  # This search need not hold up the creation of videos.
                with self.database.reading() as connection:
                    showing = self._videos_containing(item, connection)
            listed = [job.id for job in showing if self.sender.acts_for(job.tenant)]
            (outcome.deleted_videos if self.cascade else outcome.shown_in).extend(listed)
            outcome.unlisted_videos += len(showing) - len(listed)
        return outcome

    def _is_stricter(self, photo: Item, owner: str) -> bool:
        """Return whether the person had this photo, and the request adds a cascade or an admin's authority."""
        store = self.jobs.take_downs
        key = photo.record.item
        uploads = self.enrolments.hashes.of(str(photo.identity_id))
        if blocks.photo_hash(owner, photo.part) not in uploads and not store.find(item=key):
            return False
        in_force = store.find(item=key, lifted=False)
        if self.sender.tenant != owner:  # The owner could lift their own take-downs.
            in_force = [each for each in in_force if each.tenant != owner]
            if not in_force:
                return True
        return self.cascade and not any(each.cascade for each in in_force)

    def _has_more_to_delete(self, item: Item) -> bool:
        """Return whether an item that is gone leaves the sender an unfinished take-down, or videos for a cascade."""
        key = item.record.item
        store = self.jobs.take_downs
        is_repeated = any(self.sender.acts_for(earlier.tenant) for earlier in store.find(item=key))
        if is_repeated and (self.jobs.removals.has(key) or store.find(item=key, in_run=False)):
            return True
        if not (self.cascade and item.identity_id):
            return False
        with self.database.reading() as connection:
            return bool(self._videos_containing(item, connection))

    def _videos_containing(self, item: Item, connection: sa.Connection) -> list[Job]:
        """Return the videos that a cascade deletes. Only a photo gives authority over other tenants' videos."""
        videos = find_videos(connection, item.record.item, item.identity_id, item.part)
        return [job for job in videos if item.record.holder or self.sender.acts_for(job.tenant)]

    def _discard_photo(
        self, identity_id: str, record: TakeDown, connection: sa.Connection, *, is_enrolled: bool
    ) -> None:
        sha256 = str(record.photo_sha256)
        cascade = self.cascade
        self.sender.audit(self.database, "photo.delete", identity_id, connection, photo_sha256=sha256, cascade=cascade)
        if not is_enrolled:
            return
        enrolment = enrolment_rows.lock(connection, identity_id)
        if removals.discard_upload(connection, identity_id, sha256, record.item) and enrolment.is_open:
            if not self.cascade:
                problem = f"the photos cannot change while the identity is {enrolment.status}"
                action = (
                    "wait, cancel the training, or add cascade=true, which cancels it and deletes the photo's videos"
                )
                raise TrainingInProgress(problem, action)
            self.enrolments.end(connection, enrolment, CANCELLED, "photo_deleted", _CANCELLED)

    def _discard_videos(self, record: TakeDown, videos: Sequence[Job], connection: sa.Connection) -> None:
        removals.discard_videos(connection, [job.id for job in videos], record.item)
        for job in videos:
            detail = {"model": job.target.model, "status": job.status}
            self.sender.audit(self.database, "video.delete", job.id, connection, **detail)
