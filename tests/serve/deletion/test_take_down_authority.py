"""A take-down needs only the database, and only someone with at least its sender's authority lifts it.

A take-down is the step of a DELETE that denies access at once, before files are removed. With `cascade`, it covers the
videos that contain the item. `site.a` owns ada, `site.b` owns bruno, and `site.root` is an admin.

`COPY` is the URL of the first of ada's three training photos, which `animate` uses by default. `enrol_with_copies`
trains the person "42" of `site.a` on 0.jpg to 2.jpg, whose contents are "photo 0" to "photo 2". `site.stored` lists the
videos' ids, `site.traces` the files that mention a text, and `actions` the audit log's actions.
"""

from __future__ import annotations

import re

import pytest

from magicid import storage
from magicid.people.privacy import consent
from magicid.people.privacy.taken_down import load_identity
from tests.serve.animation_bench import ADA, animate, finished
from tests.serve.calls import error_of
from tests.serve.copied_photos import enrol_with_copies, sha256
from tests.serve.endpoint import BASE, publish, store_identity
from tests.serve.enrolment_bench import CONSENT, ok
from tests.serve.failing_storage import outage, refuse_removal
from tests.serve.joined_videos import KEY, Studio, site
from tests.serve.take_down_log import COPY, actions

__all__ = ["site"]


def unfinished(site):
    """Return the non-zero counts of unfinished take-downs in the metrics, by step."""
    found = re.findall(r'magicid_unfinished_take_downs{step="(\w+)"} ([1-9]\d*)', site.a.get("/metrics").text)
    return {step: int(count) for step, count in found}


def test_people_who_are_deleted_during_an_outage_stay_deleted(tmp_path, database_url):
    site = Studio(tmp_path, database=database_url)
    identity = enrol_with_copies(site).identity_id
    video = finished(site, site.a)
    consent.withdraw(site.run.location, identity, "a complaint")
    with outage(tmp_path / "run"), outage(tmp_path / "data/clips"):
        error_of(site.a.delete("/v1/identities/42"), 503)
        error_of(site.a.delete(f"/v1/videos/{video}"), 503)
        responses = [site.a.delete(f"/v1/identities/{name}", headers=KEY) for name in ("ADA", "ada", "bruno", "nobody")]
        assert len({error_of(response, 503)["message"] for response in responses}) == 1
        site.endpoint.deleter.resume_all()
    assert unfinished(site) == {"lookup": 3, "record": 1, "removal": 1, "person": 1}
    error_of(site.request_video("ada"), 403)
    ok(site.b.post("/v1/videos", json={"model": f"{BASE}:bruno", "prompt": "a person nods"}))
    site.reconcile(after_s=120)
    assert (storage.list_names(site.run.path("adapters")), unfinished(site)) == (["bruno"], {})
    assert actions(site).count("identity.delete") == 2
    error_of(site.a.post("/v1/identities", json={"id": "42", **CONSENT}), 403)
    site.create(site.a, "ada", photos=0)
    assert ok(site.a.delete("/v1/identities/ada", headers=KEY))["status"] == "complete"
    assert site.get("ada")["status"] == "created"
    site.endpoint.database.close()


@pytest.mark.parametrize("is_repeated", [True, False])
def test_a_manifests_photo_is_taken_down_during_an_outage(site, is_repeated):
    video = site.complete(animate(site.a))
    site.back_up()
    with outage(site.folder / "run"):
        error_of(site.a.delete(f"{COPY}?cascade=true"), 503)
        error_of(site.b.delete(COPY.replace("0", "1")), 503)
    error_of(site.a.get(f"/v1/videos/{video}/content"), 503)
    if is_repeated:
        ok(site.a.delete(f"{COPY}?cascade=true"))
    else:
        site.restore()
        site.reconcile()
    assert (site.stored(), animate(site.a).status_code, animate(site.a, "photo-1.png").status_code) == ([], 404, 200)


def test_only_an_admin_lifts_an_admins_take_down(tmp_path, database_url):
    site = Studio(tmp_path, database=database_url)
    person = enrol_with_copies(site)
    first, *others = (f"/v1/identities/{person.identity_id}/photos/{number}.jpg" for number in range(3))
    for path in (first, *others):
        ok(site.a.delete(path))
    ok(site.root.delete(first))
    error_of(site.root.delete(first), 404)
    assert ok(site.a.put(others[0], content="photo 0"))["code"] == "photo_taken_down"
    assert error_of(site.a.delete(f"{first}/take-down"), 403)["code"] == "not_an_admin"
    assert (load_identity(site.run.location, person.identity_id).photos, site.traces("photo 0")) == (
        person.photos[1:],
        [],
    )
    assert ok(site.root.delete(f"{first}/take-down"))["sha256"] == sha256("photo 0")
    assert ok(site.a.put(first, content="photo 0"))["accepted"]
    assert [entry.tenant for entry in site.endpoint.audit.read() if entry.action == "photo.allow"] == ["root"]

    ok(site.a.put(others[0], content="photo 1"))
    with site.endpoint.database.session() as connection:  # The migration finds the lifts of 0.4.0 by their uploads.
        connection.exec_driver_sql("alter table take_downs drop column lifted")
        connection.exec_driver_sql("alter table deletion_requests drop column signed_on_user")
        connection.exec_driver_sql("drop table deferred_take_downs")
        connection.exec_driver_sql("drop table webhook_secrets")
        connection.exec_driver_sql("update alembic_version set version_num = '0020'")
    site.endpoint.database.migrate()
    assert [each.photo_sha256 for each in site.endpoint.jobs.take_downs.find(lifted=False)] == [sha256("photo 2")]
    site.endpoint.database.close()


def test_a_cascade_reaches_a_deleted_or_replaced_photo_without_videos(site, monkeypatch):
    person = enrol_with_copies(site)
    photos = "/v1/identities/42/photos"
    with monkeypatch.context() as patch:
        refuse_removal(patch, "/uploads/")
        error_of(site.a.put(f"{photos}/0.jpg", content="another photo"), 503)
    for name in ("1.jpg", "2.jpg", "1.jpg?cascade=true", f"{sha256('photo 0')}?cascade=true"):
        ok(site.a.delete(f"{photos}/{name}"))
    error_of(site.a.delete(f"{photos}/{sha256('never uploaded')}?cascade=true"), 404)
    assert (load_identity(site.run.location, person.identity_id).photos, site.traces("photo 0")) == (
        person.photos[2:],
        [],
    )


@pytest.mark.parametrize("lost", ["data", "run"])
def test_a_mistaken_take_down_is_lifted_for_good(site, lost):
    error_of(site.a.delete(f"{COPY}/take-down"), 404)
    ok(site.a.delete(COPY))
    site.back_up()
    ok(site.a.delete(f"{COPY}/take-down"))
    site.lose(lost)
    site.restore()
    ok(animate(site.a))


def test_a_person_who_is_added_again_keeps_only_the_take_downs_of_a_higher_authority(site):
    ok(site.a.delete(COPY))
    ok(site.root.delete(COPY.replace("0", "1")))
    ok(site.a.delete("/v1/identities/ada"))
    storage.remove(site.run.path("erased"))
    store_identity(site.run.location, "ada", ADA)
    publish(site.run.location, "ada", "team-a")
    assert [animate(site.a, f"photo-{number}.png").status_code for number in range(3)] == [200, 404, 200]
    assert actions(site).count("photo.allow") == 1
