"""Starts an endpoint's replica in the test's own process."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from serve.replica import deployment
from tests.serve.calls import as_tenant
from tests.serve.endpoint import BASE, Endpoint, Server
from tests.serve.worker_bench import FakeMetrics


def saved(settings, folder):
    (folder / "served.toml").write_text(settings.to_toml())
    return str(folder / "served.toml")


@contextmanager
def serving(settings, folder, **values):
    endpoint = Endpoint(folder, recipe=saved(settings, folder), base=BASE, **values)
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        yield endpoint, client


@pytest.fixture
def start_replica(monkeypatch):
    monkeypatch.setattr(deployment, "worker_name", lambda: "replica")  # These need Ray.
    monkeypatch.setattr(deployment, "assigned_device", lambda: "cpu")
    monkeypatch.setattr("serve.replica.metrics.EngineMetrics", FakeMetrics)
    monkeypatch.setattr(deployment.logs, "set_up", lambda _: None)
    started = []

    def start(settings):
        started.append(deployment.EngineReplica({**settings.model_dump(exclude_unset=True), "threads": 0}))
        return started[-1].worker

    yield start
    for replica in started:
        replica.worker.stop()
