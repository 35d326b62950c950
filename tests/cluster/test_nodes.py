"""The image's health check matches Ray's nodes. tests/ray_jobs/several_nodes/test_stopping_pod.py queries one."""

from __future__ import annotations

from ray._private import ray_constants

from tests.cluster.manifests import CLUSTER


def test_health_check_uses_the_port_of_the_ray_agent() -> None:
    port = ray_constants.DEFAULT_DASHBOARD_AGENT_LISTEN_PORT
    assert f"http://127.0.0.1:{port}/api/local_raylet_healthz" in (CLUSTER / "Dockerfile").read_text()
