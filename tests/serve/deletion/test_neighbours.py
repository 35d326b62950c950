"""A deletion changes only its own rows, although the keys of other rows sort before and after theirs.

`site.a` (team-a) owns ada. `create` enrols a person with the photos 0.jpg to 2.jpg, and `animate` requests a video from
ada's first training photo, whose URL is `COPY`.
"""

import math
import uuid
from dataclasses import replace

import pytest
import sqlalchemy as sa

from magicid.people.privacy import consent, permission
from magicid.runs import deletions, tombstones
from magicid.runs._deletion_notes import note_old_versions
from serve.deletion.people import Removed
from serve.enrolment.consent import sync_from_run
from serve.records.deletion import cascade, personal_data, record, removals, take_downs
from serve.records.deletion.deletion_requests import DeletionRequest
from serve.records.deletion.sender import Sender
from serve.schema import Source
from serve.tables import outbox
from tests.serve.animation_bench import animate
from tests.serve.enrolment_bench import ok
from tests.serve.joined_videos import site

__all__ = ["site"]


def test_only_one_persons_upload_is_discarded(site):
    people = sorted(site.create(site.a, name) for name in "123")
    hashes = sorted(photo.sha256 for photo in site.endpoint.photos.of(people[1]))
    with site.endpoint.database.session() as connection:
        assert [removals.discard_upload(connection, people[1], hashes[1], "cause") for _ in range(2)] == [True, False]
    remaining = [sorted(photo.sha256 for photo in site.endpoint.photos.of(person)) for person in people]
    assert remaining == [hashes, hashes[::2], hashes]


def test_only_one_persons_rows_and_webhooks_are_removed(site):
    people = sorted(site.create(site.a, name) for name in "123")
    with site.endpoint.database.session() as connection:
        required = {column.name: column.type.python_type() for column in outbox.c if not column.nullable}
        connection.execute(sa.insert(outbox), [required | {"id": name, "job_id": name} for name in people])
        assert personal_data.stored_ids(connection, people[1].upper()) == {people[1]}
        personal_data.remove_person(connection, people[1])
        assert sorted(connection.scalars(sa.select(outbox.c.job_id))) == people[::2]
    assert [site.endpoint.enrolments.has(person) for person in people] == [True, False, True]


def test_a_take_down_and_its_lift_apply_to_one_item_of_a_request(site):
    store = site.endpoint.jobs.take_downs
    job = site.endpoint.jobs.get(site.complete(animate(site.a)), None)
    key = record.source_key(job)

    def take_down(*items):
        for item in items:
            with store.adding(record.TakeDown(item, "request", "team-a", cascade=False)):
                pass
        with site.endpoint.database.reading() as connection:
            return take_downs.is_source_gone(connection, job)

    assert (take_down("0" * 64, "f" * 64), take_down(key)) == (False, True)
    store.lift(Sender("team-a", False, "lift"), "ada", key)
    assert ([each.item for each in store.find(lifted=True)], take_down()) == ([key], False)


def test_a_continuation_needs_its_own_source_video(site):
    job = site.endpoint.jobs.get(site.complete(animate(site.a)), None)
    requests = [replace(job.request, source=Source("video", name, "", "")) for name in ("a", job.id, "z")]
    with site.endpoint.database.reading() as connection:
        gone = [take_downs.is_source_gone(connection, replace(job, request=request)) for request in requests]
    assert gone == [True, False, True]


def test_a_cascade_covers_the_videos_in_every_status_but_failed(site):
    job = site.endpoint.jobs.get(site.complete(animate(site.a)), None)
    cascades = {record.source_key(job): job.created_at}
    statuses = ["queued", "in_progress", "completed", "failed"]
    with site.endpoint.database.reading() as connection:
        covered = [each for each in statuses if cascade.cause_of(connection, replace(job, status=each), cascades)]
    assert covered == statuses[:3]


@pytest.mark.parametrize(
    ("actor", "is_revoked"),
    [("operator", True), ("admin:root", True), ("tenant:team-z", True), ("tenant:team-a", False)],
)
def test_the_database_keeps_a_reference_that_anyone_but_the_owner_has_revoked(site, actor, is_revoked):
    identity = site.create(site.a, photos=0)
    store = site.endpoint.enrolments

    def synchronize():
        return sync_from_run(store, store.find(identity, "", admin=True), permission.read(site.run.location))

    before = store.hashes.of(identity)
    assert (synchronize().consent_status, store.hashes.of(identity)) == ("granted", before)
    consent.withdraw(site.run.location, identity, actor=actor)
    assert (synchronize().consent_status, store.hashes.of(identity) != before) == ("withdrawn", is_revoked)
    consent.grant(site.run.location, identity, "form-18")
    assert (synchronize().consent_status, synchronize().consent) == ("granted", "form-18")


@pytest.mark.parametrize("other", ["team-a", "team-b"])
def test_a_repeated_request_continues_no_other_persons_deletion(site, other):
    ok(site.a.delete("/v1/identities/ada"))
    site.endpoint.jobs.take_downs.people.add(DeletionRequest("bruno", "bruno", [other], other, "request", math.inf))
    deletions.request(site.run, "bruno")
    note_old_versions(site.run, "bruno", "s3://videos")
    sender = Sender("team-a", False, "repeat")
    removed = Removed()
    assert site.endpoint.deleter._people.resume(sender, "ada", {tombstones.id_hash("ada")}, removed) == "complete"
    assert (removed, site.run.has("adapters/bruno")) == (Removed(), True)


@pytest.mark.parametrize("admin", ["root", "zoe"])
def test_an_admin_repeats_a_photos_take_down_only_to_add_authority_or_a_cascade(site, admin):
    def is_effective(tenant, cascade):
        sender = Sender(tenant, tenant == admin, uuid.uuid4().hex)
        items, _ = site.endpoint.deleter._take_down_photo(sender, identity, "1.jpg", cascade=cascade)
        site.endpoint.deleter.resume_all()
        return bool(items)

    identity = site.create(site.a)
    requests = [("team-a", False), ("team-a", False), (admin, False), (admin, False), (admin, True), ("team-a", True)]
    assert [is_effective(*request) for request in requests] == [True, False, True, False, True, False]
