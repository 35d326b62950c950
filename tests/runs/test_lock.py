"""Only one process at a time rewrites the files that several people share."""

from __future__ import annotations

import subprocess
import sys

import pytest

from magicid.errors import StorageError
from magicid.operations import erasure
from magicid.runs import ledger, lock
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.schema import Rejected

DELETE = """
import sys
from magicid.operations import erasure
print("ready", flush=True)
for name in sys.stdin.read().split():
    erasure.delete(sys.argv[1], name)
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
    with pytest.raises(StorageError, match="locked for"), lock.rewriting(run):
        pass
    holder._stop.set()  # Its heartbeat ends without a release.
    monkeypatch.setattr(lock, "WAIT_S", 30)
    with lock.rewriting(run), lock.rewriting(run):
        erasure.delete(run.location, "ada")
