"""Tests on real Ray nodes that health checks need no token and that the preStop hook drains a node."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from ray._private import ray_constants

from tests.cluster.manifests import CLUSTER, container, ray_clusters


@pytest.mark.process_timing
@pytest.mark.slow
@pytest.mark.xdist_group("ray")
def test_stopping_pod_finishes_its_work_accepts_no_new_work_and_exits() -> None:
    (group,) = (g for g in ray_clusters()["serve"]["workerGroupSpecs"] if g["groupName"] == "gpu-spot")
    *_, script = container(group["template"])["lifecycle"]["preStop"]["exec"]["command"]
    with tempfile.TemporaryDirectory(prefix="mid-") as folder:  # a short path, because it contains Unix sockets
        environment = {
            **os.environ,
            "RAY_TMPDIR": folder,  # isolates this cluster from others on the machine
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(16),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        environment.pop("RAY_ADDRESS", None)
        program = [sys.executable, str(Path(__file__).parent / "node_drain.py"), script]
        process = subprocess.run(program, env=environment, check=True, stdout=subprocess.PIPE, timeout=400)
    observed = json.loads(process.stdout.splitlines()[-1])
    assert ["success" in response for response in observed.pop("health")] == [True, True]
    assert observed == {"placed while draining": False, "work": "finished", "hook waits": True, "left when idle": True}


def test_health_check_uses_the_port_of_the_ray_agent() -> None:
    port = ray_constants.DEFAULT_DASHBOARD_AGENT_LISTEN_PORT
    assert f"http://127.0.0.1:{port}/api/local_raylet_healthz" in (CLUSTER / "Dockerfile").read_text()
