"""`magicid prune` frees space on a full disk or quota, and never removes a file while a job runs.

`run` has one finished person with all training files, of which `unneeded` lists those that prune removes. `FullDisk`
has room for a number of further files, and can gain room with each removal.
"""

import errno
import os
import shutil
from pathlib import Path

import pytest

from magicid import storage
from magicid.runs import lease
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from tests.commands import magicid
from tests.ray_jobs.instant import manifest, person, settings, start


@pytest.fixture(scope="module")
def finished_run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished")
    start(manifest(folder, [person("ada")]), folder / "run", settings(trainer__keep_files=True))
    return folder / "run"


@pytest.fixture
def run(finished_run, tmp_path, monkeypatch):
    take = Lease.take
    monkeypatch.setattr(Lease, "take", lambda run, _lease_s, *arguments: take(run, 0.05, *arguments))
    return Run(str(shutil.copytree(finished_run, tmp_path / "run")))


def unneeded(run):
    files = Path(run.location).glob("training/**/*.safetensors")
    return [file for file in files if file.parent.name != "sft"]


class FullDisk:
    def __init__(self, monkeypatch, code=errno.ENOSPC, room=0, after_removal=lambda: None):
        self.room = room
        remove = storage.remove

        def flush(descriptor):
            if not os.path.isdir(descriptor):
                if self.room <= 0:
                    raise OSError(code, os.strerror(code))
                self.room -= 1

        def remove_and_report(location):
            remove(location)
            if location.endswith(".safetensors"):
                after_removal()

        monkeypatch.setattr(os, "fsync", flush)
        monkeypatch.setattr(storage, "remove", remove_and_report)


def write_silent_driver(run, heartbeat=1):
    """Store the lease of a job on another machine, which has not released it."""
    (Path(run.location) / "driver/lease-00000002.json").write_text(
        '{"fence": 2, "host": "other", "pid": 1, "began": 0, "lease_s": 0.05}'
    )
    (Path(run.location) / "driver/beat-00000002.json").write_text(
        f'{{"state": "driving", "number": {heartbeat}, "at": 0, "lease_s": 0.05}}'
    )


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
@pytest.mark.parametrize("room", [0, 1], ids=["no room", "room for a lease without a heartbeat"])
def test_prune_works_on_a_disk_that_stays_full(run, monkeypatch, code, room):
    write_silent_driver(run)
    FullDisk(monkeypatch, code, room)
    assert len(unneeded(run)) == 3
    output = magicid("prune", run.location, "--yes")
    assert unneeded(run) == []
    assert output.count("watching its heartbeat") == 1


def test_prune_takes_the_lease_once_there_is_room(run, monkeypatch):
    states = []

    def free_space():
        states.append(lease.newest(run)["beat"]["state"])
        disk.room = 1000

    disk = FullDisk(monkeypatch, after_removal=free_space)
    magicid("prune", run.location, "--yes")
    assert states == ["released", "driving", "driving"]
    assert lease.newest(run)["beat"]["state"] == "released"


@pytest.mark.parametrize("is_resuming", [False, True], ids=["a new job", "a job whose heartbeats had failed"])
def test_prune_stops_when_a_job_uses_the_freed_space(run, monkeypatch, is_resuming):
    if is_resuming:
        write_silent_driver(run)
    FullDisk(monkeypatch, after_removal=lambda: write_silent_driver(run, heartbeat=2))
    assert "a job has started" in magicid("prune", run.location, "--yes", code=2)
    assert len(unneeded(run)) == 2


def test_prune_does_not_start_beside_a_job_on_a_full_disk(run, monkeypatch):
    write_silent_driver(run)
    FullDisk(monkeypatch)
    monkeypatch.setattr(lease.time, "sleep", lambda _: write_silent_driver(run, heartbeat=2))
    assert "has had a running driver" in magicid("prune", run.location, "--yes", code=2)
    assert len(unneeded(run)) == 3


def test_prune_needs_the_lease_after_any_other_error(run, monkeypatch):
    FullDisk(monkeypatch, errno.EACCES)
    assert "Permission denied" in magicid("prune", run.location, "--yes", code=2)
    assert len(unneeded(run)) == 3
