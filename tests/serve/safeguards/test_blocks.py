"""An operator's block stops a person's training, videos and links, and their tenant cannot evade it.

`bench` is the HTTP API with a simulated training job. `bench.a`, `bench.b` and `bench.root` are the clients of team-a
(which owns "ada"), team-b and an admin. `bench.create` adds the person "42" with the consent reference "form-17" and
the photos "photo 0" to "photo 2", and returns their internal id. `enrol` also queues their training, `finish` completes
it, and `reconcile` runs the endpoint's background work once.

In `steps`, "delete" is the tenant's deletion over HTTP, and "erase" is the operator's deletion from the run's files.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.adapters import refusals
from magicid.cli import app
from magicid.errors import IdentityError, StorageError
from magicid.operations.deletion import sweep
from magicid.people.lists.rows import ManifestRow
from magicid.people.privacy import blocks, consent, permission
from magicid.recipe import Identities
from magicid.runs import layout
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from tests.serve.calls import error_of, finished_job
from tests.serve.enrolment_bench import CONSENT, HOOK, ok


def identities(bench, *arguments):
    return CliRunner().invoke(app, ["identities", *arguments, "--run", bench.run.location], env={"COLUMNS": "200"})


def assert_blocked(*responses):
    assert [error_of(response, 403)["code"] for response in responses] == ["identity_blocked"] * len(responses)


def create(client, name, **fields):
    return client.post("/v1/identities", json={"id": name, **CONSENT, **fields})


def upload(client, name, content):
    return client.put(f"/v1/identities/{name}/photos/new.jpg", content=content)


@pytest.mark.parametrize("way", ["command", "http"])
def test_a_block_stops_everything_until_an_operator_lifts_it(bench, way):
    def change(action):
        if way == "command":
            assert identities(bench, action, identity, "--reference", "ticket-812").exit_code == 0
        elif action == "block":
            assert ok(bench.root.put(path, json={"reference": "ticket-812"}))["blocked"]
        else:
            assert not ok(bench.root.delete(path))["blocked"]
        bench.reconcile(after_s=120)

    identity = bench.enrol(bench.a, webhook_url=HOOK)
    path = f"/v1/identities/{identity}/block"
    bench.finish(identity)
    video = {"model": bench.get()["model"], "prompt": "a person nods"}
    job = finished_job(bench.endpoint, bench.a, **video)
    link = ok(bench.a.get(f"/v1/videos/{job.id}"))["content_url"]
    ok(bench.a.post("/v1/identities/42/train"))
    bench.reconcile()

    change("block")
    seen = bench.get()
    assert (seen["blocked"], seen["status"], seen["error"]["code"]) == (True, "cancelled", "identity_blocked")
    assert (bench.queue(), bench.events()[-1]["type"]) == ({}, "identity.cancelled")
    assert "ticket" not in str(seen) + bench.a.get("/v1/models").text
    assert_blocked(
        bench.a.post("/v1/videos", json=video),
        bench.a.post("/v1/videos", json={"prompt": "a person nods", "people": ["ada", identity]}),
        bench.b.get(link),
        bench.b.get(f"{link}&variant=thumbnail"),
        bench.a.post("/v1/identities/42/train"),
        upload(bench.a, "42", "another photo"),
        bench.a.put("/v1/identities/42/consent", json={**CONSENT, "consent": "form-18"}),
    )
    with pytest.raises(IdentityError, match="has blocked"):  # A replica checks this before it stores a clip.
        refusals.check(job.target.location)
    for method in ("PUT", "DELETE"):
        assert error_of(bench.a.request(method, path), 403)["code"] == "not_an_admin"
        assert error_of(bench.b.request(method, path), 404)["code"] == "identity_not_found"

    change("unblock")
    assert not bench.get()["blocked"]
    assert bench.b.get(link).status_code == 200
    ok(bench.a.post("/v1/identities/42/train"))
    actor = "operator" if way == "command" else "admin:root"
    events = [(event.status, event.actor) for event in blocks.history(bench.run.location)]
    assert events == [("blocked", actor), ("unblocked", actor)]
    assert "ticket-812" in identities(bench, "history", identity).output


@pytest.mark.parametrize("steps", ["block delete", "delete block", "block erase delete"])
def test_the_tenant_cannot_recreate_a_blocked_person(bench, steps):
    identity = bench.create(bench.a, "Ann")
    bench.create(bench.a, "prepared")  # It has the same photos before the block.
    ok(bench.a.delete("/v1/identities/Ann/photos/0.jpg"))
    actions = {
        "block": lambda: ok(bench.root.put(f"/v1/identities/{identity}/block", json={"reference": "ticket-812"})),
        "erase": lambda: sweep.delete(bench.run.location, identity),
        "delete": lambda: ok(bench.a.delete("/v1/identities/Ann")),
    }
    for step in steps.split():
        actions[step]()
    ok(create(bench.a, "other"))
    assert_blocked(
        create(bench.a, "ANN", consent="form-99"),
        upload(bench.a, "other", "photo 0"),
        bench.a.post("/v1/identities/prepared/train"),
    )
    assert ok(upload(bench.a, "other", "a photo of someone else"))["accepted"]
    bench.enrol(bench.b, "Ann")  # Another tenant notices nothing.

    files = storage.list_relative(bench.run.location)
    assert layout.undeclared(files) == []
    stored = b"".join(Path(bench.run.path(file)).read_bytes() for file in files)
    assert identity.encode() not in stored
    assert b"ticket-812" not in stored

    ok(bench.root.delete(f"/v1/identities/{identity}/block"))
    bench.create(bench.a, "Ann")


@pytest.mark.parametrize("steps", ["block erase", "delete block"])
def test_a_blocked_person_of_a_manifest_cannot_be_enrolled_either(bench, steps):
    for name in ("ada", "twin"):
        person = Identity(name, "team-a", ["1.png"], originals=[storage.sha256_bytes(b"her photo")])
        bench.run.write(identity_uri(name), [person], Identity)
    for step in steps.split():
        if step == "block":
            assert ok(bench.root.put("/v1/identities/ADA/block"))["same_photos"] == ["twin"]
        elif step == "erase":
            sweep.delete(bench.run.location, "ada")
        else:
            ok(bench.a.delete("/v1/identities/ada"))
    ok(create(bench.a, "other"))
    assert_blocked(create(bench.a, "ada"), upload(bench.a, "other", "her photo"))


def test_the_job_skips_a_blocked_person_and_a_withdrawal_outlasts_the_block(tmp_path):
    run = str(tmp_path)
    row = ManifestRow("ada", [], consent="form-1")
    assert [blocks.block(run, "ADA"), blocks.block(run, "ada")] == [True, False]
    permission.note(run, [row], Identities())
    consent.grant(run, "ada", "form-2")
    with pytest.raises(IdentityError, match="magicid identities unblock ada"):
        permission.check_row(row, Identities(), run)
    next(tmp_path.glob("consent/blocks/*/*.json")).write_text("{")
    assert permission.read(run).is_blocked("ada"), "a damaged file lifts no block"
    consent.withdraw(run, "ada")
    assert [blocks.unblock(run, "ada"), blocks.unblock(run, "ada")] == [True, False]
    with pytest.raises(IdentityError, match="withdrawn"):
        permission.check(run, "ada")


@pytest.mark.parametrize("steps", ["", "erase", "reconcile erase", "erase reconcile"])
def test_deleting_and_recreating_does_not_undo_the_operators_withdrawal(bench, steps):
    identity = bench.create(bench.a, photos=0)
    consent.withdraw(bench.run.location, identity, "complaint-1")
    for step in steps.split():
        if step == "erase":
            sweep.delete(bench.run.location, identity)
        else:
            bench.reconcile(after_s=120)
    ok(bench.a.delete("/v1/identities/42"))
    assert error_of(create(bench.a, "42"), 403)["code"] == "not_consented"
    ok(create(bench.a, "42", consent="form-18"))
    assert error_of(bench.a.put("/v1/identities/42/consent", json=CONSENT), 403)["code"] == "not_consented"


def test_a_tenant_may_reuse_a_reference_that_it_withdrew_itself(bench):
    bench.create(bench.a, photos=0)
    ok(bench.a.put("/v1/identities/42/consent", json={"consent_status": "withdrawn"}))
    ok(bench.a.delete("/v1/identities/42"))
    ok(create(bench.a, "42"))


def test_copies_that_were_made_before_a_block_are_listed_and_not_trained(bench):
    identity = bench.create(bench.a)
    ok(bench.a.delete("/v1/identities/42"))
    same_id = bench.create(bench.a, photos=0)
    same_photos = bench.enrol(bench.a, "twin")
    of_another_tenant = bench.enrol(bench.b)
    block = ok(bench.root.put(f"/v1/identities/{identity}/block"))
    assert block["same_photos"] == sorted([same_id, same_photos])
    assert_blocked(bench.a.post("/v1/identities/42/train"))
    bench.reconcile(after_s=120)
    assert bench.get("twin")["error"]["code"] == "identity_blocked"
    assert list(bench.queue()) == [of_another_tenant]


def test_an_outage_does_not_leave_a_block_without_its_hashes(bench, monkeypatch):
    def unavailable(*_):
        raise StorageError("the bucket does not respond", "retry") from ConnectionResetError()

    person = Identity("ada", "team-a", ["1.png"], originals=[storage.sha256_bytes(b"her photo")])
    bench.run.write(identity_uri("ada"), [person], Identity)
    with monkeypatch.context() as patch:
        patch.setattr(storage, "read_table", unavailable)
        with pytest.raises(StorageError):
            blocks.block(bench.run.location, "ada")
    assert blocks.block(bench.run.location, "ada")
    ok(create(bench.a, "other"))
    assert_blocked(upload(bench.a, "other", "her photo"))


def test_an_unknown_id_is_reported_and_an_enrolled_one_is_known_before_its_training(bench):
    assert error_of(bench.root.put("/v1/identities/nobody/block"), 404)["code"] == "identity_not_found"
    assert identities(bench, "block", "nobody").exit_code == 1
    assert identities(bench, "block", bench.create(bench.a, photos=0)).exit_code == 0


def test_nothing_is_accepted_while_the_blocks_cannot_be_read(bench, monkeypatch):
    def unavailable(_):
        raise StorageError("the bucket does not respond", "retry")

    bench.create(bench.a, photos=0)
    monkeypatch.setattr(storage, "file_sizes", unavailable)
    assert [create(bench.a, "43").status_code, upload(bench.a, "42", "photo").status_code] == [503, 503]
