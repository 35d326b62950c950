"""A take-down is recorded first, denies its item on every path, and does not depend on the removal.

Deleting a person, photo or video has two steps: the take-down denies access, and the removal erases the data. A cascade
includes the videos that contain the item. `site.reconcile` resumes unfinished work.

`site.a` (team-a) owns ada, `site.b` (team-b) owns bruno, and `site.root` is an admin. `COPY` is the URL of the first of
ada's three training photos, which `animate` uses by default. `PHOTO` is the upload "new" of the person "42", whom
`enrol` adds. `finished` completes a video, by default of ada. `site.stored` lists the videos' ids, `site.traces` the
files that mention a text, and `actions` the audit log's actions.
"""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import sqlalchemy as sa
from PIL import Image

from benchmarks.bench_overload import copy_video
from magicid import storage
from magicid.errors import StorageError
from magicid.people.privacy import permission, taken_down
from magicid.people.privacy.taken_down import load_identity
from magicid.runs import deletions, layout
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from magicid.videos._generation.photo_cache import PhotoCache
from serve.api.videos import video_routes
from serve.backup import files
from serve.deletion import people, removal
from serve.records.deletion import record, removals
from serve.slow_work import Overloaded
from tests.serve.animation_bench import ADA, animate, enrol, extend, finished
from tests.serve.calls import error_of, post
from tests.serve.endpoint import BASE, publish, store_identity
from tests.serve.enrolment_bench import ok
from tests.serve.failing_storage import refuse_removal
from tests.serve.fake_face_reader import Faces
from tests.serve.joined_videos import PHOTO, Studio, site
from tests.serve.take_down_log import COPY, actions

__all__ = ["site"]


def test_a_clip_that_cannot_be_removed_holds_up_nothing_else(site, monkeypatch, caplog):
    stuck = finished(site, site.a)
    other = finished(site, site.a)
    with monkeypatch.context() as patch:
        refuse_removal(patch, stuck)
        error_of(site.a.delete(f"/v1/videos/{stuck}"), 503)
        error_of(site.a.delete("/v1/identities/ada"), 503)
    assert permission.is_deleted(site.run.location, "ada")
    assert [animate(site.a).status_code, site.a.get(f"/v1/videos/{stuck}/content").status_code] == [404, 404]
    assert site.traces(other) == site.traces("/ada/") == []
    assert stuck in caplog.text
    assert actions(site)[-1] == "identity.take_down"
    site.reconcile(after_s=120)
    assert (site.traces(stuck), actions(site)[-1]) == ([], "identity.delete")


def test_no_statement_grows_with_the_number_of_a_persons_videos(tmp_path, database_url):
    site = Studio(tmp_path, database=database_url)
    sizes = []
    database = site.endpoint.database
    copy_video(database, post(site.a, model=f"{BASE}:ada")["id"], range(3 * removals.BATCH))
    sa.event.listen(database.engine, "before_cursor_execute", lambda *call: sizes.append(len(call[3])))
    assert ok(site.a.delete("/v1/identities/ada"))["videos"] == 3 * removals.BATCH + 1
    assert max(sizes) < removals.BATCH + 20
    database.close()


def test_a_long_removal_resumes_behind_a_failing_file(site, monkeypatch):
    made = [finished(site, site.a) for _ in range(3)]
    monkeypatch.setattr(removal, "_BATCH", 1)
    monkeypatch.setattr(removal, "PASS_S", 0)
    assert ok(site.a.delete("/v1/identities/ada"))["status"] == "pending"
    stuck, _ = sorted(filter(site.traces, made))
    refuse_removal(monkeypatch, stuck)
    site.reconcile(after_s=120)
    assert list(filter(site.traces, made)) == [stuck]


def test_overload_and_a_database_error_only_postpone_a_removal(site, monkeypatch, caplog):
    video = finished(site, site.a, model=BASE)
    with mock.patch.object(site.endpoint.app.state.context.queues.removals, "run", side_effect=Overloaded("busy")):
        ok(site.a.delete(f"/v1/videos/{video}"))
        assert {ok(site.root.delete(f"/v1/identities/{name}"))["status"] for name in ("ada", "bruno")} == {"pending"}
    error_of(animate(site.a), 403)
    error = sa.exc.OperationalError("", {}, Exception("too many parameters"))
    monkeypatch.setattr(people, "sleep", mock.Mock(side_effect=[error, None]))
    site.reconcile(after_s=120)
    assert (len(site.endpoint.jobs.take_downs.people.unfinished()), site.traces(video)) == (1, [])
    assert "too many parameters" in caplog.text


@pytest.mark.parametrize("lost", [(), ("data",), ("run",)])
def test_a_restore_brings_back_no_photo_video_or_link(site, lost):
    enrol(site, new=ADA[0])
    (upload,) = [photo for photo in site.endpoint.photos.of(site.get()["identity"]) if photo.name == "new"]
    first = finished(site, site.a)
    kept = finished(site, site.a)
    copies = [site.complete(extend(site.a, first)), site.complete(animate(site.a, "new", "42"))]
    links = [ok(site.a.get(f"/v1/videos/{video}"))["content_url"] for video in (first, *copies)]
    site.back_up()
    for path in (PHOTO, COPY, f"/v1/videos/{first}"):
        ok(site.a.delete(f"{path}?cascade=true"))
    site.lose(*lost)
    site.restore()
    assert {site.b.get(link).status_code for link in links} == {403}
    assert [animate(site.a, "new", "42").status_code, animate(site.a).status_code] == [404, 404]
    assert (site.stored(), site.run.has(upload.uri)) == ([kept], False)
    assert (actions(site).count("video.delete"), "photo.delete" in actions(site)) == (3, True)


def test_a_photo_that_is_uploaded_again_survives_a_restore(site):
    enrol(site)
    ok(site.a.put(PHOTO, content="a photo"))
    ok(site.a.delete(f"{PHOTO}?cascade=true"))
    ok(site.a.put(PHOTO, content="a photo"))
    video = site.complete(animate(site.a, "new", "42"))
    site.back_up()
    site.restore()
    assert site.download(video)[4:8] == b"ftyp"
    ok(animate(site.a, "new", "42"))


@pytest.mark.parametrize("has_enrolment", [True, False])
def test_a_record_that_cannot_be_written_denies_at_once_and_is_written_later(tmp_path, has_enrolment):
    site = Studio(tmp_path, enrolment=has_enrolment)
    video = finished(site, site.a)
    with mock.patch.object(record, "write", side_effect=StorageError("the run is read-only", "allow writes")):
        assert site.a.delete(f"/v1/videos/{video}").status_code == (503 if has_enrolment else 200)
        error_of(site.a.delete(COPY), 503)
    assert (site.stored(), animate(site.a).status_code) == ([], 404)
    site.reconcile()
    names = [name for name in storage.list_relative(site.run.location) if name.startswith(taken_down.FOLDER)]
    assert (len(names), layout.undeclared(names)) == (2, [])
    stored = b"".join(storage.read_bytes(site.run.path(name)) for name in names).decode()
    assert not any(text in stored for text in (video, '"ada"', "photo-0.png"))


@pytest.mark.parametrize("source", ["expired video", "deleted photo", "replaced photo"])
def test_a_cascade_works_after_its_source_is_gone(tmp_path, database_url, source):
    site = Studio(tmp_path, database=database_url)
    enrol(site, new=ADA[0])
    first, *later = site.chain("new", "42")
    site.endpoint.jobs.cleanup.forget([first])
    path = f"/v1/videos/{first}"
    if source == "deleted photo":
        ok(site.a.delete(path := PHOTO))
    elif source == "replaced photo":
        ok(site.a.put(PHOTO, content="another photo"))
        path = PHOTO.replace("new", ok(site.a.get(f"/v1/videos/{later[0]}"))["contains"]["photo_sha256"])
    error_of(site.a.delete(path), 404)
    error_of(site.b.delete(f"{path}?cascade=true"), 404)
    assert ok(site.a.delete(f"{path}?cascade=true"))["deleted_videos"] == later
    error_of(site.a.delete(f"{path}?cascade=true"), 404)
    site.endpoint.database.close()


def test_a_cascade_spares_the_tenant_who_had_the_id_and_the_photo_before(site):
    video = site.complete(animate(site.a))
    storage.remove(site.run.path("adapters/ada"))
    publish(site.run.location, "ada", "team-b")
    site.run.write(identity_uri("ada"), [replace(site.run.identity("ada"), owner="team-b")], Identity)
    assert (ok(site.b.delete(f"{COPY}?cascade=true"))["unlisted_videos"], site.stored()) == (0, [video])


def test_a_photos_take_down_cancels_a_queued_training(site):
    enrol(site, new=ADA[0])
    ok(site.a.post("/v1/identities/42/train"))
    site.reconcile()
    assert "cascade=true" in error_of(site.a.delete(PHOTO), 409)["message"]
    assert "photo.delete" not in actions(site)
    ok(site.a.delete(f"{PHOTO}?cascade=true"))
    site.reconcile()
    assert (site.get()["error"]["code"], site.queue()) == ("photo_deleted", {})
    error_of(animate(site.a, "new", "42"), 404)


def test_the_photo_of_a_manifests_person_is_denied_even_to_a_running_video(site):
    site.endpoint.tenants.grant("team-b", "ada")
    error_of(site.b.delete(COPY), 403)
    accepted = animate(site.a)
    ok(site.a.delete(COPY))
    assert ok(site.a.get(f"/v1/videos/{site.complete(accepted)}"))["error"]["code"] == "source_unavailable"
    error_of(animate(site.a), 404)
    error_of(site.a.get(f"/v1/models/{BASE}:ada/photos/photo-0.png/thumbnail"), 404)
    ok(animate(site.a, "photo-1.png"))


@pytest.mark.parametrize("kind", ["photo", "video"])
def test_a_request_that_was_validated_before_a_take_down_is_denied(site, monkeypatch, kind):
    video = site.complete(animate(site.a))
    queue = video_routes._queue
    monkeypatch.setattr(
        video_routes, "_queue", lambda *call: ok(site.a.delete(f"{COPY}?cascade=true")) and queue(*call)
    )
    assert error_of(animate(site.a) if kind == "photo" else extend(site.a, video), 404)["code"] == f"{kind}_not_found"
    assert site.stored() == []


@pytest.mark.parametrize(("copies", "kept"), [([0, 1, 2, 3], [0, 2, 3]), ([1, 2, 3], [3])])
def test_a_replica_forgets_the_embedding_of_a_deleted_upload(site, copies, kept):
    identity = site.create(site.a, photos=4)
    run = site.run.location
    store_identity(run, identity, [np.full((2, 2, 3), value, np.uint8) for value in copies])
    originals = [photo.sha256 for photo in site.endpoint.photos.of(identity)]
    person = replace(site.run.identity(identity), originals=originals, references=[[value] for value in copies])
    site.run.write(identity_uri(identity), [person], Identity)
    cache = PhotoCache(run, Faces())
    cache.embeddings(identity)
    ok(site.a.delete("/v1/identities/42/photos/1.jpg"))
    cache.evict_stale()
    assert not cache._entries
    assert cache.embeddings(identity).tolist() == load_identity(run, identity).references == [[value] for value in kept]
    ok(site.a.put("/v1/identities/42/photos/again", content="photo 1"))
    assert cache.embeddings(identity).ravel().tolist() == copies
    for name in ("again?cascade=true", "0.jpg", "2.jpg", "3.jpg"):
        ok(site.a.delete(f"/v1/identities/42/photos/{name}"))
    assert cache.embeddings(identity).ravel().tolist() == kept, "clearing all uploads must not end face verification"


@pytest.mark.parametrize("order", ["asc", "desc"])
def test_a_list_continues_after_a_deleted_video(tmp_path, database_url, order):
    site = Studio(tmp_path, database=database_url)
    post(site.a, n=5)
    listed = site.stored()[:: 1 if order == "asc" else -1]
    for position in (0, 2, 4):
        ok(site.a.delete(f"/v1/videos/{listed[position]}"))
        url = f"/v1/videos?order={order}&after={listed[position]}"
        assert [video["id"] for video in ok(site.a.get(url))["data"]] == listed[position + 1 :]
        error_of(site.b.get(url), 404)
    site.endpoint.database.close()


def test_a_restore_removes_the_other_files_and_names_each_one_that_remains(site, monkeypatch):
    site.back_up()
    *stuck, other = sorted(finished(site, site.a) for _ in range(3))
    monkeypatch.setattr(files, "_AT_ONCE", 1)
    refuse_removal(monkeypatch, *stuck)
    output = site.restore(code=2)
    assert all(text in output for text in (*stuck, "was restored, but 2 of the unused files"))
    assert site.stored() == site.traces(other) == []


def test_a_restore_erases_the_other_deleted_people_behind_a_failing_one(site, monkeypatch):
    site.back_up()
    for name in ("ada", "bruno"):
        deletions.request(site.run, name)
    stuck, other = deletions.pending(site.run)
    refuse_removal(monkeypatch, f"adapters/{stuck}")
    site.restore(code=2)
    assert [site.run.has(f"adapters/{name}") for name in (stuck, other)] == [True, False]


def test_a_video_id_as_a_photos_name_reaches_no_other_tenants_videos(site):
    video = finished(site, site.root)
    continuation = site.complete(extend(site.root, video))
    error_of(site.a.delete(f"/v1/identities/ada/photos/{video}?cascade=true"), 404)
    ok(site.root.get(f"/v1/videos/{continuation}"))


@pytest.mark.parametrize("image", ["avatar", "photos/photo-0.png/thumbnail", "still"])
def test_a_small_image_waits_for_its_turn_and_is_denied_after_a_take_down_meanwhile(site, image):
    person = "ada"
    url = f"/v1/models/{BASE}:ada/{image}"
    if image == "still":
        site.store_still(person := site.enrol(site.a), 20, Image.new("RGB", (96, 96)), None)
        url = ok(site.a.get(f"/v1/identities/{person}/stills"))["data"][0]["url"]
    queue = site.endpoint.app.state.context.queues.small_images
    with mock.patch.object(queue, "run", side_effect=Overloaded("busy")):
        response = site.a.get(url)
    assert (response.status_code, "Retry-After" in response.headers) == (503, True)

    async def delete_first(tenant, work, within_s, run=queue.run):
        return await run(tenant, lambda: ok(site.a.delete(f"/v1/identities/{person}")) and work(), within_s)

    with mock.patch.object(queue, "run", delete_first):
        error_of(site.a.get(url), 404)


def test_after_a_take_down_the_other_photos_are_hashed_only_if_they_change(site):
    def listed():
        return [photo["file_id"] for photo in ok(site.a.get(f"/v1/models/{BASE}:ada/photos"))["data"]]

    ok(site.a.delete(COPY))
    with mock.patch.object(storage, "read_bytes", wraps=storage.read_bytes) as read:
        assert listed() == ["photo-1.png", "photo-2.png"]
    assert ".png" not in str(read.call_args_list)
    store_identity(site.run.location, "ada", ADA[::-1])
    assert listed() == ["photo-0.png", "photo-1.png"]


def test_a_backup_reads_only_new_records_into_one_file_and_forgets_none(site):
    made = [finished(site, site.a) for _ in range(4)]
    first = site.back_up()
    reads = []
    for video in made[:3]:
        ok(site.a.delete(f"/v1/videos/{video}"))
        with mock.patch.object(storage, "read_bytes", wraps=storage.read_bytes) as read:
            (archive,) = site.back_up().rglob("taken-down*")
        reads.append(str(read.call_args_list).count("taken-down/"))
        if video == made[1]:
            archive.write_bytes(archive.read_bytes()[:-1])
    assert reads == [1, 1, 3]
    ok(site.a.delete(f"/v1/videos/{made[3]}"))
    (last,) = site.endpoint.jobs.take_downs.find(item=record.video_key(made[3]))
    record.write(str(site.folder / "backup/permission/run"), last)  # Version 0.4.0 copied single files.
    site.lose("data", "run")
    assert "taken-down.parquet is damaged" in site.restore(first)
    assert site.stored() == []
