"""Only one process at a time rewrites the files of a run directory that hold rows about several people.

The lock is a lease with a heartbeat. A lease file with a higher number (`fence`) means that another process has taken
it over. `instant.start` runs the training job with stubs in place of Ray and the models.
"""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace

import pytest

from magicid import storage
from magicid.errors import StorageError
from magicid.operations.deletion import sweep
from magicid.people import sending
from magicid.people.privacy import consent_log
from magicid.recipe import Identities
from magicid.runs import ledger, lock
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.schema import Rejected
from ray_jobs.monitoring import summary
from tests.ray_jobs import instant

DELETE = """
import sys
from magicid.operations.deletion import sweep
print("ready", flush=True)
for name in sys.stdin.read().split():
    sweep.delete(sys.argv[1], name)
"""


@pytest.mark.slow
@pytest.mark.process_timing
def test_two_processes_that_delete_at_once_do_not_restore_each_others_rows(tmp_path):
    run = Run(str(tmp_path))
    people = [f"person-{number}" for number in range(1000)]
    writer = ledger.Ledger(run, 1, every_s=0)
    for name in people:
        writer.update(name, owner="a", state=ledger.DONE)
    writer.close()
    run.write("rejected.parquet", [Rejected("photo", name, "blurred", "replace it") for name in people], Rejected)
    command = [sys.executable, "-c", DELETE, run.location]
    processes = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in "12"]
    assert [process.stdout.readline() for process in processes] == ["ready\n"] * 2
    for first, process in enumerate(processes):
        with process.stdin:
            process.stdin.write(" ".join(people[first:10:2]))
    for process in processes:
        with process:
            assert process.wait() == 0
    assert list(ledger.read(run)) == [row.name for row in run.read("rejected.parquet", Rejected)] == people[10:]


@pytest.mark.process_timing
def test_the_lock_waits_for_a_living_holder_and_replaces_a_dead_one(tmp_path, monkeypatch):
    run = Run(str(tmp_path))
    holder = Lease.take(run, 0.5, folder=lock.FOLDER)
    monkeypatch.setattr(lock, "LEASE_S", 0.5)
    monkeypatch.setattr(lock, "WAIT_S", 0.1)
    with pytest.raises(StorageError, match="locked for"), lock.hold_rewrite_lock(run):
        pass
    holder._stop.set()  # Its heartbeat ends without a release.
    monkeypatch.setattr(lock, "WAIT_S", 30)
    with lock.hold_rewrite_lock(run), lock.hold_rewrite_lock(run):
        sweep.delete(run.location, "ada")


def write_report(run, _):
    def reject(kind, name, error):
        raise error

    accounts = SimpleNamespace(run=run, ledger=SimpleNamespace(records={}), begun=set(), rejected=[], reject=reject)
    summary.write_report(accounts, with_page=False)


@pytest.mark.parametrize(
    ("rewrite", "path"),
    [
        (lambda run, _: sweep.delete(run.location, "a"), "rejected.parquet"),
        (lambda run, _: consent_log.remove_rows(run.location, "a".__eq__), "consent/first-grants"),
        (lambda run, people: sending.send(people, run.location, Identities()), "sent.jsonl"),
        (lambda run, people: instant.start(people, run.location), "ledger"),
        (write_report, "rejected.parquet"),
    ],
    ids=["deletion", "consent", "submission", "ledger", "report"],
)
def test_a_process_that_lost_the_lock_does_not_write_its_old_copy(tmp_path, monkeypatch, rewrite, path):
    run = Run(str(tmp_path / "run"))
    run.write("rejected.parquet", [Rejected("photo", name, "blurred", "replace it") for name in "ab"], Rejected)
    if path.startswith("consent"):
        grants = b'{"identity_id": "a", "status": "granted"}\n{"identity_id": "b", "status": "granted"}\n'
        storage.write_bytes(run.path(path, "1.jsonl"), grants)
    before = storage.fingerprints(run.path(path))
    acquire = lock._acquire

    def acquire_and_stall(run):
        held = acquire(run)
        storage.write_json(run.path(lock.FOLDER, f"lease-{held.fence + 1:08d}.json"), {})
        held._last_heartbeat -= lock.LEASE_S
        return held

    monkeypatch.setattr(lock, "_acquire", acquire_and_stall)
    with pytest.raises(StorageError, match="has expired"):
        rewrite(run, instant.manifest(tmp_path, [instant.person("cy", consent="form 1")]))
    assert storage.fingerprints(run.path(path)) == before
    storage.write_bytes(run.path("notes.txt"), b"Writes outside the lock are not checked.")


def test_the_check_before_a_write_to_a_bucket_renews_a_late_heartbeat(tmp_path, monkeypatch):
    run = Run(f"memory://{tmp_path.name}")
    held = lock._acquire(run)
    held._last_heartbeat -= lock.LEASE_S
    monkeypatch.setattr(lock, "_acquire", lambda _: held)
    with lock.hold_rewrite_lock(run):
        run.write("rejected.parquet", [], Rejected)
        assert storage.read_json(run.path(lock.FOLDER, "beat-00000001.json"))["number"] == 2
    storage.remove(run.location)
