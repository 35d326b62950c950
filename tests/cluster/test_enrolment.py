"""Tests that setting `enrolment: true` is the only change that the cluster files need for enrolment.

With enrolment, clients upload a person's photos to the HTTP endpoint, which submits the training as a Ray job. The
endpoint runs in `CLUSTERS["serve"]`, and the training in the long-running `CLUSTERS["cluster"]`.
"""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from serve import settings
from serve.enrolment import photo_deployment
from serve.middleware import proxy, uploads
from tests.cluster.cluster_specs import CLUSTERS, SERVE
from tests.cluster.manifests import CLUSTER, ROOT, container, document, groups

SETTINGS = settings.load(SERVE["applications"][0]["args"])
JOBS_API = urlsplit(SETTINGS.ray_jobs_address)
BATCH_HEAD = CLUSTERS["cluster"]["headGroupSpec"]


def test_enrolment_is_off_until_the_operator_enables_it() -> None:
    assert not SETTINGS.enrolment


def test_the_jobs_address_is_the_dashboard_of_the_long_running_cluster() -> None:
    assert JOBS_API.hostname == f"{document('kuberay/cluster.yaml')['metadata']['name']}-head-svc.magicid.svc"
    assert {"name": "dashboard", "containerPort": JOBS_API.port} in container(BATCH_HEAD["template"])["ports"]


def test_the_endpoint_has_the_token_and_the_storage_access_of_the_cluster_that_trains() -> None:
    assert CLUSTERS["serve"]["authOptions"] == CLUSTERS["cluster"]["authOptions"]
    trainer = BATCH_HEAD["template"]
    for pod in (group["template"] for group in groups(CLUSTERS["serve"])):
        assert pod["spec"]["serviceAccountName"] == trainer["spec"]["serviceAccountName"]
        assert container(pod)["envFrom"] == container(trainer)["envFrom"]


def test_the_gateway_advice_states_the_limits_of_the_endpoint() -> None:
    advice = " ".join(re.findall(r"^# (.*)", (CLUSTER / "kuberay/gateway.yaml").read_text(), re.MULTILINE))
    megabytes = SETTINGS.max_photo_bytes // 10**6
    assert f"{proxy.MAX_BODY_BYTES >> 10} KiB" in advice
    assert f"{megabytes} MB for up to {uploads.UPLOAD_S:g} s" in advice
    assert f"client_max_body_size {megabytes}m" in advice


def test_the_photo_check_stays_off_the_heads() -> None:
    assert {"headgroup", document("aws.yaml")["head_node_type"]} == set(photo_deployment.HEAD_GROUPS)


def test_the_aws_instructions_use_the_dashboards_tunnel() -> None:
    for file in (CLUSTER / "aws.yaml", ROOT / "docs/runbook.md"):
        (address,) = re.findall(r"ray_jobs_address=([^\s`]+)", file.read_text())
        assert urlsplit(settings.load({"ray_jobs_address": address}).ray_jobs_address).netloc == "127.0.0.1:8265"
