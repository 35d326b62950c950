"""Tests what the rendered pods do when they start and stop. test_kuberay.py runs the same cases under the operator."""

from __future__ import annotations

import os
import signal
import socket
import subprocess

import pytest

from tests.cluster.chart.rendering import only, operator_environment, pods, ray_clusters, render, serve_settings
from tests.cluster.manifests import container, drain_s, variables
from tests.cluster.operators import Pod, is_allowed
from tests.hosts import wait_for

# These are the defaults of KubeRay 1.7 and of Kubernetes.
STATUS_CHECK_TIMEOUT_S = 300
DEAD_NODE_EVICTION_S = 50 + 300
JOB_BACKOFF_S = (10, 20, 40, 80)


def test_a_deleted_worker_drains_on_sigterm_and_no_hook_keeps_it():
    objects = render("on-premises")
    for name in ("cluster gpu", "serve gpu", "serve door"):
        spec = pods(objects)[name].spec
        assert "lifecycle" not in spec["containers"][0]
        assert 0 < drain_s(spec) < spec["terminationGracePeriodSeconds"]


@pytest.mark.parametrize("start_s", [720, 2000])
def test_only_the_door_waits_for_its_successor(start_s):
    """Ray Serve stops a draining node's replica `shutdown_s` before the deadline, unless a successor runs earlier."""
    objects = render("on-premises", workerStartSeconds=start_s)
    shutdown_s = serve_settings(objects)["shutdown_s"]
    assert drain_s(pods(objects)["serve door"].spec) - shutdown_s > start_s
    assert drain_s(pods(objects)["serve gpu"].spec) == shutdown_s


def test_every_pod_of_the_endpoint_reserves_the_door_for_the_api():
    """Ray Serve may build the application on any pod, and the build reads the variable."""
    for name, pod in pods(render("on-premises")).items():
        assert variables(pod.spec).get("MAGICID_DOOR_ONLY") == ("1" if name.startswith("serve") else None)


def test_the_autoscaler_knows_the_doors_label_before_it_starts_one():
    groups = ray_clusters(render("cpu-only"))["serve"]["workerGroupSpecs"]
    labels = {group["groupName"]: group.get("labels") for group in groups}
    assert labels == {"door": {"ray.io/node-group": "door"}, "serving": None}


def test_the_autoscaler_is_started_again_after_a_failure_and_ends_on_sigterm(tmp_path):
    (script,) = ray_clusters(render("jobs-only"))["cluster"]["autoscalerOptions"]["args"]
    programs = {"autoscaler": "echo >>starts; exit 1", "sleep": "exec /bin/sleep 0.05"}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (starts := tmp_path / "starts").touch()
    environment = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "KUBERAY_GEN_AUTOSCALER_START_CMD": "autoscaler --name x",
    }
    with subprocess.Popen(["bash", "-c", "--", script], cwd=tmp_path, env=environment) as sidecar:
        was_restarted = wait_for(lambda: len(starts.read_text()) > 1, 60, 0.05)
        sidecar.terminate()
    assert was_restarted
    assert sidecar.returncode != -signal.SIGTERM, "a container's first process gets only the signals that it handles"


def test_only_the_heads_reach_an_api_server_that_no_ip_block_matches():
    objects = render("on-premises")
    for name, pod in pods(objects).items():
        for port in (443, 6443):
            assert is_allowed(objects, pod, Pod("kube-system"), port) == name.endswith(" head")


def test_a_rayjob_fails_its_submission_before_kuberay_gives_up_on_a_silent_head():
    """KubeRay retries a failed submission, but not a job whose status checks have timed out."""
    job = only(render("jobs-only", job={"name": "run-1", "entrypoint": "ls"}), "RayJob")["spec"]
    probe = container(job["submitterPodTemplate"])["livenessProbe"]
    retries = job["submitterConfig"]["backoffLimit"]
    one_submitter_s = (probe["failureThreshold"] + 1) * probe["periodSeconds"] + probe["terminationGracePeriodSeconds"]
    all_submitters_s = (retries + 1) * one_submitter_s + sum(JOB_BACKOFF_S[:retries])
    assert job["backoffLimit"] == 3
    assert all_submitters_s < STATUS_CHECK_TIMEOUT_S
    # The submitter may have died together with the head, and its successor may need a new node.
    documented_s = int(operator_environment()["RAYJOB_STATUS_CHECK_TIMEOUT_SECONDS"])
    assert DEAD_NODE_EVICTION_S + 720 + all_submitters_s < documented_s


def test_the_submitters_probe_accepts_a_busy_head_but_not_a_missing_one():
    job = only(render("jobs-only", job={"name": "run-1", "entrypoint": "ls"}), "RayJob")["spec"]
    command = container(job["submitterPodTemplate"])["livenessProbe"]["exec"]["command"]
    with socket.create_server(("127.0.0.1", 0)) as silent_head:
        environment = os.environ | {"RAY_DASHBOARD_ADDRESS": f"localhost:{silent_head.getsockname()[1]}"}
        assert subprocess.run(command, env=environment).returncode == 0
    assert subprocess.run(command, env=environment).returncode != 0
