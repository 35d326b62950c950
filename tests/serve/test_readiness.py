"""Readiness failures appear at /readyz, at /metrics and in the log, with their original cause.

`endpoint` is the HTTP API without Ray. Its `engine` stands for Ray Serve's status of the replicas that generate videos,
whose first field counts the running ones. The failure `CLIPS` concerns the storage of videos, `MACHINE` means that no
replica can be scheduled, and `MODEL` that the replicas fail to start.
"""

from __future__ import annotations

import inspect
import logging
import shutil
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from ray.serve._private import deployment_state
from ray.serve.schema import DeploymentStatusOverview
from sqlalchemy.exc import OperationalError

from magicid.errors import StorageError
from serve import readiness
from serve.api import errors
from serve.app import NO_PLACE, read_engine_status
from serve.readiness import CLIPS, DATABASE, MACHINE, MODEL, EngineStatus, ReadinessChecks
from tests.hosts import wait_for
from tests.serve.calls import error_of
from tests.serve.endpoint import Endpoint


def status(message: str, trigger: str = "AUTOSCALING", **replicas: int) -> DeploymentStatusOverview:
    return DeploymentStatusOverview("UPSCALING", trigger, replicas, message)


def test_ray_serves_status_explains_why_no_replica_is_running() -> None:
    waits = f"Deployment 'Engine' has 1 replicas that have taken more than 30s {NO_PLACE}. Resources: GPU 1"
    assert read_engine_status(status("", RUNNING=2, STARTING=1)) == EngineStatus(2)
    assert read_engine_status(status("", STARTING=1)) == EngineStatus(0), "it loads its model"
    assert read_engine_status(status(waits, STARTING=1)) == EngineStatus(0, MACHINE, waits)
    assert read_engine_status(status(waits, RUNNING=1, STARTING=1)) == EngineStatus(1), "one replica is running"
    failed = read_engine_status(status("failed to start 3 times.\nError:\n no weights", "REPLICA_STARTUP_FAILED"))
    assert failed == EngineStatus(0, MODEL, "failed to start 3 times. Error: no weights")
    assert NO_PLACE in inspect.getsource(deployment_state), "Ray Serve has changed this message"


def _full_disk(monkeypatch: pytest.MonkeyPatch, endpoint: Endpoint) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=0))


def _full_of_clips(monkeypatch: pytest.MonkeyPatch, endpoint: Endpoint) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=20 << 20))


def _database_outage(monkeypatch: pytest.MonkeyPatch, endpoint: Endpoint) -> None:
    def fail(*_: Any) -> None:
        raise OperationalError("update", {}, sqlite3.OperationalError("disk I/O error"))

    monkeypatch.setattr(endpoint.database, "session", fail)
    monkeypatch.setattr(endpoint.database, "reading", fail)


@pytest.mark.process_timing
@pytest.mark.parametrize(
    ("inject_fault", "failing", "cause"),
    [
        (_full_disk, {DATABASE, CLIPS}, "is full"),
        (_full_of_clips, {CLIPS}, "is full"),
        (_database_outage, {DATABASE}, "disk I/O error"),
    ],
)
def test_a_failing_database_or_disk_is_reported_everywhere(
    endpoint: Endpoint,
    client: httpx.Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    inject_fault: Callable[..., None],
    failing: set[str],
    cause: str,
) -> None:
    now = time.monotonic
    later = [0]
    monkeypatch.setattr(readiness.time, "monotonic", lambda: now() + later[0])
    checks = ReadinessChecks(endpoint.database, endpoint.settings.clips_location, lambda: endpoint.engine)
    checks.log_changes()
    assert client.get("/readyz").status_code == 200
    assert 'magicid_trouble{reason="database"} 0.0' in client.get("/metrics").text
    later[0] += 100  # Let the cached results expire.
    with monkeypatch.context() as patch:
        inject_fault(patch, endpoint)
        error = error_of(client.get("/readyz"), 503)
        assert error["code"] in failing
        assert endpoint.settings.data not in error["message"]
        metrics = client.get("/metrics")
        assert metrics.status_code == 200
        for name in (DATABASE, CLIPS, MACHINE, MODEL):
            assert f'magicid_trouble{{reason="{name}"}} {float(name in failing)}' in metrics.text
        for _ in range(3):
            checks.log_changes()
    later[0] += 100
    checks.log_changes()
    lines = [record for record in caplog.records if hasattr(record, "trouble")]
    assert {record.trouble for record in lines} == failing
    assert len(lines) == 2 * len(failing), "each failure is logged when it starts and when it ends"
    assert all(cause in record.problem for record in lines if record.levelno == logging.ERROR)


@pytest.mark.process_timing
def test_other_callers_do_not_wait_for_unresponsive_storage(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = ReadinessChecks(endpoint.database, endpoint.settings.clips_location, lambda: endpoint.engine)
    check_started = threading.Event()
    may_respond = threading.Event()

    def hang(location: str) -> None:
        check_started.set()
        assert may_respond.wait(60)
        raise StorageError("the bucket does not answer", "wait")

    monkeypatch.setattr(readiness, "check_writable", hang)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(checks.failures)
        assert check_started.wait(60)
        assert checks.failures() == {}
        may_respond.set()
        assert first.result(60) == checks.failures() == {CLIPS: "the bucket does not answer"}


def test_a_replica_that_cannot_be_scheduled_is_reported_with_its_reason(
    endpoint: Endpoint, client: httpx.Client
) -> None:
    endpoint.engine = EngineStatus(0, MACHINE, "1 GPU is asked for, and 0 are there")
    assert "free GPU" in error_of(client.get("/readyz"), 503)["message"]
    assert 'magicid_trouble{reason="machine"} 1.0' in client.get("/metrics").text


def test_a_failed_request_is_logged_with_the_databases_message(caplog: pytest.LogCaptureFixture) -> None:
    errors.report(OperationalError("insert", {}, sqlite3.OperationalError("database or disk is full")), "req_1")
    assert "database or disk is full" in caplog.text


@pytest.mark.process_timing
@pytest.mark.parametrize("failure", [DATABASE, CLIPS, readiness.MODERATION])
def test_a_hanging_check_counts_as_failed_until_it_ends(endpoint, monkeypatch, failure):
    now = 0
    may_respond = threading.Event()
    monkeypatch.setattr(readiness, "time", SimpleNamespace(monotonic=lambda: now))

    def check(name):
        return lambda *_: name != failure or may_respond.wait(60)

    monkeypatch.setattr(readiness, "_check_database", check(DATABASE))
    monkeypatch.setattr(readiness, "_check_clips", check(CLIPS))
    checks = ReadinessChecks(endpoint.database, "clips", lambda: endpoint.engine, check(readiness.MODERATION))
    may_respond.set()
    assert checks.failures() == {}
    monkeypatch.setattr(readiness, "_BACKGROUND_WAIT_S", 0.2)
    may_respond.clear()
    now += 300
    assert checks.failures() == {}
    # This is one second beyond the check's time limit.
    now += 151 if failure == readiness.MODERATION else 21
    assert list(checks.failures()) == [failure]
    may_respond.set()
    assert wait_for(lambda: not checks.failures(), 60, 0.01)


@pytest.mark.parametrize("failure", readiness.NODE_FAILURES)
def test_a_failed_node_check_is_reported_without_the_nodes_name(endpoint, client, failure):
    endpoint.engine = EngineStatus(1, node_failures={failure: "node gpu-7 differs"})
    error = error_of(client.get("/readyz"), 503)
    assert (error["code"], "gpu-7" in error["message"]) == (failure, False)
    assert f'magicid_trouble{{reason="{failure}"}} 1.0' in client.get("/metrics").text
    assert client.get("/healthz").status_code == 200
