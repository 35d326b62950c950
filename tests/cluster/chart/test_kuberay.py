"""The chart under the real KubeRay operator. kuberay_site.py describes the cluster.

The scenarios share one installation, because each Ray cluster takes minutes to start. Each can also run alone.
"""

from __future__ import annotations

import threading
import time

import pytest

from magicid.adapters import provenance
from tests.cluster.chart.kuberay_site import LONG_STEPS, RAY, RAY_SERVICE, RECIPE, kuberay_site
from tests.cluster.chart.rendering import only, render
from tests.cluster.operators import NAMESPACE

pytestmark = [pytest.mark.kubernetes, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

RAY_LOGS = "tmp/ray/session_2*/logs/worker-*.err"
SLOW_START_S = 130  # An evicted door once kept the API for only 100 s.


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with kuberay_site(tmp_path_factory.mktemp("kuberay")) as started:
        yield started


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.hold()
    requests = set(shared_site.proxy.requests)
    shared_site.proxy.requests.clear()
    assert not requests, "a request between the pods reached the proxy"


def wait_for_log(site, text):
    """Wait until a Ray process of any pod has logged this text."""

    def logs():
        return [file for pod in list(site.kubelet.pods.values()) for file in pod.host.disk.glob(RAY_LOGS)]

    site.kubelet.wait(lambda: any(text in file.read_text() for file in logs()), 900)


def test_a_first_installation_waits_for_its_models_and_then_serves_a_video(site):
    site.hold("download")
    site.install()
    wait_for_log(site, "no model folder models/video")

    # The model's hash omits the text encoder, so only a check of all files notices that its copy is unfinished.
    models = site.plane.claim_folder(NAMESPACE, "magicid-models")
    site.copy_model(unfinished="text_encoder/model.safetensors")
    wait_for_log(site, "text_encoder/model.safetensors")
    assert not any(service == "magicid-serve-svc" for service, _, _ in site.plane.endpoints())

    site.copy_model()
    site.hold()
    site.wait_until_ready()
    assert sorted(site.pods("serve")) == sorted(site.pods("serve", "headgroup") + site.pods("serve", "door")[:1])
    _, clip = site.client.download(site.client.request_video(site.base_model))
    assert provenance.read(clip, site.signing_root).trusted
    assert list((site.store.data / "s3/bucket/clips").rglob("*.mp4"))
    site.kubelet.wait(lambda: list(models.glob(".downloaded-*")))


def test_an_enrolment_starts_a_training_worker_which_goes_away_afterwards(site):
    site.require_release()
    assert site.pods("cluster", "cpu") == []
    person = site.person
    (worker,) = (pod for name, pod in site.kubelet.pods.items() if name.startswith("magicid-batch-cpu-worker"))
    video, _ = site.client.download(site.client.request_video(person["model"]))
    assert video["lora_version"] == person["versions"][-1]["version"]
    site.kubelet.wait(lambda: site.pods("cluster", "cpu") == [])
    assert worker.phase != "Running"


def test_an_upgrade_and_a_rollback_during_requests_lose_no_video(site):
    client = site.client
    accepted = [client.request_video(site.base_model)]
    _, clip_before = client.download(accepted[0])
    has_finished = threading.Event()

    def keep_requesting():
        while not has_finished.wait(10):
            accepted.append(client.request_video(site.base_model))

    def replace_cluster(change, image_tag):
        old_cluster = site.wait_until_ready()
        old_pods = set(site.pods("serve"))
        change()
        site.plane.patch(RAY_SERVICE, {"spec": {"rayClusterDeletionDelaySeconds": 10}})  # The chart's is 65 minutes.
        site.kubelet.wait(lambda: site.wait_until_ready() != old_cluster, 900)
        accepted.append(client.request_video(site.base_model, LONG_STEPS))  # The old cluster ends during this video.
        site.kubelet.wait(lambda: not old_pods & set(site.pods("serve")))
        stored = site.plane.get(f"/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=ray.io/is-ray-node")["items"]
        assert {pod["spec"]["containers"][0]["image"].endswith(":next") for pod in stored} == {image_tag == "next"}

    requests = site.kubelet.spawn(keep_requesting)
    try:
        replace_cluster(lambda: site.install("--set=image.tag=next"), "next")
        replace_cluster(lambda: site.plane.helm("rollback", "magicid", "-n", NAMESPACE), "previous")
    finally:
        has_finished.set()
    requests.result()
    clips = [client.download(path)[1] for path in accepted]
    assert len(set(accepted)) == len(accepted) > 3
    assert clips[0] == clip_before
    assert all(provenance.read(clip, site.signing_root).trusted for clip in clips)


def test_an_evicted_idle_worker_ends_within_a_minute(site):
    site.client.download(site.client.request_video(site.base_model))
    worker = site.running("serve", "cpu")
    assert worker.runs_replica_of("Engine")
    assert len(site.pods("serve", "door")) == 1
    site.plane.evict(NAMESPACE, worker.name)
    site.kubelet.wait(lambda: worker.name not in site.pods(), 60)


def test_an_evicted_busy_worker_finishes_its_video(site):
    video = site.client.request_video(site.base_model, LONG_STEPS)
    site.client.wait_for_status(video, "in_progress")
    worker = site.running("serve", "cpu")
    site.hold("serve")
    site.plane.evict(NAMESPACE, worker.name)
    assert site.client.wait_for_status(video, "completed")["attempt"] == 1
    site.kubelet.wait(lambda: worker.name not in site.pods())


def test_the_api_survives_its_pods_eviction_while_the_next_pod_is_slow_to_start(site):
    client = site.client
    client.download(client.request_video(site.base_model))  # The API must not move to this video's worker.
    door = site.running("serve", "door")
    site.hold("serve")
    site.plane.evict(NAMESPACE, door.name)
    site.kubelet.wait(lambda: len(site.pods("serve", "door")) == 2)
    end = time.monotonic() + SLOW_START_S

    def responds():
        return client.send("GET", "/healthz").raise_for_status()

    site.kubelet.wait(lambda: responds() and time.monotonic() > end)
    assert door.runs_replica_of("Api")
    site.hold()
    site.kubelet.wait(lambda: responds() and door.name not in site.pods())
    doors = [site.kubelet.pods.get(name) for name in site.pods("serve", "door")]
    assert any(pod and pod.runs_replica_of("Api") for pod in doors)
    assert not site.running("serve", "cpu").runs_replica_of("Api")
    client.download(client.request_video(site.base_model))


def test_a_rayjob_resumes_on_a_new_cluster_when_its_heads_node_dies(site):
    site.require_release()
    command = f"python -m ray_jobs.customize --recipe {RECIPE} --identities files/people.jsonl --out s3://bucket/run-1"
    job = only(render("on-premises", job={"name": "run-1", "entrypoint": command}, **site.values), "RayJob")
    site.plane.post(f"{RAY}/rayjobs", job)
    run = site.store.data / "s3/bucket/run-1"
    (first_stage,) = site.kubelet.wait(
        lambda: list(run.glob("training/*/sft/pytorch_lora_weights.safetensors/xl.meta")), 900
    )
    written_at = first_stage.stat().st_mtime_ns
    head = site.running("job", "headgroup")
    head.lose()

    def final_status():
        status = site.plane.get(f"{RAY}/rayjobs/run-1")["status"]
        return status["jobDeploymentStatus"] in ("Complete", "Failed") and status

    status = site.kubelet.wait(final_status, 1000)
    assert (status["jobStatus"], status["failed"]) == ("SUCCEEDED", 1), status
    assert not head.name.startswith(status["rayClusterName"])
    assert first_stage.stat().st_mtime_ns == written_at
    site.plane.api.delete(f"{RAY}/rayjobs/run-1").raise_for_status()
    site.plane.api.delete(f"/api/v1/namespaces/{NAMESPACE}/pods/{head.name}?gracePeriodSeconds=0").raise_for_status()
    site.kubelet.wait(lambda: site.pods("job") == [])


def test_the_autoscaler_survives_an_api_server_that_is_away_at_its_start(site):
    site.require_release()
    old_head = site.running("cluster", "headgroup")
    site.plane.api.delete(f"/api/v1/namespaces/{NAMESPACE}/pods/{old_head.name}").raise_for_status()
    site.kubelet.wait(lambda: old_head.name not in site.pods())
    head = site.running("cluster", "headgroup")
    site.kubelet.wait(lambda: "autoscaler" in head.containers)
    site.plane.kill_api_server()
    try:
        site.kubelet.wait(lambda: "Connection refused" in head.log("autoscaler").read_text())
    finally:
        site.plane.start_api_server()
    job = ["ray", "job", "submit", "--address=http://127.0.0.1:8265", "--entrypoint-num-cpus=1", "--", "hostname"]
    result = head.containers["ray-head"].execute(job, 600)
    assert "magicid-batch-cpu-worker" in result.stdout, result.stdout + result.stderr


def test_a_new_installation_has_the_adapters_keys_and_videos_of_the_removed_one(site):
    client = site.client
    person = site.person
    old_video = client.request_video(person["model"])
    _, clip = client.download(old_video)
    site.plane.helm("uninstall", "magicid", "-n", NAMESPACE)
    site.kubelet.wait(lambda: site.pods() == [])

    site.install()
    site.wait_until_ready()
    assert client.download(old_video)[1] == clip
    video, _ = client.download(client.request_video(person["model"]))
    assert video["lora_version"] == person["versions"][-1]["version"]
