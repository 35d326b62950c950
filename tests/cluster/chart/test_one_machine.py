"""The example `one-machine` on a real control plane, with the kubelet's stand-in."""

from __future__ import annotations

import secrets

import pytest

from magicid.adapters import certificates, provenance
from tests.cluster.chart.control_plane import cluster_with_kubelet
from tests.cluster.chart.endpoint import Client
from tests.cluster.operators import NAMESPACE
from tests.serve.enrolling.conftest import TINY_RECIPE

pytestmark = [pytest.mark.kubernetes, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

SHORT_DEMO = TINY_RECIPE.replace('"face-world"', '"demo"')
DEPLOYMENT = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments/magicid"


def test_one_machine_trains_an_enrolled_person_and_makes_their_video_after_a_restart(tmp_path):
    with cluster_with_kubelet(tmp_path) as kubelet:
        plane = kubelet.plane
        key = secrets.token_hex(32)
        plane.add_secret(NAMESPACE, "magicid-api-key", {"api-key": key})
        plane.install(
            "one-machine", NAMESPACE, files={"short.toml": SHORT_DEMO}, settings={"recipe": "files/short.toml"}
        )
        plane.bind_claims(NAMESPACE)
        client = Client(kubelet, "magicid", key)
        identity = client.request_training("42")
        (first,) = kubelet.pods.values()

        plane.replace(DEPLOYMENT, "/spec/replicas", 2)
        (second,) = kubelet.wait(lambda: [pod for pod in kubelet.pods.values() if pod is not first and pod.containers])
        too_early = second.containers["magicid"]
        assert kubelet.wait(too_early.exit_code) == 1
        assert "lock" in second.log("magicid").read_text(), "two pods must not share the database"
        plane.replace(DEPLOYMENT, "/spec/replicas", 1)
        person = client.wait_for_status(identity, "ready")

        plane.evict(NAMESPACE, first.name)
        kubelet.wait(lambda: first.phase != "Running")
        video, clip = client.download(client.request_video(person["model"]))
        assert video["lora_version"] == person["versions"][-1]["version"]
        root = plane.claim_folder(NAMESPACE, "magicid-runs") / "serve/certificate" / certificates.ROOT_NAME
        assert provenance.read(clip, root.read_bytes()).trusted
        for pod in (first, list(kubelet.pods.values())[-1]):
            log = pod.log("magicid").read_text()
            assert key not in log
            assert (pod.host.disk / "srv/home/.ray/auth_token").read_text().strip() not in log
