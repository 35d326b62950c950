"""What a deletion counts and stores, and which of two things counts as earlier if both have the same time.

`site.a` (team-a) owns ada, and `site.root` is an admin. `COPY` is the URL of ada's first training photo, which
`animate` uses by default, and `PHOTO` that of the upload "new" of the person "42", whom `enrol` adds.
"""

from dataclasses import replace

import pytest

from magicid import storage
from magicid.people.privacy import taken_down
from serve.deletion import restore
from serve.deletion.removal import Failures
from serve.records.deletion import cascade, record, removals, take_downs
from serve.records.deletion.deferred_take_downs import Deferred
from serve.records.deletion.deletion_requests import DeletionRequest
from serve.records.deletion.sender import Sender
from serve.tables import enrolment_photos
from tests.serve.animation_bench import ADA, animate, enrol, finished
from tests.serve.calls import error_of
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import ok
from tests.serve.failing_storage import outage
from tests.serve.joined_videos import PHOTO, site
from tests.serve.take_down_log import COPY, actions

__all__ = ["site"]


def test_the_response_and_the_audit_log_count_versions_files_and_videos_separately(site):
    for revision in (2, 3):
        publish(site.run.location, "ada", "team-a", revision)
    for folder in ("training", "scored", "sent", "personal"):
        storage.write_bytes(site.run.path(folder, "ada/file.bin"), b"")
    for _ in range(2):
        finished(site, site.a)
    response = ok(site.a.delete("/v1/identities/ada"))
    detail = site.endpoint.audit.deletions_of("ada")[-1].detail
    for counts in (response, detail):
        assert (len(counts["adapters"]), counts["files"], counts["videos"]) == (3, 5, 2)
    assert set(detail) == {"owners", "status", "adapters", "files", "videos"}


def test_a_requests_totals_and_owners_add_up_and_leave_other_requests_alone(site):
    store = site.endpoint.jobs.take_downs.people
    requests = [
        DeletionRequest(name, name, ["team-a"], "root", name, 9 - at) for at, name in enumerate(("a", "m", "z"))
    ]
    for request in requests:
        store.add(replace(request, owners=[f"first owner of {request.name}"]))
    merged = store.add(requests[1])
    assert (merged.owners, actions(site).count("identity.take_down")) == (["first owner of m", "team-a"], 3)
    assert (merged.sender.admin, replace(merged, tenant="team-a").sender.admin) == (True, False)
    store.add_removed("m", adapters=["v1"], files=3)
    store.add_removed("m", files=5, videos=7)
    store.add_removed("m", adapters=["v2"])
    store.complete(merged)
    assert [request.name for request in store.unfinished()] == ["z", "a"]
    assert [store.has(name) for name in "amz"] == [True, False, True]
    for request in store.unfinished():
        store.complete(request)
    details = [site.endpoint.audit.deletions_of(name)[-1].detail for name in "amz"]
    totals = [(detail["adapters"], detail["files"], detail["videos"]) for detail in details]
    assert totals == [([], 0, 0), (["v1", "v2"], 8, 7), ([], 0, 0)]


def test_a_deferred_request_keeps_its_fields_and_is_audited_once(site):
    store = site.endpoint.jobs.take_downs.deferred
    person = Deferred(Sender("team-a", False, "request-1"), "ada", receipt="receipt")
    photo = Deferred(Sender("root", True, "request-2", "reviewer"), "bo", "1.png", cascade=True)
    for request in (person, photo, person):
        store.add(request)
    assert (store.find(), store.find("BO"), actions(site).count("take_down.defer")) == ([person, photo], [photo], 2)
    assert not person.cascade
    store.remove(person)
    assert store.find() == [photo]


@pytest.mark.parametrize(("name", "is_deferred"), [("a" * 255, True), ("a" * 256, False), ("a.b", False)])
def test_an_outage_defers_only_the_deletion_of_a_possible_id(site, tmp_path, name, is_deferred):
    with outage(tmp_path / "run"):
        assert not site.a.delete(f"/v1/identities/{name}").is_success
    assert len(site.endpoint.jobs.take_downs.deferred.find()) == is_deferred


def test_a_lift_also_ends_a_take_down_that_is_still_deferred(site, tmp_path):
    with outage(tmp_path / "run"):
        error_of(site.a.delete(COPY), 503)
    site.endpoint.deleter.lift_take_down(Sender("team-a", False, "request"), "ada", "photo-0.png")
    site.reconcile(after_s=120)
    ok(animate(site.a))


def test_videos_are_discarded_in_batches_and_each_removal_is_claimed_once(site, monkeypatch):
    monkeypatch.setattr(removals, "BATCH", 3)
    kept, *videos = (finished(site, site.a) for _ in range(8))
    with site.endpoint.database.session() as connection:
        assert removals.discard_videos(connection, [*videos, "missing"], "cause") == 7
    batches = list(site.endpoint.jobs.removals.claim_batches("cause", 4))
    assert (list(map(len, batches)), site.stored()) == ([4, 3], [kept])
    assert {(removal.id, removal.in_run) for batch in batches for removal in batch} == {(id, False) for id in videos}


@pytest.mark.parametrize(("later_s", "applies"), [(5, True), (0, True), (-1, False)])
def test_a_take_down_covers_what_was_created_up_to_its_own_time(site, later_s, applies):
    job = site.endpoint.jobs.get(site.complete(animate(site.a)), None)
    ok(site.a.delete(COPY))
    (take_down,) = site.endpoint.jobs.take_downs.find(item=record.source_key(job))
    with site.endpoint.database.reading() as connection:
        assert bool(cascade.cause_of(connection, job, {take_down.item: job.created_at + later_s})) is applies
        assert take_downs.is_source_taken_down(connection, job, take_down.at - later_s) is applies


@pytest.mark.parametrize(("later_s", "is_removed"), [(5, True), (0, True), (-1, False)])
def test_a_restore_removes_an_upload_up_to_the_time_of_its_take_down_and_warns_of_damage(site, later_s, is_removed):
    identity = site.create(site.a)
    photo = site.endpoint.photos.of(identity)[1]
    holder = taken_down.person_key("team-a", identity)
    item = taken_down.photo_key(holder, photo.sha256)
    record.write(site.run.location, record.TakeDown(item, "request", "team-a", False, 500 + later_s, holder))
    storage.write_bytes(site.run.path("taken-down/videos/damaged.json"), b"{")
    warnings = []
    with site.endpoint.database.session() as connection:
        connection.execute(enrolment_photos.update().values(created_at=500))
        removed = restore.reapply_after_restore(connection, site.run.location, warnings.append)
    assert (removed, len(site.endpoint.photos.of(identity))) == ({photo.uri} if is_removed else set(), 3 - is_removed)
    assert ["damaged.json is damaged" in warning for warning in warnings] == [True]
    assert site.endpoint.jobs.take_downs.find(in_run=False) == []


def test_a_photo_is_taken_down_by_its_name_and_by_its_content_but_no_other_is(site):
    enrol(site, new=ADA[0])
    identity = site.get()["identity"]
    (sha256,) = [photo.sha256 for photo in site.endpoint.photos.of(identity) if photo.name == "new"]
    ok(site.a.delete(PHOTO))
    enrolment = site.endpoint.enrolments.find(identity, "team-a", admin=False)

    def is_taken_down(name, content):
        return site.endpoint.deleter.is_taken_down(enrolment, name, content)

    assert all(is_taken_down(*photo) for photo in [("new", sha256), ("new", "0" * 64), ("other", sha256)])
    assert not any(is_taken_down(f"photo-{number}", str(number) * 64) for number in range(10))
    site.endpoint.deleter.lift_take_down(Sender("team-a", False, "request"), "42", "new")
    assert not is_taken_down("new", sha256)


def test_the_first_of_several_failures_is_raised():
    failures = Failures()
    for error in (KeyError("first"), OSError("second")):
        with failures.log_and_continue():
            raise error
    with pytest.raises(KeyError):
        failures.raise_first()
