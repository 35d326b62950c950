"""Tests of the lease: a second driver is rejected, a dead driver is replaced, and a replaced driver stops.

The lease allows one driver, a job's main process, per run directory. Its fence is a number that rises with each new
holder. The second argument of `Lease.take` is the time in seconds after which a silent holder may be replaced.
"""

from __future__ import annotations

import os
import socket
import threading
from pathlib import Path
from typing import Any

import pytest

from magicid import storage
from magicid.errors import LeaseError, StorageError
from magicid.runs import lease
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger

LEASE_S = 0.8


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(str(tmp_path / "run"))


def move_to_other_host(run: Run, fence: int = 1) -> None:
    """Rewrite the lease as if its driver ran on another machine, so that its process cannot be inspected."""
    location = run.path("driver", f"lease-{fence:08d}.json")
    storage.write_json(location, {**storage.read_json(location), "host": "far-away", "boot": "another", "pid": 41})


def stop_heartbeat(held: Lease) -> Lease:
    """Stop a lease's heartbeat without releasing it, as if the driver hung."""
    held._stop.set()
    held._thread.join()
    held._stop.clear()
    return held


def test_a_second_driver_is_rejected_with_the_name_of_the_first(run: Run) -> None:
    first = Lease.take(run, LEASE_S)
    messages: list[str] = []
    with pytest.raises(LeaseError) as rejected:
        Lease.take(run, LEASE_S, messages.append)
    assert f"{socket.gethostname()} (process {os.getpid()})" in str(rejected.value)
    assert "since " in str(rejected.value)
    assert "magicid status" in rejected.value.action
    assert "watching its heartbeat for 0.8 s" in messages[0]
    first.check()
    first.release()


def test_a_released_run_is_taken_at_once_with_a_higher_fence(run: Run) -> None:
    for fence in range(1, 7):
        held = Lease.take(run, 3600)  # the test would time out if this waited
        assert held.fence == fence
        held.release()
    kept = [name.rsplit("/", 1)[1] for name in storage.list_files(run.path("driver"), ".json")]
    assert [name for name in kept if name.startswith("lease")] == ["lease-00000005.json", "lease-00000006.json"]


def test_a_killed_local_driver_is_replaced_at_once(run: Run) -> None:
    held = stop_heartbeat(Lease.take(run, 3600))
    child = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(child, 0)
    location = run.path("driver", "lease-00000001.json")
    storage.write_json(location, {**storage.read_json(location), "pid": child})
    after = Lease.take(run, 3600)
    assert (held.fence, after.fence) == (1, 2)
    after.release()


@pytest.mark.parametrize("key", ["boot", "pid_namespace"])
@pytest.mark.parametrize("other", ["another", None])
def test_an_equal_host_name_does_not_imply_the_same_machine_or_container(run: Run, key: str, other: str | None) -> None:
    Lease.take(run, 3600).release()
    latest: Any = lease.newest(run)
    child = os.posix_spawn("/bin/true", ["true"], {})
    os.waitpid(child, 0)
    assert lease._known_dead({**latest, "pid": child})
    assert not lease._known_dead({**latest, "pid": child, key: other})


def test_a_new_driver_waits_for_the_previous_drivers_longer_timeout(run: Run) -> None:
    slow = Lease.take(run, 3 * LEASE_S)
    move_to_other_host(run)
    messages: list[str] = []
    with pytest.raises(LeaseError, match="a running driver on far-away"):
        Lease.take(run, LEASE_S / 8, messages.append)  # shorter than the other's heartbeat interval
    assert "watching its heartbeat for 2.4 s" in messages[0]
    slow.release()


def test_a_stale_lease_is_taken_over_and_the_old_driver_stops_writing(run: Run) -> None:
    old = Lease.take(run, LEASE_S)
    writer = Ledger(run, old.fence, every_s=0, may_write=old.check)
    stop_heartbeat(old)
    move_to_other_host(run)
    new = Lease.take(run, LEASE_S)
    assert new.fence == 2
    writer.update("ada", owner="t")
    with pytest.raises(LeaseError, match="taken over by another driver"):
        writer.flush()
    with pytest.raises(LeaseError):
        old.check()
    old.release()
    assert lease.newest(run)["fence"] == 2  # type: ignore[index]
    assert storage.read_json(run.path("driver", "beat-00000002.json"))["state"] == "driving"
    new.check()
    new.release()


def test_a_driver_stops_after_several_others_took_over(run: Run) -> None:
    old = stop_heartbeat(Lease.take(run, LEASE_S))
    move_to_other_host(run)
    for _ in range(4):
        Lease.take(run, LEASE_S).release()
    assert not storage.exists(run.path("driver", "lease-00000002.json"))  # the next lease was already removed
    old._last_heartbeat -= LEASE_S
    with pytest.raises(LeaseError, match="taken over by another driver"):
        old.check()


@pytest.mark.process_timing
def test_only_one_of_many_simultaneous_drivers_gets_the_lease(run: Run) -> None:
    ready = threading.Barrier(6)
    taken = []
    rejected = []

    def start() -> None:
        ready.wait()
        try:
            taken.append(Lease.take(run, LEASE_S))
        except LeaseError as error:
            rejected.append(error)

    threads = [threading.Thread(target=start) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(taken), len(rejected)) == (1, 5)
    taken[0].check()
    taken[0].release()


def test_a_driver_stops_if_it_cannot_write_heartbeats_for_a_lease_period(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = stop_heartbeat(Lease.take(run, LEASE_S))

    def broken(*_: Any) -> str:
        raise StorageError("no route to the store", "wait")

    monkeypatch.setattr(storage, "write_json", broken)
    held._last_heartbeat -= LEASE_S / 2 + 0.01
    held.check()  # a brief storage outage is tolerated
    held._last_heartbeat -= LEASE_S
    with pytest.raises(LeaseError, match=r"heartbeat could not be written.*no route"):
        held.check()


@pytest.mark.process_timing
@pytest.mark.parametrize("is_checked", [True, False])
def test_a_hanging_heartbeat_blocks_neither_check_nor_release(run, monkeypatch, is_checked):
    monkeypatch.setattr(lease, "_MIN_WAIT_S", 0)
    held = Lease.take(run, LEASE_S)
    hangs = threading.Event()
    responds = threading.Event()
    exists = storage.exists
    monkeypatch.setattr(storage, "exists", lambda location: hangs.set() or (responds.wait(30) and exists(location)))
    assert hangs.wait(30)
    before = storage.fingerprints(run.location)
    if is_checked:
        held._last_heartbeat -= LEASE_S / 2
        with pytest.raises(LeaseError, match=r"heartbeat could not be written.*does not respond"):
            held.check()
    held.release()
    assert held._thread.is_alive()
    responds.set()
    held._thread.join()
    assert storage.fingerprints(run.location) == before  # A late heartbeat would turn the next driver away.


@pytest.mark.process_timing
def test_a_takeover_during_a_slow_heartbeat_is_noticed(run, monkeypatch):
    held = stop_heartbeat(Lease.take(run, LEASE_S))
    write = storage.write_json

    def write_slowly(location, content):
        threading.Event().wait(LEASE_S)
        write(run.path("driver", "lease-00000002.json"), {})
        write(location, content)

    monkeypatch.setattr(storage, "write_json", write_slowly)
    held._last_heartbeat -= LEASE_S
    with pytest.raises(LeaseError, match="taken over"):
        held.check()


def test_a_driver_is_alive_until_its_heartbeat_expires_or_it_releases_the_lease(run: Run) -> None:
    assert lease.newest(run) is None
    assert not lease.alive(None)
    held = Lease.take(run, 3600)
    latest: Any = lease.newest(run)
    assert lease.alive(latest)
    assert not lease.alive(latest, latest["beat"]["at"] + 3601)
    held.release()
    assert not lease.alive(lease.newest(run))
