"""The labels of the job's metrics. tests/head/test_metrics.py scrapes the metrics from a Ray node."""

from __future__ import annotations

import pytest

from ray_jobs.monitoring import metrics


def test_only_the_first_identities_get_their_own_label_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics.ray_metrics, "Gauge", lambda *_: None)
    monkeypatch.setattr(metrics.ray_metrics, "Counter", lambda *_: None)
    fleet_metrics = metrics.FleetMetrics()
    labels = [fleet_metrics.label(f"p{number}") for number in range(metrics.IDENTITIES + 5)]
    assert labels == [f"p{number}" for number in range(metrics.IDENTITIES)] + ["others"] * 5
    assert (fleet_metrics.label("p7"), fleet_metrics.label(None)) == ("p7", "shared")
