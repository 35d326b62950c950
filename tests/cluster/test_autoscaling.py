"""Tests that Ray's own autoscaler starts the spot and on-demand nodes that the cluster files describe."""

from __future__ import annotations

import pytest

from tests.cluster.autoscaler import gpu_nodes


@pytest.fixture(autouse=True)
def no_instance_metadata(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.mark.parametrize("kind", ["aws", "cluster", "job", "serve"])
def test_without_spot_capacity_on_demand_nodes_start_within_15_minutes(kind):
    assert gpu_nodes(kind, gpus=4, minutes=15, has_spot=False) == {"gpu-on-demand": 2}


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("aws", {"gpu-on-demand": 2, "gpu-spot": 2}),
        ("cluster", {"gpu-spot": 4}),
        ("job", {"gpu-on-demand": 1, "gpu-spot": 3}),
        ("serve", {"gpu-spot": 4}),
    ],
)
def test_spot_nodes_that_take_ten_minutes_to_start_are_used(kind, expected):
    assert gpu_nodes(kind, gpus=4, minutes=15, has_spot=True, start_minutes=10) == expected


@pytest.mark.parametrize("kind", ["aws", "cluster"])
def test_a_huge_request_starts_at_most_15_nodes(kind):
    assert gpu_nodes(kind, gpus=50, minutes=5, has_spot=True) == {"gpu-on-demand": 2, "gpu-spot": 13}
