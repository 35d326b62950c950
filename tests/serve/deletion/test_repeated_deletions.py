"""An interrupted DELETE is finished without its client, and a repeated one can be kept from deleting someone else.

`bench.a` and `bench.b` are the clients of team-a, which owns ada, and team-b. `create` and `enrol` add a person as "42"
and return a new internal id each time. `reconcile` runs the background tasks of the endpoint's dispatcher. Holding the
`Lease` simulates a running training job, which keeps a deletion pending.
"""

from __future__ import annotations

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.runs import deletions, tombstones
from magicid.runs.lease import Lease
from magicid.videos._delivery import records
from serve.deletion import people
from serve.enrolment.reconciler import FULL_PASS_S
from tests.serve.calls import error_of
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.failing_storage import refuse_removal

PERSON = "/v1/identities/42"
KEY = {"Idempotency-Key": "first deletion"}
STEPS = {"run": (sweep, "delete"), "wait": (people, "sleep"), "last": (people.PersonDeletion, "_status_in_run")}


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


def interrupt(client, url, step):
    """Send a DELETE that fails at one of the `STEPS`."""

    def fail(*_):
        raise StorageError("the process ends", "start another")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*STEPS[step], fail)
        error_of(client.delete(url), 503)


@pytest.mark.parametrize("resumed_by", ["endpoint", "client"])
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("name", ["42", "ada"])
def test_an_interrupted_deletion_removes_the_videos_and_rows_too(bench, name, step, resumed_by):
    endpoint = bench.endpoint
    identity = name
    if name == "42":
        identity = bench.enrol(bench.a)
        bench.finish(identity)
    endpoint.tenants.grant("team-b", identity)
    ok(bench.b.post("/v1/videos", json={"model": f"face-world:{identity}", "prompt": "a person nods"}))
    video = endpoint.file(endpoint.finish(endpoint.claim()))
    url = f"/v1/identities/{name}"
    interrupt(bench.a, url, step)
    assert [request.owners for request in endpoint.jobs.take_downs.people.unfinished()] == [["team-a"]]

    if resumed_by == "endpoint":
        bench.reconcile(after_s=FULL_PASS_S)
    else:
        assert ok(bench.a.delete(url))["status"] == "complete"
    assert not storage.exists(video)
    assert not bench.run.has(f"adapters/{identity}")
    assert (endpoint.jobs.cleanup.stored_ids(identity), endpoint.jobs.take_downs.people.unfinished()) == (set(), [])
    (entry,) = [entry for entry in endpoint.audit.read(subject=identity) if entry.action == "identity.delete"]
    assert (entry.tenant, entry.detail["status"]) == ("team-a", "complete")
    assert (len(entry.detail["adapters"]), entry.detail["videos"]) == (1, 1), "both attempts count"
    if resumed_by == "endpoint":
        assert ok(bench.a.delete(url))["status"] == "complete"
    error_of(bench.b.delete(url), 404)


def test_the_endpoint_leaves_a_young_request_to_its_api_process(bench):
    interrupt(bench.a, "/v1/identities/ada", "run")
    bench.endpoint.deleter.resume_all()
    assert bench.run.has("adapters/ada")
    bench.clock.now += people.RESUME_AFTER_S
    bench.endpoint.deleter.resume_all()
    assert not bench.run.has("adapters/ada")


def test_a_deletion_is_not_reported_complete_while_its_videos_cannot_be_removed(bench, monkeypatch):
    identity = bench.enrol(bench.a)

    bench.finish(identity)
    ok(bench.a.post("/v1/videos", json={"model": f"face-world:{identity}", "prompt": "a person nods"}))
    refuse_removal(monkeypatch, bench.endpoint.finish(bench.endpoint.claim()).id)
    error_of(bench.a.delete(PERSON), 503)
    bench.reconcile(after_s=FULL_PASS_S)
    assert not deletions.is_pending(bench.run, identity), "the run's own files are gone"
    error_of(bench.a.delete(PERSON), 503)


@pytest.mark.parametrize("successor", ["enrolled", "published"])
def test_a_request_with_an_idempotency_key_never_deletes_the_next_person_with_that_id(bench, successor):
    bench.create(bench.a)
    driver = Lease.take(bench.run, 60)
    assert ok(bench.a.delete(PERSON, headers=KEY))["status"] == "pending"
    if successor == "enrolled":
        folder = f"uploads/{bench.create(bench.a)}"
    else:
        publish(bench.run.location, "42", "team-a")
        folder = "adapters/42"
    assert ok(bench.a.delete(PERSON, headers=KEY))["status"] == "pending"
    driver.release()
    bench.reconcile(after_s=FULL_PASS_S)
    assert [ok(bench.a.delete(PERSON, headers=KEY))["status"] for _ in range(2)] == ["complete", "complete"]
    assert bench.run.has(folder)
    error_of(bench.b.delete(PERSON, headers=KEY), 404)

    assert ok(bench.a.delete(PERSON, headers={"Idempotency-Key": "second deletion"}))["status"] == "complete"
    assert not bench.run.has(folder)


def test_a_request_without_a_key_deletes_the_person_who_has_the_id_now(bench):
    driver = Lease.take(bench.run, 60)
    for _ in range(2):
        identity = bench.create(bench.a)
        assert ok(bench.a.delete(PERSON))["status"] == "pending"
        assert not bench.run.has(f"uploads/{identity}")
    driver.release()


def test_a_key_that_first_meets_a_pending_deletion_never_deletes_the_next_person(bench):
    bench.create(bench.a)
    driver = Lease.take(bench.run, 60)
    assert ok(bench.a.delete(PERSON))["status"] == ok(bench.a.delete(PERSON, headers=KEY))["status"] == "pending"
    successor = bench.create(bench.a)
    ok(bench.a.delete(PERSON, headers=KEY))
    driver.release()
    assert bench.run.has(f"uploads/{successor}")


def test_an_old_receipt_does_not_reach_another_tenants_deletion_of_the_same_id(bench):
    url = "/v1/identities/ada"
    first = ok(bench.a.delete(url, headers=KEY))
    nothing_left = first | {"adapters": [], "files": 0}
    storage.remove(bench.run.path(tombstones.TOMBSTONES))  # The operator allows the id again.
    publish(bench.run.location, "ada", "team-b")
    driver = Lease.take(bench.run, 60)
    interrupt(bench.b, url, "run")
    assert ok(bench.a.delete(url, headers=KEY)) == nothing_left
    assert bench.run.has("adapters/ada")
    assert ok(bench.b.delete(url))["status"] == "pending"
    assert ok(bench.a.delete(url, headers=KEY)) == nothing_left
    driver.release()


def test_a_slow_request_that_the_dispatcher_also_carries_out_is_audited_once(bench, monkeypatch):
    def resume_meanwhile(_):
        monkeypatch.setattr(people, "sleep", lambda _: None)
        bench.clock.now += people.RESUME_AFTER_S
        bench.endpoint.deleter.resume_all()
        assert bench.endpoint.jobs.take_downs.people.unfinished() == []

    monkeypatch.setattr(people, "sleep", resume_meanwhile)
    assert ok(bench.a.delete("/v1/identities/ada"))["status"] == "complete"
    assert [entry.action for entry in bench.endpoint.audit.read(subject="ada")] == [
        "identity.take_down",
        "identity.delete",
    ]


@pytest.mark.parametrize("spelling", ["ada", "ADA"])
@pytest.mark.parametrize("has_batch", ["team-a", "team-b"])
def test_videos_elsewhere_says_nothing_about_another_tenants_person_with_the_same_id(tmp_path, has_batch, spelling):
    """`videos_elsewhere` reports that a batch job's destination may still hold videos of the person."""
    bench = Bench(tmp_path)

    def videos_elsewhere(client):
        return ok(client.delete(f"/v1/identities/{spelling}", headers={"Idempotency-Key": "1"}))["videos_elsewhere"]

    for tenant, client in (("team-a", bench.a), ("team-b", bench.b)):
        if tenant == "team-b":
            storage.remove(bench.run.path(tombstones.TOMBSTONES))
            publish(bench.run.location, "ada", tenant)
        if tenant == has_batch:
            records.add(bench.run.location, "ada", "memory://moved-away")
        assert videos_elsewhere(client) is (tenant == has_batch)
    assert [videos_elsewhere(bench.a), videos_elsewhere(bench.b)] == [has_batch == "team-a", has_batch == "team-b"]
