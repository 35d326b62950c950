"""The deletion of a person's data stays pending while a training process may still write their files again.

A job's main process, the driver, holds a lease on the run directory. If it is interrupted or killed, its workers count
as alive for one lease period, here 60 s. `sweep.delete` removes the files from outside the job.
`sweep.finish_as_driver` does so from inside, and returns whether the deletion is complete.
"""

import time

import pytest

from magicid import storage
from magicid.errors import LeaseError
from magicid.operations.deletion import sweep
from magicid.runs import deletions, lease
from magicid.runs.directory import Run


def test_a_driver_without_its_first_heartbeat_keeps_a_deletion_pending(tmp_path):
    run = Run(str(tmp_path))
    lease.Lease.take(run, 60).release()
    storage.remove(run.path("driver", "beat-00000001.json"))
    sweep.delete(run.location, "ada")
    assert deletions.is_pending(run, "ada")
    file = run.path("driver", "lease-00000001.json")
    storage.write_json(file, {**storage.read_json(file), "began": 0})
    sweep.delete(run.location, "ada")
    assert not deletions.is_pending(run, "ada")


def test_a_deletion_waits_for_the_workers_of_an_interrupted_driver(tmp_path):
    run = Run(str(tmp_path))
    driver = lease.Lease.take(run, 60)
    driver.note_interruption()
    driver.release()
    with pytest.raises(LeaseError, match="has released"):  # Its remaining threads start no further stage.
        driver.check()
    sweep.delete(run.location, "ada")
    assert deletions.is_pending(run, "ada")
    assert not lease.alive(lease.newest(run)), "another driver may start at once"
    file = run.path("driver", "beat-00000001.json")
    storage.write_json(file, {**storage.read_json(file), "at": 0})
    sweep.delete(run.location, "ada")
    assert not deletions.is_pending(run, "ada")


@pytest.mark.parametrize("ending", ["interrupted", "killed"])
def test_later_drivers_wait_for_the_workers_of_an_earlier_one(tmp_path, monkeypatch, ending):
    run = Run(str(tmp_path))
    first = lease.Lease.take(run, 60)
    first.note_interruption()
    first.release()
    if ending == "killed":
        beat = {"state": "driving", "at": time.time(), "lease_s": 60}
        storage.write_json(run.path("driver", "beat-00000001.json"), beat)
        monkeypatch.setattr(lease, "_known_dead", lambda _: True)
    deletions.request(run, "ada")
    for _ in range(3):  # The third of these drivers no longer finds the first one's files.
        driver = lease.Lease.take(run, 60)
        storage.write_bytes(run.path("training/ada/sft/lora.safetensors"), b"late")
        assert not sweep.finish_as_driver(run.location, "ada")
        assert not run.has("training/ada")
        driver.release()
        sweep.delete(run.location, "ada")
        assert deletions.is_pending(run, "ada")

    later = time.time() + 60
    monkeypatch.setattr(time, "time", lambda: later)
    driver = lease.Lease.take(run, 60)
    assert sweep.finish_as_driver(run.location, "ada")
    driver.release()
    assert not deletions.is_pending(run, "ada")


def test_a_driver_does_not_wait_for_one_that_ended_normally(tmp_path):
    run = Run(str(tmp_path))
    lease.Lease.take(run, 60).release()
    driver = lease.Lease.take(run, 60)
    deletions.request(run, "ada")
    assert sweep.finish_as_driver(run.location, "ada")
    driver.release()
