"""Finds the photos that a DELETE names: an upload, the job's copy for a manifest's person, or a photo that is gone."""

from __future__ import annotations

import re
from functools import partial

import sqlalchemy as sa

from magicid import storage
from magicid.people.taken_down import person_key, photo_key
from magicid.runs.directory import Run
from serve.api.call import Call
from serve.api.identities import authorize_deletion
from serve.api.model_photos import training_photo_paths
from serve.api.takedown import Item, has_more_to_delete
from serve.records import enrolment_rows, removals
from serve.records.enrolment_rows import CANCELLED, TrainingInProgress, UnknownPhoto
from serve.schema import Target
from serve.take_downs.record import TakeDown, label_key

_CANCELLED = "The training was cancelled, because one of its photos was deleted. Train again."


def find_photos(call: Call, requested_id: str, name: str, *, cascade: bool) -> list[Item]:
    """Return the photo with this name, or else the deleted and replaced photos with this name or SHA-256.

    A photo that is gone counts only if its take-down is unfinished, or if the cascade finds videos that contain it.

    Raises:
        ApiError: The identity is unknown (404), or the key is neither the owner's nor an admin's (403).
        UnknownPhoto: There is nothing to take down.
    """
    parts = call.context.parts
    if enrolment := parts.enrolments.find(requested_id, call.tenant.name, admin=call.tenant.admin):
        identity_id = enrolment.identity_id
        by_owner = {enrolment.tenant: {photo.name: photo.sha256 for photo in parts.photos.of(identity_id)}}
    else:
        identity_id, owners = authorize_deletion(call, requested_id)
        by_owner = {owner: _copies(call, identity_id, owner) for owner in owners}

    def item(owner: str, sha256: str) -> Item:
        person = person_key(owner, identity_id)
        record = TakeDown(
            photo_key(person, sha256), call.request_id, call.tenant.name, cascade, holder=person, photo_sha256=sha256,
            label=label_key(person, name),
        )  # fmt: skip
        discard = partial(_discard, call, identity_id, record, is_enrolled=enrolment is not None)
        return Item(record, identity_id, sha256, lambda job: job.target.owner == owner, discard)

    if current := [item(owner, photos[name]) for owner, photos in by_owner.items() if name in photos]:
        return current
    gone = [
        item(owner, sha256)
        for owner, photos in by_owner.items()
        for sha256 in sorted(_earlier_hashes(call, identity_id, owner, name) - set(photos.values()))
    ]
    if unfinished := [each for each in gone if has_more_to_delete(call, each)]:
        return unfinished
    raise UnknownPhoto("the identity has no photo with this name", "GET /v1/identities/{id} lists its photos")


def _copies(call: Call, identity_id: str, owner: str) -> dict[str, str]:
    """Return the SHA-256 of each of the job's copies, by file name."""
    run = Run(call.context.settings.adapters)
    paths = training_photo_paths(call, Target("", identity_id, owner=owner))
    return {
        name: storage.sha256_bytes(storage.read_bytes(run.path(uri))) for name, uri in paths.items() if run.has(uri)
    }


def _earlier_hashes(call: Call, identity_id: str, owner: str, name: str) -> set[str]:
    earlier = call.jobs.take_downs.find(label=label_key(person_key(owner, identity_id), name))
    hashes = {str(each.photo_sha256) for each in earlier} | call.jobs.lineages.photos_named(identity_id, name)
    # The search for videos also matches video ids, and the person's owner has no authority over other tenants' videos.
    return hashes | {name} if re.fullmatch("[0-9a-f]{64}", name) else hashes


def _discard(call: Call, identity_id: str, record: TakeDown, connection: sa.Connection, *, is_enrolled: bool) -> None:
    call.audit_log("photo.delete", identity_id, connection, photo_sha256=record.photo_sha256, cascade=record.cascade)
    if not is_enrolled:
        return
    enrolment = enrolment_rows.lock(connection, identity_id)
    if removals.discard_upload(connection, identity_id, str(record.photo_sha256), record.item) and enrolment.is_open:
        if not record.cascade:
            action = "wait, cancel the training, or add cascade=true, which cancels it and deletes the photo's videos"
            raise TrainingInProgress(f"the photos cannot change while the identity is {enrolment.status}", action)
        call.context.parts.enrolments.end(connection, enrolment, CANCELLED, "photo_deleted", _CANCELLED)
