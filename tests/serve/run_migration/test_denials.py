"""No withdrawal, block, take-down or deletion is lost, whenever and in whichever run it is made."""

from __future__ import annotations

import random
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.people.lists.rows import ManifestRow
from magicid.people.privacy import _linked_denials, blocks, consent, consent_log, permission
from magicid.recipe import Identities
from magicid.runs import _links, _transfer, deletions, layout, lease
from magicid.runs._deletion_notes import pending_with_linked
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from serve.tables import audit
from tests.lifecycle.faults import Faults, Killed
from tests.serve.backup.site import magicid
from tests.serve.enrolment_bench import ok
from tests.serve.run_migration.deployment import SUCCESSOR

DENIALS = {
    "withdrawn": consent.withdraw,
    "blocked": blocks.block,
    "deleted": lambda run, name, _: sweep.delete(run, name),
}
REVERSALS = {"withdrawn": consent.grant, "blocked": blocks.unblock}


@contextmanager
def unmounted(run):
    """Leave an empty mount point in place of the folder above a run."""
    disk = Path(run).parent
    hidden = disk.rename(disk.with_name("hidden"))
    disk.mkdir()
    yield
    disk.rmdir()
    hidden.rename(disk)


@pytest.mark.parametrize("kind", REVERSALS)
def test_a_denial_wins_over_events_that_its_run_has_not_seen(runs, kind, monkeypatch):
    old, new = runs
    with monkeypatch.context() as patch:
        patch.setattr(_linked_denials, "share", lambda *_: None)  # Both commands die before they reach the other run.
        DENIALS[kind](old, "ada", "letter-1")
        REVERSALS[kind](old, "ada", "form-2")
    DENIALS[kind](new, "ada", "letter-2")
    assert all(permission.read(run).why("ada") for run in runs)

    REVERSALS[kind](new, "ada", "form-3")
    _linked_denials.share_all(old)
    assert not any(permission.read(run).why("ada") for run in runs)


def test_a_second_block_holds_if_only_the_other_run_knew_that_the_first_was_lifted(runs, monkeypatch):
    old, new = runs
    assert blocks.block(new, "ada", "letter-1")
    with monkeypatch.context() as patch:
        patch.setattr(_linked_denials, "share", lambda *_: None)  # The command dies before it reaches the other run.
        assert blocks.unblock(old, "ada", "letter-2")
    assert blocks.block(new, "ada", "letter-3")
    assert all(permission.read(run).is_blocked("ada") for run in runs)


@pytest.mark.parametrize("kind", DENIALS)
def test_a_denial_during_an_outage_holds_in_its_run_and_reaches_the_other_later(runs, kind):
    old, new = runs
    with unmounted(old), pytest.raises(StorageError, match="not reachable"):
        DENIALS[kind](new, "ada", "letter")
    assert permission.read(new).why("ada")
    assert deletions.is_pending(Run(new), "ada") == (kind == "deleted")

    _linked_denials.share_all(old, compares_content=False)
    sweep.resume_all(old)
    assert permission.read(old).why("ada")
    assert Path(old, "identities/ada").exists() == (kind != "deleted")
    assert not deletions.is_pending(Run(new), "ada")


@pytest.mark.parametrize("command", ["block", "withdraw", "manifest"])
def test_all_denials_hold_before_the_other_run_is_contacted(runs, command, monkeypatch):
    old, new = runs
    people = ["ada", *(f"person-{number}" for number in range(20))]
    allowed_at_contact = []
    read_stored = _links.read_stored

    def notice_contact(run):
        if run == old:
            with lock:
                refusals = permission.read(new)
                allowed_at_contact.extend(name for name in people if not refusals.why(name))
                contacts.append(run)
        return read_stored(run)

    lock = threading.Lock()
    contacts = []
    for name in people:
        consent.grant(new, name, "form-1", actor="tenant:a")
    monkeypatch.setattr(_links, "read_stored", notice_contact)
    if command == "manifest":
        consent.record_manifest(
            new, [ManifestRow(name, [], consent_status="withdrawn") for name in people], Identities()
        )
    else:
        magicid("identities", command, *people, "--run", new)
    assert contacts
    assert allowed_at_contact == []
    assert all(map(permission.read(old).why, people))


def test_a_repeated_block_outranks_a_lifting_in_a_run_that_was_unreachable(runs):
    old, new = runs
    blocks.block(new, "ada")
    consent_log.append_block_event(old, blocks.id_hash("ada"), 2, {})  # The command died before it reached the other.
    with unmounted(old), pytest.raises(StorageError, match="not reachable"):
        blocks.block(new, "ada")
    _linked_denials.share_all(new)
    assert all(permission.read(run).is_blocked("ada") for run in runs)


def test_a_block_covers_the_photos_that_only_the_other_run_has(runs):
    old, new = runs
    Run(old).write(identity_uri("ada"), [Identity("ada", "a", [], originals=["f" * 64])], Identity)
    with unmounted(old), pytest.raises(StorageError, match="not reachable"):
        blocks.block(new, "ada")
    assert permission.read(new).is_blocked("ada")
    assert not blocks.block(new, "ada")
    assert blocks.matches_block(new, [blocks.photo_hash("a", "f" * 64)], [])
    assert {event.status for event in blocks.history(old)} == {"blocked"}
    assert blocks.unblock(new, "ada")
    assert not permission.read(old).is_blocked("ada")


def test_a_newly_declared_kind_of_record_is_merged(runs, monkeypatch):
    old, new = runs
    kind = layout.StoredFile("objections/*/*.json", layout.Deletion.KEEP, transfer=_transfer.SHARED_RECORD)
    monkeypatch.setattr(layout, "RUN_FILES", (*layout.RUN_FILES, kind))
    storage.write_json(f"{new}/objections/a/1.json", {})
    _linked_denials.share_all(old)
    assert Path(old, "objections/a/1.json").exists()


def test_the_endpoint_audits_and_applies_denials_that_cannot_reach_the_other_run(site, tmp_path, caplog):
    site.new = str(tmp_path / "disk/new")
    site.migrate()
    ok(site.a.post("/v1/identities/42/train"))
    with unmounted(site.new):
        assert site.a.put("/v1/identities/42/consent", json={"consent_status": "withdrawn"}).status_code == 503
        assert site.root.put("/v1/identities/dana/block").status_code == 503
        assert "--confirm-gone" in caplog.text
        site.reconcile()
        assert site.get()["status"] == "cancelled"
        assert site.request_video("dana").status_code == 403
        ok(site.request_video("chidi"))
    with site.endpoint.database.reading() as connection:
        assert {"identity.consent", "identity.block"} <= {row.action for row in connection.execute(audit.select())}
    site.reconcile(after_s=60)
    assert all(map(permission.read(site.new).why, ("dana", site.enrolled)))


def test_a_repeat_carries_out_the_deletion_of_a_release_that_knows_no_links(runs, monkeypatch):
    old, new = runs
    with monkeypatch.context() as patch:
        patch.setattr(_links, "for_others", lambda *_: [])
        sweep.delete(old, "ada")
    magicid("migrate", old, new)
    assert consent.history(new, "ada") == consent.history(old, "ada")
    assert not list(Path(new).rglob("ada"))


def test_a_deletion_is_pending_while_the_successors_job_may_write(site):
    statuses = []

    def delete(*_):
        statuses.extend(ok(site.a.delete("/v1/identities/42"))["status"] for _ in range(2))

    site.migrate(*SUCCESSOR)
    site.train(site.new, at={f"{site.enrolled}/sft": delete})
    assert statuses == ["pending", "pending"]
    assert ok(site.a.delete("/v1/identities/42"))["status"] == "complete"
    assert site.traces(site.enrolled) == []


@pytest.mark.parametrize(("route", "text"), [("dana", "dana"), ("42/photos/1.jpg", "photo 1")])
def test_a_copy_that_overtakes_a_deletion_is_removed(site, monkeypatch, route, text):
    write = storage.files.write_bytes
    responses = []

    def delete_and_write(file, data, **options):
        if data.startswith(text.encode()) and not responses:
            responses.append(ok(site.a.delete(f"/v1/identities/{route}")))
        return write(file, data, **options)

    monkeypatch.setattr(storage.files, "write_bytes", delete_and_write)
    site.migrate()
    site.reconcile(after_s=60)
    assert responses[0].get("status") != "complete"
    assert site.traces(text) == []


class Scenario:
    """Random steps of a migration, any of which may be killed. `denied` holds the denials that have succeeded."""

    def __init__(self, site, seed, faults):
        self.site = site
        self.random = random.Random(seed)
        self.faults = faults
        self.options = SUCCESSOR if seed % 2 else ()
        self.denied = {name: set() for name in ("chidi", "dana", site.enrolled)}
        self.taken_down = set()
        self.linked = [site.old]

    def survives(self, action, most_writes):
        writes = self.random.choice([None, self.random.randrange(most_writes)])
        with suppress(Killed), self.faults.killed_after(writes):
            action()
            return True
        self.faults.clock_offset_s += 100  # The dead process's leases expire.
        return False

    def change(self, actions):
        name = self.random.choice(list(self.denied))
        kind = self.random.choice([*actions, *REVERSALS])
        run = self.random.choice(self.linked)
        return name, kind, lambda: actions[kind](run, name, f"form-{self.random.random()}")

    def deny(self):
        name, kind, action = self.change(DENIALS)
        if self.survives(action, 20 if kind == "deleted" else 3):
            self.denied[name].add(kind)

    def allow(self):
        name, kind, action = self.change(REVERSALS)
        if not any(permission.is_deleted(run, name) for run in self.linked):
            self.denied[name].discard(kind)
            self.survives(action, 3)

    def take_down(self):
        number = self.random.randrange(2)
        if self.site.a.delete(f"/v1/identities/42/photos/{number}.jpg").is_success:
            self.taken_down.add(f"photo {number}")

    def command(self, *options):
        is_back = self.site.run.location == self.site.new
        self.site.endpoint.database.close()
        self.site.migrate(*(() if is_back else self.options), *options, back=is_back)
        self.linked = [self.site.old, self.site.new]

    def copy(self):
        if self.survives(self.command, 60) and _links.read(self.site.new).role == "successor":
            self.site.train(self.site.new)

    def switch(self):
        while not self.survives(lambda: self.command("--switch", "--allow-missing"), 45):
            self.deny()
        self.site.serve(self.site.old if self.site.run.location == self.site.new else self.site.new)

    def check(self):
        for name in (name for name, kinds in self.denied.items() if kinds):
            assert self.site.request_video(name).status_code in (403, 404)
            for run in (self.site.old, self.site.new):
                if run in self.linked or Path(run, "adapters", name).exists():
                    assert permission.read(run, only=[name]).why(name)
            if "deleted" in self.denied[name] and not deletions.is_pending(self.site.run, name):
                assert self.site.traces(name) == []


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.distributed) for seed in range(2, 24))])
def test_no_denied_person_is_served_whatever_crashes(site, seed, monkeypatch):
    monkeypatch.setattr(lease, "_wait_until_free", lambda *_: None)  # A killed command's process is this one.
    monkeypatch.setattr(lease.Lease, "_renew_periodically", lambda _: None)
    monkeypatch.setattr("magicid.runs.lock._looks_free", lambda _: True)
    faults = Faults()
    scenario = Scenario(site, seed, faults)
    steps = [scenario.deny, scenario.allow, scenario.take_down, scenario.copy, scenario.switch]
    with faults.installed():
        for step in [*scenario.random.choices(steps, [5, 3, 1, 4, 1], k=16), scenario.switch]:
            step()
            scenario.check()
        site.endpoint.deleter.resume_all()
        scenario.check()
        assert pending_with_linked(site.run) == []
    assert [file for photo in scenario.taken_down for file in site.traces(photo)] == []
