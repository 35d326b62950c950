"""The enrolment routes: identities, photos, consent, limits, versions, deletion and the separation of tenants.

`bench.a`, `bench.b` and `bench.root` are the clients of team-a, team-b and an admin. By default, `create` adds the
person "42" with the photos 0.jpg to 2.jpg ("photo 0" to "photo 2") and the consent reference "form-17". It returns the
id that the server generated. `enrol` also requests a training, and `get` returns the state of team-a's person.

No training job runs: `reconcile` updates the training queue, `record` reports progress as the job would, and `finish`
publishes an adapter. The fake photo check accepts any text except an error code or "overloaded".
"""

from __future__ import annotations

from pathlib import Path

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.people.privacy import consent
from magicid.runs import layout
from serve import admin
from serve.tables import metadata
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import CONSENT, HOOK, Bench, ok

PERSON = "/v1/identities/42"


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path, max_identities=3, max_trainings=2)


def code(response, status):
    return error_of(response, status)["code"]


def uploads(bench) -> list[str]:
    return sorted(Path(file).read_text() for file in storage.list_files(bench.run.path("uploads")))


def test_an_identity_goes_from_photos_to_a_video(tmp_path, database_url):
    bench = Bench(tmp_path, database=database_url)
    identity = bench.create(bench.a, photos=2, class_word="woman", webhook_url=HOOK)
    assert [(event.status, event.reference) for event in consent.history(bench.run.location)] == [
        ("granted", "form-17")
    ]
    assert (bench.get()["status"], bench.get()["model"]) == ("created", None)
    assert code(bench.a.post(f"{PERSON}/train"), 409) == "too_few_photos"
    ok(bench.a.put(f"{PERSON}/photos/..%5Cme.jpg", params={"caption": "a woman smiles"}, content=b"third"))

    for _ in range(2):  # The second request is a retry.
        queued = ok(bench.a.post(f"{PERSON}/train"))
        assert (queued["status"], queued["revision"]) == ("queued", 1)
    bench.reconcile()
    row = bench.queue()[identity]
    assert (row.owner, row.class_word, row.captions) == ("team-a", "woman", ["", "", "a woman smiles"])
    assert [Path(photo).read_text() for photo in row.photos] == ["photo 0", "photo 1", "third"]
    files = storage.list_relative(bench.run.location)
    assert layout.undeclared(files) == []
    assert not [file for file in files if "jpg" in file]

    bench.finish(identity, seconds={"sft": 5.0})
    ready = bench.get()
    model = f"face-world:{identity}"
    assert (ready["status"], ready["progress"], ready["model"], ready["gpu_seconds"]) == ("ready", 100, model, 5)
    assert [(event["type"], event["data"]) for event in bench.events()] == [
        ("identity.ready", {"id": "42", "identity": identity, "revision": 1, "model": model})
    ]
    ok(bench.a.post("/v1/videos", json={"model": model, "prompt": "a woman nods"}))
    assert ok(bench.a.get("/v1/identities", params={"after": identity}))["data"] == []
    assert code(bench.a.get("/v1/identities/%00"), 404) == "identity_not_found"
    assert ok(bench.a.delete(PERSON))["videos"] == 1
    bench.endpoint.database.close()


def test_photos_are_rejected_replaced_and_deleted(bench):
    bench.create(bench.a)
    rejected = ok(bench.a.put(f"{PERSON}/photos/0.jpg", content=b"no_face"))
    assert (rejected["accepted"], rejected["code"]) == (False, "no_face")
    assert ok(bench.a.put(f"{PERSON}/photos/copy.jpg", content=b"photo 1"))["code"] == "duplicate_photo"
    assert code(bench.a.put(f"{PERSON}/photos/3.jpg", content=b"overloaded"), 503) == "unavailable"
    assert uploads(bench) == ["photo 0", "photo 1", "photo 2"]

    before = storage.list_files(bench.run.path("uploads"))
    ok(bench.a.put(f"{PERSON}/photos/0.jpg?caption=a+man", content=b"photo 0"))
    assert storage.list_files(bench.run.path("uploads")) == before, "the same file is not a new photo"
    ok(bench.a.put(f"{PERSON}/photos/1.jpg", content=b"sharper"))
    ok(bench.a.delete(f"{PERSON}/photos/2.jpg"))
    assert code(bench.a.delete(f"{PERSON}/photos/2.jpg"), 404) == "photo_not_found"
    assert uploads(bench) == ["photo 0", "sharper"]
    assert [(photo["name"], photo["caption"]) for photo in bench.get()["photos"]] == [
        ("0.jpg", "a man"),
        ("1.jpg", None),
    ]
    assert "embedding" not in bench.a.get(PERSON).text


def test_limits_are_stated_and_enforced(bench):
    limits = ok(bench.a.get("/v1/enrolment"))
    assert (limits["enabled"], limits["max_photos"], limits["max_identities"], limits["max_trainings"]) == (
        True,
        20,
        3,
        2,
    )
    bench.create(bench.a, photos=20)
    assert code(bench.a.put(f"{PERSON}/photos/more.jpg", content=b"more"), 409) == "too_many_photos"
    ok(bench.a.put(f"{PERSON}/photos/0.jpg", content=b"a replacement"))
    for name in ("second", "third"):
        bench.enrol(bench.a, name)
    assert code(bench.a.post("/v1/identities", json={"id": "fourth", **CONSENT}), 429) == "quota_exceeded"
    assert code(bench.a.post(f"{PERSON}/train"), 429) == "quota_exceeded"
    assert code(bench.a.put("/v1/identities/third/photos/0.jpg", content=b"new"), 409) == "training_in_progress"
    assert code(bench.a.delete("/v1/identities/third/photos/0.jpg"), 409) == "training_in_progress"
    bench.enrol(bench.b)  # The limits are per tenant.

    first = ok(bench.a.get("/v1/identities?limit=2"))
    second = ok(bench.a.get(f"/v1/identities?limit=2&after={first['last_id']}"))
    assert [([each["id"] for each in page["data"]], page["has_more"]) for page in (first, second)] == [
        (["third", "second"], True),
        (["42"], False),
    ]


def test_invalid_identities_are_rejected_and_leave_nothing(bench):
    for field, value in [
        ("id", "../ada"),
        ("id", "42\n"),
        ("id", "enrolled-" + "0" * 16),
        ("class_word", "<b>"),
        ("consent_status", "withdrawn"),
        ("consent", " "),
        ("consent", "she said no"),
        ("webhook_url", "ftp://hooks.example.com"),
        ("owner", "team-b"),
    ]:
        response = bench.a.post("/v1/identities", json={"id": "42", **CONSENT, field: value})
        assert error_of(response, 400)["param"] == field
    assert code(bench.a.post("/v1/identities", json={"id": "42"}), 400) == "missing_required_parameter"
    assert (
        code(bench.a.post("/v1/identities", content="{", headers={"Content-Type": "application/json"}), 400)
        == "invalid_json"
    )
    assert code(bench.a.post("/v1/identities", json={"id": "Ada", **CONSENT}), 409) == "identity_exists"
    assert (ok(bench.a.get("/v1/identities"))["data"], consent.history(bench.run.location)) == ([], [])


def test_a_repeated_creation_returns_the_same_identity(bench):
    assert bench.create(bench.a, "ann", photos=0) == bench.create(bench.a, "ann", photos=0)
    for changed in ({"id": "ANN"}, {"id": "ann", "class_word": "woman"}):
        assert code(bench.a.post("/v1/identities", json=CONSENT | changed), 409) == "identity_exists"


def test_tenants_may_use_the_same_id_and_cannot_reach_each_others_identities(bench):
    of_a = bench.enrol(bench.a)
    of_b = bench.enrol(bench.b)
    bench.create(bench.b, "ada", photos=0)  # team-a has a published identity with this id
    bench.finish(of_a)
    assert (bench.get()["status"], ok(bench.b.get(PERSON))["status"]) == ("ready", "queued")
    for method, path, body in [
        ("GET", "", None),
        ("DELETE", "", None),
        ("POST", "/train", None),
        ("POST", "/cancel", None),
        ("POST", "/rollback", None),
        ("PUT", "/consent", CONSENT),
        ("PUT", "/photos/0.jpg", "x"),
        ("DELETE", "/photos/0.jpg", None),
    ]:
        foreign, unknown = (
            bench.b.request(method, f"/v1/identities/{name}{path}", json=body) for name in (of_a, "none")
        )
        assert error_of(foreign, 404) == error_of(unknown, 404)
    assert of_a not in bench.b.get("/v1/identities").text + bench.b.get("/v1/models").text
    assert {of_a, of_b} <= {each["identity"] for each in ok(bench.root.get("/v1/identities"))["data"]}
    assert ok(bench.root.post(f"/v1/identities/{of_b}/cancel"))["tenant"] == "team-b"


def test_without_the_setting_nobody_is_enrolled(tmp_path):
    bench = Bench(tmp_path, enrolment=False)
    assert not ok(bench.a.get("/v1/enrolment"))["enabled"]
    assert code(bench.a.post("/v1/identities", json={"id": "42", **CONSENT}), 403) == "enrolment_disabled"


def test_a_withdrawal_cancels_the_training_until_consent_is_granted_again(bench):
    identity = bench.enrol(bench.a, webhook_url=HOOK)
    withdrawn = ok(bench.a.put(f"{PERSON}/consent", json={"consent_status": "withdrawn"}))
    assert (withdrawn["status"], withdrawn["error"]["code"]) == ("cancelled", "consent_withdrawn")
    bench.reconcile()
    assert (bench.queue(), [event["type"] for event in bench.events()]) == ({}, ["identity.cancelled"])
    assert code(bench.a.post(f"{PERSON}/train"), 403) == "not_consented"
    assert code(bench.a.put(f"{PERSON}/photos/new.jpg", content=b"new"), 403) == "not_consented"
    assert error_of(bench.a.put(f"{PERSON}/consent", json={"consent_status": "granted"}), 400)["param"] == "consent"

    ok(bench.a.put(f"{PERSON}/consent", json={"consent_status": "granted", "consent": "form-18"}))
    ok(bench.a.post(f"{PERSON}/train"))
    bench.reconcile()
    assert (bench.queue()[identity].consent, bench.queue()[identity].training_revision) == ("form-18", 2)
    assert [event.status for event in consent.history(bench.run.location)] == ["granted", "withdrawn", "granted"]


def test_the_old_version_is_served_until_a_further_one_is_ready_and_after_a_rollback(bench):
    def served():
        video = ok(bench.a.post("/v1/videos", json={"model": bench.get()["model"], "prompt": "a person nods"}))
        assert [each["model"] for each in bench.get()["versions"] if each["default"]] == [video["model"]]
        return video["model"].rpartition("@")[2]

    identity = bench.enrol(bench.a)
    first = bench.finish(identity)
    assert code(bench.a.post(f"{PERSON}/rollback"), 409) == "no_earlier_version"
    assert not bench.get()["photos_changed"]
    ok(bench.a.put(f"{PERSON}/photos/new.jpg", content=b"new"))
    assert ok(bench.a.post(f"{PERSON}/train"))["photos_changed"]
    bench.reconcile()
    assert (bench.get()["status"], len(bench.queue()[identity].photos), served()) == ("queued", 4, first)
    second = bench.finish(identity, revision=2)
    assert (bench.get()["status"], bench.get()["photos_changed"], served()) == ("ready", False, second)
    ok(bench.a.post(f"{PERSON}/rollback"))
    assert served() == first
    ok(bench.a.post(f"{PERSON}/rollback", json={"version": second}))
    assert served() == second
    assert code(bench.a.post(f"{PERSON}/rollback", json={"version": "../../ada"}), 404) == "model_not_found"


def test_an_interrupted_deletion_of_a_running_identity_can_be_repeated_and_frees_its_id(bench, monkeypatch):
    identity = bench.enrol(bench.a, webhook_url=HOOK)
    other = bench.enrol(bench.b)
    bench.record(identity, state="running", stage="sft")

    def unavailable(*_):
        raise StorageError("the bucket is unavailable", "retry")

    with monkeypatch.context() as patch:
        patch.setattr(sweep, "delete_adapters", unavailable)
        assert code(bench.a.delete(PERSON), 503) == "unavailable"
    bench.reconcile()
    assert code(bench.a.post(f"{PERSON}/train"), 403) == "not_consented"
    assert ok(bench.a.delete(PERSON))["id"] == "42"
    bench.reconcile()

    assert code(bench.a.get(PERSON), 404) == "identity_not_found"
    assert list(bench.queue()) == [other]
    for file in storage.list_files(bench.run.location):
        assert identity not in file + Path(file).read_text(errors="replace")
    with bench.endpoint.database.reading() as connection:
        tables = metadata.tables.values()
        assert [table.name for table in tables if identity in str(connection.execute(sa.select(table)).all())] == [
            "audit"
        ]
    assert bench.create(bench.a) != identity


def test_a_photo_that_is_checked_during_the_deletion_is_not_stored(bench, monkeypatch):
    identity = bench.create(bench.a)
    check = bench.endpoint.photo_checks.check

    async def check_slowly(data, others):
        sweep.delete(bench.run.location, identity)
        return await check(data, others)

    monkeypatch.setattr(bench.endpoint.photo_checks, "check", check_slowly)
    assert code(bench.a.put(f"{PERSON}/photos/late.jpg", content=b"late"), 404) == "identity_not_found"
    assert uploads(bench) == []


def test_removing_a_tenant_can_cancel_its_trainings(bench, monkeypatch):
    monkeypatch.setattr(admin, "KEY_CACHE_S", 0)
    _ = bench.enrol(bench.a)
    other = bench.enrol(bench.b)
    arguments = ["remove", "team-a", "--queue", "cancel", f"data={bench.endpoint.settings.data}"]
    assert CliRunner().invoke(admin.app, arguments).exit_code == 0
    bench.reconcile()
    assert list(bench.queue()) == [other]
