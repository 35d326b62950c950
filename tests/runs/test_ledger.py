"""Tests of the ledger: what a reader sees while the driver writes, merges files or is replaced.

The ledger stores each person's training state as snapshots and event files, which the job's main process (the driver)
writes. In `Ledger(run, 1, every_s=0)`, 1 is a number that rises with each new driver, and 0 turns background writes
off.
"""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.runs.ledger import Ledger


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(str(tmp_path))


def test_a_reader_sees_only_flushed_changes(run: Run) -> None:
    writer = Ledger(run, 1, every_s=0)
    writer.update("ada", owner="studio", state=ledger.RUNNING, attempts={"sft": 1.0}, deadline=12.5)
    writer.flush()
    writer.add_seconds("ada", sft=2.0, hpo=1.0)
    writer.add_seconds("ada", sft=0.5)
    assert ledger.read(run) == {
        **writer.records,
        "ada": ledger.Record("ada", "studio", ledger.RUNNING, attempts={"sft": 1.0}, deadline=12.5),
    }
    writer.close()
    assert ledger.read(run)["ada"].seconds == {"sft": 2.5, "hpo": 1.0}


def test_states_are_counted_as_they_change(run: Run) -> None:
    writer = Ledger(run, 1, every_s=0)
    for name in ("ada", "ben", "eve"):
        writer.update(name, owner="studio")
    writer.update("ben", state=ledger.RUNNING)
    writer.forget("eve")
    assert +writer.states == {ledger.WAITING: 1, ledger.RUNNING: 1}
    writer.close()
    assert +Ledger(run, 2, every_s=0).states == {ledger.WAITING: 1, ledger.RUNNING: 1}


def test_many_changes_are_merged_into_few_files_and_the_newest_state_wins(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "_MERGED", 3)
    writer = Ledger(run, 1, every_s=0)
    for number in range(100):
        writer.update(f"p{number % 7}", owner="studio", done=float(number))
        writer.flush()
        assert (
            len(storage.list_files(run.path("ledger"))) <= 1 + 2 * 5
        )  # 3**4 < 100: at most 2 files in each of 5 levels
        assert ledger.read(run) == writer.records
    writer.forget("p0")
    assert "p0" not in ledger.read(run)
    writer.update("p1", done=-1.0)
    writer.flush()
    assert ledger.read(Run(run.location)) == writer.records


def test_changes_of_a_failed_write_are_written_later(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = Ledger(run, 1, every_s=0)
    writer.update("ada", owner="studio", state=ledger.DONE)

    def full(*_: object) -> str:
        raise StorageError("the disk is full", "make room")

    with monkeypatch.context() as patch:
        patch.setattr(storage, "write_bytes", full)
        patch.setattr(storage, "write_table", full)
        with pytest.raises(StorageError):
            writer.flush()
        with pytest.raises(StorageError):
            writer.close()
    assert ledger.read(run) == {}
    writer.flush()
    assert ledger.read(run) == writer.records


def test_a_reader_retries_when_its_files_were_merged(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "_MERGED", 3)
    writer = Ledger(run, 1, every_s=0)
    original_read = ledger._read
    interruptions = []

    def change(times: int) -> None:
        for _ in range(times):
            done = writer.records["ada"].done if "ada" in writer.records else 0.0
            writer.update("ada", owner="studio", done=done + 1)
            writer.flush()

    def read_late(files: list[str], cache: None) -> dict[str, ledger.Record]:
        if len(interruptions) < 2:
            interruptions.append(len(files))
            change(3)  # the files that were listed are gone
        return original_read(files, cache)

    change(2)
    monkeypatch.setattr(ledger, "_read", read_late)
    assert ledger.read(run)["ada"].done == 8
    assert len(interruptions) == 2


def files(run: Run) -> list[str]:
    return [name.rsplit("/", 1)[1] for name in storage.list_files(run.path("ledger"))]


def test_a_new_driver_resumes_and_the_old_drivers_files_are_ignored(run: Run) -> None:
    old = Ledger(run, 1, every_s=0)
    old.update("ada", owner="t", stage="sft")
    old.update("bo", owner="t")
    old.flush()
    new = Ledger(run, 2, every_s=0)
    assert new.records["ada"].stage == "sft"
    new.update("ada", stage="hpo")
    new.flush()
    old.update("ada", stage="photo clips")  # the old driver has not noticed the takeover yet
    old.update("late", owner="t")
    old.flush()
    records = ledger.read(run)
    assert {name: record.stage for name, record in records.items()} == {"ada": "hpo", "bo": ""}
    new.close()
    assert all("-00000002-" in name for name in files(run))  # the old driver's files were removed


def test_a_driver_that_lost_its_run_writes_nothing(run: Run) -> None:
    lost: list[Exception] = []

    def may_write() -> None:
        if lost:
            raise lost[0]

    writer = Ledger(run, 1, every_s=0, may_write=may_write)
    writer.update("ada", owner="t")
    lost.append(LeaseError("it is another's", "stop"))
    before = files(run)
    for write in (writer.flush, writer.close):
        with pytest.raises(LeaseError):
            write()
    assert files(run) == before


def test_the_background_thread_writes_changes(run: Run) -> None:
    writer = Ledger(run, 1, every_s=0.01)
    writer.update("ada", owner="t")
    for _ in range(3000):
        if ledger.read(run):
            break
        threading.Event().wait(0.01)
    assert list(ledger.read(run)) == ["ada"]
    writer.update("new", state=ledger.WAITING)  # an update for a person who was deleted in the meantime
    writer.close()
    assert list(ledger.read(run)) == ["ada"]


@pytest.mark.process_timing
def test_changes_made_together_are_seen_together(run: Run) -> None:
    writer = Ledger(run, 1, every_s=0)
    for name in ("ada", "bo"):
        writer.update(name, owner="t")
    writer.flush()
    stop = threading.Event()

    def write() -> None:
        number = 0
        while not stop.wait(0.01):
            number += 1
            for name in ("ada", "bo"):
                writer.update(name, done=float(number))
            writer.flush()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for _ in range(30):
            records = ledger.read(run)
            assert records["ada"].done == records["bo"].done
    finally:
        stop.set()
        thread.join()


def test_many_new_records_are_written_as_a_snapshot(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "_SNAPSHOT_CHANGES", 5)
    writer = Ledger(run, 1, every_s=0)
    for number in range(10):
        writer.update(f"p{number}", owner="studio")
    writer.flush()
    assert [name.rsplit("/", 1)[1] for name in storage.list_files(run.path("ledger"))] == [
        "snapshot-00000001-00000002.parquet"
    ]
    assert ledger.read(run) == writer.records
