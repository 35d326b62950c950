"""The labels and values of the jobs' metrics. tests/head/test_metrics.py scrapes the metrics from a Ray node."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest import mock

import pytest

from ray_jobs.monitoring import metrics


def test_only_the_first_identities_get_their_own_label_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics.ray_metrics, "Gauge", lambda *_: None)
    monkeypatch.setattr(metrics.ray_metrics, "Counter", lambda *_: None)
    fleet_metrics = metrics.FleetMetrics()
    labels = [fleet_metrics.label(f"p{number}") for number in range(metrics.IDENTITIES + 5)]
    assert labels == [f"p{number}" for number in range(metrics.IDENTITIES)] + ["others"] * 5
    assert (fleet_metrics.label("p7"), fleet_metrics.label(None)) == ("p7", "shared")


@pytest.fixture
def gauges(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """The latest values of the batch `s3://bucket/out`: its rows by status, and its `stalled` seconds."""
    values = {}

    def record(value: float, labels: dict[str, str]) -> None:
        assert labels["batch"] == "s3://bucket/out"
        values[labels.get("status", "stalled")] = value

    monkeypatch.setattr(metrics.ray_metrics, "Gauge", lambda *_: mock.Mock(set=record))
    return values


def test_a_batch_counts_as_stalled_since_its_last_finished_row(gauges: dict[str, float]) -> None:
    batch = SimpleNamespace(rows=range(5), outcomes={0: mock.Mock(status="invalid")})
    batch_metrics = metrics.BatchMetrics()
    for now in (100, 400):
        batch_metrics.report(batch, "s3://user:password@bucket/out/", now)
    assert gauges == {"pending": 4, "invalid": 1, "completed": 0, "failed": 0, "denied": 0, "stalled": 300}
    batch.outcomes[1] = mock.Mock(status="completed")
    batch_metrics.report(batch, "s3://bucket/out", 500)
    assert (gauges["pending"], gauges["completed"], gauges["stalled"]) == (3, 1, 0)


@pytest.mark.timeout(60)
def test_a_batch_is_exported_while_it_hangs_and_when_it_ends(
    gauges: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "_REFRESH_S", 0.01)
    batch = SimpleNamespace(rows=range(1), outcomes={})
    with metrics.BatchMetrics().exporting(batch, "s3://bucket/out"):
        while not gauges.get("stalled"):
            time.sleep(0.01)
        batch.outcomes[0] = mock.Mock(status="failed")
    assert (gauges["pending"], gauges["failed"]) == (0, 1)
