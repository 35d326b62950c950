"""Removes a worker node from a test cluster, and waits for the effect."""

from __future__ import annotations

import time

import ray


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def lose_worker(cluster, index):
    """Kill a worker's host, and wait until Ray has noticed."""
    gpus = ray.cluster_resources()["GPU"]
    cluster.kill_worker(index)
    wait_until(lambda: ray.cluster_resources()["GPU"] < gpus)
