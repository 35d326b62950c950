"""A deletion stays pending until nothing is left and no job can write, and the client can see that.

`bench.a`, `bench.b` and `bench.root` are the clients of two tenants and an admin. `create` and `enrol` add the person
"42" with three photos, which are always the same, and return the id in their files' paths. `reconcile` runs the
endpoint's background tasks. Holding the `Lease` simulates a job's main process (the driver), and `instant.start` runs a
job with stubs for the models.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from magicid import storage
from magicid.cli import app
from magicid.evaluation import report
from magicid.runs import deletions, layout, lease
from magicid.runs.directory import identity_uri, training_uri
from magicid.runs.lease import Lease
from magicid.schema import Identity
from ray_jobs.monitoring import summary
from serve.enrolment.reconciler import FULL_PASS_S
from tests.ray_jobs import instant
from tests.serve.calls import error_of
from tests.serve.enrolment_bench import Bench, ok

PERSON = "/v1/identities/42"


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


def files_of(bench, identity):
    return [name for name in storage.list_relative(bench.run.location) if identity in name]


@pytest.mark.parametrize("resumed_by", ["endpoint", "driver", "client"])
def test_weights_that_outlive_a_killed_driver_are_removed(bench, monkeypatch, resumed_by):
    identity = bench.enrol(bench.a)
    driver = Lease.take(bench.run, 60)
    assert ok(bench.a.delete(PERSON))["status"] == ok(bench.a.delete(PERSON))["status"] == "pending"
    assert ok(bench.root.delete(f"/v1/identities/{identity}"))["status"] == "pending"
    assert error_of(bench.b.delete(f"/v1/identities/{identity}"), 404) == error_of(bench.b.delete(PERSON), 404)
    with monkeypatch.context() as killed:
        killed.setattr(lease, "_known_dead", lambda newest: "host" in newest)
        bench.reconcile(after_s=FULL_PASS_S)
        assert deletions.is_pending(bench.run, identity), "its workers may live until its lease has run out"
    storage.write_bytes(bench.run.path(training_uri(identity, "sft", "lora.safetensors")), b"weights")
    driver.release()

    if resumed_by == "endpoint":
        bench.reconcile(after_s=FULL_PASS_S)
    elif resumed_by == "driver":
        instant.start("", Path(bench.run.location))
    else:
        assert ok(bench.a.delete(PERSON))["files"] == 1
    assert (files_of(bench, identity), deletions.pending(bench.run)) == ([], [])
    assert ok(bench.a.delete(PERSON))["status"] == "complete"


def test_a_deletion_that_the_storage_denies_fails_keeps_its_owner_and_is_resumed(bench, monkeypatch):
    identity = bench.create(bench.a)

    def deny(*_, **__):
        raise PermissionError(errno.EACCES, "denied")

    with monkeypatch.context() as denied:
        denied.setattr(os, "rmdir", deny)
        error_of(bench.a.delete(PERSON), 503)
        bench.reconcile(after_s=FULL_PASS_S)
    assert (bench.get()["error"]["code"], deletions.pending(bench.run)) == ("identity_deleted", [identity])
    bench.reconcile(after_s=FULL_PASS_S)
    assert (files_of(bench, identity), deletions.pending(bench.run)) == ([], [])
    error_of(bench.a.get(PERSON), 404)
    assert ok(bench.a.delete(PERSON))["status"] == "complete"


def test_a_deletion_whose_api_process_died_before_it_reached_the_run_is_resumed(bench):
    identity = bench.enrol(bench.a)
    assert files_of(bench, identity)
    bench.endpoint.enrolments.mark_deleted(identity)
    bench.reconcile(after_s=FULL_PASS_S)
    assert (files_of(bench, identity), deletions.pending(bench.run)) == ([], [])


def test_a_report_that_was_begun_before_a_deletion_is_built_again(bench, monkeypatch, tmp_path):
    identity = bench.enrol(bench.a)
    statuses = []

    def build_while_deleting(run, _):
        page = " ".join(run.identity_ids())
        statuses.append(ok(bench.a.delete(PERSON))["status"])
        return page

    monkeypatch.setattr(report, "build_report", build_while_deleting)
    people = instant.manifest(tmp_path, [instant.person("cy")])
    assert identity in instant.start(people, Path(bench.run.location), report=summary.write_report).published
    assert statuses == ["pending", "complete"]
    assert storage.read_bytes(bench.run.path("report.html")) == b"cy"


def test_the_command_shows_whether_a_deletion_is_pending(bench):
    command = ["identities", "delete", "ada", "--run", bench.run.location, "--yes"]
    driver = Lease.take(bench.run, 60)
    assert "the deletion is pending" in CliRunner().invoke(app, command).output
    driver.release()
    assert "the deletion is complete" in CliRunner().invoke(app, command).output


def test_a_deletion_charges_the_time_that_the_reconciler_has_not_seen(bench):
    identity = bench.enrol(bench.a)
    bench.ledger.update(identity, owner="team-a", state="running", stage="sft", seconds={"sft": 60.0})
    bench.ledger.flush()
    ok(bench.a.delete(PERSON))
    assert ok(bench.a.get("/v1/usage"))["data"][0]["training_gpu_seconds"] == 60


def test_the_audit_log_names_the_people_of_any_tenant_who_have_the_same_photos(bench):
    identity = bench.enrol(bench.a)
    twin = bench.enrol(bench.b)
    instant.start("", Path(bench.run.location))
    bench.run.write(
        identity_uri("cy"), [Identity("cy", "", [], originals=bench.run.identity(twin).originals)], Identity
    )
    instant.start(instant.manifest(Path(bench.run.location).parent, [instant.person("cy")]), Path(bench.run.location))
    assert ok(bench.a.delete(PERSON))["photos_elsewhere"] is False
    (line,) = [line for line in bench.endpoint.audit.read(subject=identity) if line.action == "identity.delete"]
    assert line.detail["photos_kept_with"] == {twin: 3, "cy": 3}


def test_a_job_removes_the_unfinished_tables_of_an_earlier_version(bench):
    leftover = f"pairs/.enrolled-{'0' * 16}.parquet.1f3a.partial"
    storage.write_bytes(bench.run.path(leftover), b"half")
    bench.enrol(bench.a)
    instant.start("", Path(bench.run.location))
    assert (bench.run.has(leftover), bench.run.has(layout.TABLES_MIGRATED)) == (False, True)
