"""Tests the kubelet's stand-in against Kubernetes' "Pod Lifecycle", because the other tests rely on it."""

from __future__ import annotations

import pytest

from tests.cluster.chart.control_plane import cluster_with_kubelet
from tests.cluster.operators import NAMESPACE

pytestmark = [pytest.mark.kubernetes, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"


def container(name, script, **fields):
    return {
        "name": name,
        "image": "magicid",
        "command": ["bash", "-c", script],
        "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "volumeMounts": [{"name": "shared", "mountPath": "/tmp/shared"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        **fields,
    }


def test_a_pod_runs_its_init_container_probes_and_hook_and_is_killed_after_its_grace_period(tmp_path):
    server = container(
        "server",
        "trap 'cat /tmp/shared/events; exit 3' TERM; python -m http.server -b 0.0.0.0 8000 2>/dev/null >&2 & wait",
        readinessProbe={"httpGet": {"path": "/", "port": 8000}, "periodSeconds": 1},
        lifecycle={"preStop": {"exec": {"command": ["bash", "-c", "echo hook >>/tmp/shared/events"]}}},
    )
    failing_probe = {
        "exec": {"command": ["test", "!", "-e", "/tmp/shared/sick"]},
        "periodSeconds": 1,
        "timeoutSeconds": 30,
    }
    spec = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 10,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 5000,
            "fsGroup": 5000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "volumes": [{"name": "shared", "emptyDir": {}}],
        "initContainers": [container("init", "echo $(POD) $UID >/tmp/shared/events")],
        "containers": [server, container("sidecar", "exec sleep infinity", livenessProbe=failing_probe)],
    }
    with cluster_with_kubelet(tmp_path) as kubelet:
        plane = kubelet.plane
        plane.post(PODS, {"metadata": {"name": "web", "labels": {"app": "web"}}, "spec": spec})
        service = {"selector": {"app": "web"}, "ports": [{"port": 8000}]}
        plane.post(f"/api/v1/namespaces/{NAMESPACE}/services", {"metadata": {"name": "site"}, "spec": service})
        kubelet.wait(lambda: plane.host.run(f"curl -sf site.{NAMESPACE}.svc:8000", check=False).returncode == 0, 120)
        pod = kubelet.pods["web"]

        pod.containers["server"].execute(["touch", "/tmp/shared/sick"], 30)
        assert kubelet.wait(pod.containers["sidecar"].exit_code) != 0  # A first process ignores SIGTERM by default.
        kubelet.wait(lambda: not plane.endpoints())
        assert plane.get(f"{PODS}/web")["status"]["phase"] == "Running"

        plane.evict(NAMESPACE, "web")
        kubelet.wait(lambda: not plane.get(PODS)["items"])
        assert pod.containers["server"].exit_code() == 3
        assert pod.log("server").read_text() == "web 5000\nhook\n"
