"""Checks how many nodes Ray's real autoscaler requests for a run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

from tests.ray_jobs import nodes
from tests.ray_jobs.job import ROOT, free_ports

pytestmark = [pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

MACHINE = {"CPU": 14, "GPU": 1}  # as in cluster/kuberay
COMMANDS = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")


def config(asked: Path) -> dict[str, object]:
    """Return an autoscaler config with a head without CPUs and up to fifteen GPU nodes."""
    kind = {"node_config": {}, "min_workers": 0}
    return {
        "cluster_name": "growing", "max_workers": 15, "upscaling_speed": 100.0, "idle_timeout_minutes": 10,
        "provider": {"type": "external", "module": "tests.ray_jobs.growing.Asked", "file": str(asked),
                     "disable_node_updaters": True, "disable_launch_config_check": True},
        "head_node_type": "head",
        "available_node_types": {
            "head": {**kind, "resources": {"CPU": 0}, "max_workers": 0},
            "gpu": {**kind, "resources": MACHINE, "max_workers": 15},
        },
        "file_mounts": {}, "auth": {}, "file_mounts_sync_continuously": False,
        **{name: [] for name in ("cluster_synced_files", "rsync_exclude", "rsync_filter")},
        **{f"{whose}_commands": [] for whose in COMMANDS},
    }  # fmt: skip


@pytest.mark.distributed
@pytest.mark.timeout(600)
def test_a_run_asks_for_all_machines_that_it_has_work_for(tmp_path: Path) -> None:
    """Sixteen clips need four generators, and six people in another wave need six trainers."""
    port, client, agent, metrics, autoscaler = free_ports(5)
    asked, settings = tmp_path / "asked", tmp_path / "cluster.json"
    asked.touch()
    settings.write_text(json.dumps(config(asked)))
    with tempfile.TemporaryDirectory(prefix="mc-", ignore_cleanup_errors=True) as short:  # holds socket paths
        environment = {
            **os.environ, **nodes.QUICK, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": uuid.uuid4().hex,
            "AUTOSCALER_UPDATE_INTERVAL_S": "1", "AUTOSCALER_METRIC_PORT": str(autoscaler),
            "RAY_ADDRESS": f"127.0.0.1:{port}", "PYTHONPATH": str(ROOT),
        }  # fmt: skip
        head = nodes.Node(
            ["--head", f"--port={port}", "--node-ip-address=127.0.0.1", "--num-cpus=0", "--num-gpus=0",
             "--include-dashboard=false", f"--ray-client-server-port={client}", f"--temp-dir={short}",
             f"--dashboard-agent-listen-port={agent}", f"--metrics-export-port={metrics}",
             "--object-store-memory=80000000", f"--autoscaling-config={settings}"],
            environment, tmp_path / "head.log",
        )  # fmt: skip
        try:
            head.wait_until_up()
            command = [sys.executable, "-m", "tests.ray_jobs.growing", str(tmp_path / "run"), str(asked)]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=500)
        finally:
            head.kill()
    assert done.returncode == 0, done.stderr[-3000:]
    clips, both = map(int, done.stdout.split())
    assert 4 <= clips <= 5  # Ray Data may request one spare actor
    assert both == clips + 6
