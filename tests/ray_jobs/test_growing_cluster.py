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
from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID, FAKE_HEAD_NODE_TYPE

from tests.ray_jobs import nodes
from tests.ray_jobs.job import ROOT, free_ports

pytestmark = [pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

MACHINE = {"CPU": 14, "GPU": 1}  # as in cluster/kuberay
COMMANDS = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")


def config(provider, node):
    """Return an autoscaler config with a head without CPUs and up to fifteen GPU nodes."""
    kind = {"node_config": {}, "min_workers": 0}
    return {
        "cluster_name": "growing", "max_workers": 15, "upscaling_speed": 100.0, "idle_timeout_minutes": 10,
        "provider": {"type": "external", "disable_node_updaters": True, "disable_launch_config_check": True,
                     "launch_multiple": True, **provider},
        "head_node_type": FAKE_HEAD_NODE_TYPE,
        "available_node_types": {
            FAKE_HEAD_NODE_TYPE: {**kind, "resources": {"CPU": 0}, "max_workers": 0},
            "gpu": {**kind, "max_workers": 15, **node},
        },
        "file_mounts": {}, "auth": {}, "file_mounts_sync_continuously": False,
        **{name: [] for name in ("cluster_synced_files", "rsync_exclude", "rsync_filter")},
        **{f"{whose}_commands": [] for whose in COMMANDS},
    }  # fmt: skip


def output_of(workload, provider, node, tmp_path, **variables):
    """Run a module of this folder on a cluster whose GPU nodes come from a provider in growing.py."""
    port, client, agent, metrics, autoscaler = free_ports(5)
    asked, settings = tmp_path / "asked", tmp_path / "cluster.json"
    asked.touch()
    source = {"module": f"tests.ray_jobs.growing.{provider}", "file": str(asked), "gcs_address": f"127.0.0.1:{port}"}
    settings.write_text(json.dumps(config(source, node)))
    with tempfile.TemporaryDirectory(prefix="mc-", ignore_cleanup_errors=True) as short:  # holds socket paths
        environment = {
            **os.environ, **nodes.QUICK, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": uuid.uuid4().hex,
            "AUTOSCALER_UPDATE_INTERVAL_S": "1", "AUTOSCALER_METRIC_PORT": str(autoscaler),
            "RAY_ADDRESS": f"127.0.0.1:{port}", "PYTHONPATH": str(ROOT), **variables,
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
            command = [sys.executable, "-m", f"tests.ray_jobs.{workload}", str(tmp_path / "run"), str(asked)]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=500)
        finally:
            head.kill()
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.mark.distributed
@pytest.mark.timeout(600)
def test_a_run_asks_for_all_machines_that_it_has_work_for(tmp_path: Path) -> None:
    """Sixteen clips need four generators, and six people in another wave need six trainers."""
    clips, both = map(int, output_of("growing", "Asked", {"resources": MACHINE}, tmp_path).split())
    assert 4 <= clips <= 5  # Ray Data requests one spare actor while no node can hold any
    assert both == clips + 6


@pytest.mark.distributed
@pytest.mark.timeout(600)
def test_borrowing_idle_gpus_adds_no_node_but_waiting_people_do(tmp_path: Path) -> None:
    """The autoscaler is version 2, as with the files in cluster/."""
    node = {"resources": {"CPU": 14, "GPU": 2, "object_store_memory": 80_000_000}, "min_workers": 2}
    output = output_of(
        "borrowing", "Started", node, tmp_path, RAY_enable_autoscaler_v2="1", RAY_FAKE_CLUSTER="1",
        RAY_CLOUD_INSTANCE_ID=FAKE_HEAD_NODE_ID, RAY_NODE_TYPE_NAME=FAKE_HEAD_NODE_TYPE,
        RAY_DATA_MIN_GAP_BETWEEN_AUTOSCALING_REQUESTS="1", RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S="4",
    )  # fmt: skip
    added, borrowed = json.loads(output.splitlines()[-1])
    assert {step: count for step, count in added.items() if count} == {"waiting people": 1}
    assert borrowed == {"idle nodes": 4, "partly used nodes": 2, "waiting people": 0}
