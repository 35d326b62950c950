"""The last step of a KubeRay upgrade on real Ray Serve: the old cluster is deployed with `target_capacity: 0`."""

from __future__ import annotations

import httpx
import pytest
import yaml

from magicid.adapters import certificates, provenance
from magicid.videos.moderation.service import KEY_VARIABLE
from serve import settings
from serve.parts import open_jobs, open_tenants
from serve.schema import COMPLETED, IN_PROGRESS, QUEUED
from tests.ray_jobs import nodes
from tests.ray_jobs.job import ROOT, free_ports
from tests.serve.endpoint import Server
from tests.serve.safeguards import moderation_server
from tests.serve.safeguards.policies import service_policy
from tests.serve.served import KEY, Served

pytestmark = [pytest.mark.soak, pytest.mark.process_timing, pytest.mark.timeout(3600)]

STEPS = 1000  # The video must outlast the shutdown of the other deployments.
WAIT_S = 900


@pytest.fixture
def moderation(monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, moderation_server.KEY)
    service = moderation_server.ModerationService()
    with Server(service.app) as server:
        service.address = server.address
        yield service


@pytest.fixture
def config(moderation, tmp_path):
    """Return serve/config.yaml, changed to serve the face world with moderation on this machine."""
    certificates.make_files(tmp_path / "signing")
    shipped = yaml.safe_load((ROOT / "serve/config.yaml").read_text())
    shipped["http_options"] = {"host": "127.0.0.1", "port": free_ports(1)[0]}
    shipped["controller_options"]["runtime_env"]["env_vars"]["RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S"] = "60"
    shipped["applications"][0]["args"] |= {
        "recipe": "face-world",
        "adapters": str(tmp_path / "run"),
        "data": str(tmp_path / "data"),
        "database": "",
        "clips": "",
        "api_replicas": 1,
        "max_replicas": 1,
        "replica_cpus": 0.5,
        "replica_gpus": 0,
        "threads": 1,
        "max_steps": STEPS,
        "moderation": service_policy(tmp_path, moderation.address),
        "certificate": str(tmp_path / "signing" / certificates.CERTIFICATE_NAME),
        "private_key": str(tmp_path / "signing" / certificates.KEY_NAME),
    }
    return shipped


@pytest.fixture
def dashboard(config, tmp_path):
    """Start a Ray head, and yield a client of the API through which KubeRay deploys the endpoint."""
    with nodes.alone(tmp_path, "--num-gpus=0") as head:
        headers = {"Authorization": f"Bearer {head['RAY_AUTH_TOKEN']}"}
        with httpx.Client(base_url=head["RAY_ADDRESS"], headers=headers, timeout=WAIT_S) as client:
            yield client


def deploy(dashboard, config, target_capacity):
    dashboard.put("/api/serve/applications/", json=config | {"target_capacity": target_capacity}).raise_for_status()


def deployments_with_replicas(dashboard):
    (application,) = dashboard.get("/api/serve/applications/").json()["applications"].values()
    assert application["status"] != "DEPLOY_FAILED", application["message"]
    return {name for name, deployment in application["deployments"].items() if deployment["replicas"]}


def test_a_running_video_finishes_and_a_queued_one_is_left_to_the_new_cluster(config, dashboard, moderation, tmp_path):
    loaded = settings.load(config["applications"][0]["args"])
    jobs = open_jobs(loaded)
    open_tenants(loaded).add("team", key=KEY)
    served = Served(tmp_path / "run", tmp_path)  # Only its client is used.
    served.log = tmp_path / "head.log"
    served.client.base_url = f"http://127.0.0.1:{config['http_options']['port']}"

    deploy(dashboard, config, 100)
    served.wait(lambda: deployments_with_replicas(dashboard), WAIT_S, 1)
    running = served.post(None, 1, num_inference_steps=STEPS)["id"]
    served.wait(lambda: jobs.get(running, None).status == IN_PROGRESS, WAIT_S)
    queued = served.post(None, 2)["id"]

    deploy(dashboard, config, 0)
    served.wait(lambda: deployments_with_replicas(dashboard) <= {"Engine"}, WAIT_S, 1)
    assert jobs.get(running, None).status == IN_PROGRESS, "the video outlives the API, the dispatcher and moderation"
    moderation.images.clear()
    served.wait(lambda: not deployments_with_replicas(dashboard), WAIT_S, 1)

    video = jobs.get(running, None)
    assert (video.status, video.attempt) == (COMPLETED, 1)
    assert len(moderation.images) == loaded.moderation_frames
    clip = (tmp_path / "data" / "clips" / video.video_uri).read_bytes()
    assert provenance.read(clip, (tmp_path / "signing" / certificates.ROOT_NAME).read_bytes()).trusted
    waiting = jobs.get(queued, None)
    assert (waiting.status, waiting.attempt) == (QUEUED, 1)
