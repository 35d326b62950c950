"""A deletion stays pending while another process may undo it, and it finds the results that users added."""

import json

import pytest

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.operations import erasure
from magicid.operations.erasure_tables import SharedTable
from magicid.runs import deletions, lease, lock
from magicid.runs.directory import Run
from magicid.schema import Rejected


def test_a_driver_without_its_first_heartbeat_keeps_a_deletion_pending(tmp_path):
    run = Run(str(tmp_path))
    lease.Lease.take(run, 60).release()
    storage.remove(run.path("driver", "beat-00000001.json"))
    erasure.delete(run.location, "ada")
    assert deletions.is_pending(run, "ada")
    file = run.path("driver", "lease-00000001.json")
    storage.write_json(file, {**storage.read_json(file), "began": 0})
    erasure.delete(run.location, "ada")
    assert not deletions.is_pending(run, "ada")


def test_a_deletion_waits_for_the_workers_of_an_interrupted_driver(tmp_path):
    run = Run(str(tmp_path))
    driver = lease.Lease.take(run, 60)
    driver.note_interruption()
    driver.release()
    with pytest.raises(LeaseError, match="has released"):  # Its remaining threads start no further stage.
        driver.check()
    erasure.delete(run.location, "ada")
    assert deletions.is_pending(run, "ada")
    assert not lease.alive(lease.newest(run)), "another driver may start at once"
    file = run.path("driver", "beat-00000001.json")
    storage.write_json(file, {**storage.read_json(file), "at": 0})
    erasure.delete(run.location, "ada")
    assert not deletions.is_pending(run, "ada")


def test_a_deletion_that_lost_the_lock_does_not_write_its_old_copy(tmp_path, monkeypatch):
    run = Run(str(tmp_path))
    run.write("rejected.parquet", [Rejected("photo", name, "blurred", "replace it") for name in "ab"], Rejected)
    remove_rows = SharedTable.remove_rows

    def after_a_stall(table):
        held = lock._held[run.location]
        storage.write_json(run.path(lock.FOLDER, f"lease-{held.fence + 1:08d}.json"), {})
        held._last_heartbeat -= lock.LEASE_S
        return remove_rows(table)

    monkeypatch.setattr(SharedTable, "remove_rows", after_a_stall)
    with pytest.raises(StorageError, match="has expired"):
        erasure.delete(run.location, "a")
    assert len(run.read("rejected.parquet", Rejected)) == 2


def test_a_resumed_deletion_removes_an_enrolled_persons_added_results(tmp_path):
    name = "enrolled-" + "1" * 16
    run = Run(str(tmp_path))
    file = run.path("evaluation", "comparison", "clips.jsonl")
    storage.write_bytes(
        file, b'{"identity": "%s", "file": "a.mp4"}\n{"identity": "bruno", "file": "b.mp4"}\n' % name.encode()
    )
    deletions.request(run, name)
    erasure.resume_all(run.location)
    assert json.loads(storage.read_bytes(file)) == {"identity": "bruno", "file": "b.mp4"}
