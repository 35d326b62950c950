"""Installs, upgrades and removes the examples on a real API server and scheduler.

No operator runs, so the tests create the pods that operators.py derives. The nodes' sizes are estimates of what a
kubelet leaves allocatable.
"""

from __future__ import annotations

import pytest

from magicid.version import VERSION
from tests.cluster.chart.control_plane import control_plane
from tests.cluster.chart.rendering import HelmError, pods, ray_clusters
from tests.cluster.manifests import CLUSTER

pytestmark = [pytest.mark.kubernetes, pytest.mark.process_timing, pytest.mark.xdist_group("ray")]

GPU = "nvidia.com/gpu"
WORKLOADS = {"RayCluster": "ray.io", "RayService": "ray.io", "Deployment": "apps", "Job": "batch"}


def node(cpus, memory, disk, gpus=0, capacity=None):
    size = {"cpu": cpus, "memory": memory, "ephemeral-storage": disk, GPU: str(gpus), "pods": "110"}
    return {
        "metadata": {"generateName": "node-", "labels": {"karpenter.sh/capacity-type": capacity} if capacity else {}},
        "spec": {"taints": [{"key": GPU, "effect": "NoSchedule"}] if gpus and capacity else []},
        "status": {"capacity": size, "allocatable": size},
    }


def eks_nodes(disk):
    return 3 * [node("7910m", "29Gi", disk, capacity="on-demand")] + 2 * [node("15890m", "235Gi", disk, 1, "spot")]


L40S_NODES = 2 * [node("63", "495Gi", "1600Gi", gpus=4)]
CPU_NODES = 3 * [node("3920m", "14Gi", "88Gi")]
TEAMS = {  # By namespace: the example, the nodes, and the number of workers of each group.
    "eks": ("eks", eks_nodes("269Gi"), {"cluster gpu-spot": 2}),
    "eks-default-disks": ("eks", eks_nodes("17Gi"), {"cluster gpu-spot": 1, "serve gpu-spot": 1}),
    "on-premises": ("on-premises", L40S_NODES, {"cluster gpu": 6, "serve gpu": 2}),
    "research": ("jobs-only", L40S_NODES, {"cluster gpu": 8}),
    "k3s": ("one-gpu", [node("16", "62Gi", "880Gi", gpus=1)], {}),
    "demo": ("one-machine", CPU_NODES, {}),
    "cpus": ("cpu-only", CPU_NODES, {"cluster training": 1, "serve serving": 1}),
}


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        started.post("/apis/node.k8s.io/v1/runtimeclasses", {"metadata": {"name": "nvidia"}, "handler": "nvidia"})
        started.add_namespace("istio-system")
        yield started


def workloads(plane, namespace):
    return [
        each | {"kind": kind}
        for kind, group in WORKLOADS.items()
        for each in plane.get(f"/apis/{group}/v1/namespaces/{namespace}/{kind.lower()}s")["items"]
    ]


def image_tags(plane, namespace):
    return {pod.spec["containers"][0]["image"].split(":")[1] for pod in pods(workloads(plane, namespace)).values()}


def claim_ids(plane, namespace):
    claims = plane.get(f"/api/v1/namespaces/{namespace}/persistentvolumeclaims")["items"]
    return {claim["metadata"]["uid"] for claim in claims if "deletionTimestamp" not in claim["metadata"]}


def autoscale(plane, namespace):
    path = f"/apis/ray.io/v1/namespaces/{namespace}/rayclusters/magicid-batch?fieldManager=autoscaler"
    plane.replace(path, "/spec/workerGroupSpecs/0/replicas", 1)


def replace_nodes(plane, nodes):
    plane.api.delete("/api/v1/nodes").raise_for_status()
    for each in nodes:
        plane.post("/api/v1/nodes", each)


@pytest.mark.parametrize("namespace", TEAMS)
def test_a_team_uses_all_its_gpus_and_upgrades_and_keeps_its_data(plane, namespace):
    example, nodes, workers = TEAMS[namespace]
    plane.add_namespace(namespace)
    replace_nodes(plane, nodes)
    assert f"kubectl -n {namespace} " in plane.install(example, namespace)
    plane.bind_claims(namespace)
    claims = claim_ids(plane, namespace)
    assert claims

    installed = workloads(plane, namespace)
    clusters = ray_clusters(installed)
    for name, cluster in clusters.items():
        for group in cluster["workerGroupSpecs"]:
            assert group["maxReplicas"] >= workers.get(f"{name} {group['groupName']}", 0)
    counts = dict.fromkeys(["cluster head", "serve head", "serve door", "Deployment", "Job"], 1) | workers
    available = pods(installed)
    started = [available[name] for name, count in counts.items() if name in available for _ in range(count)]
    for pod in started:
        plane.schedule(namespace, pod)
    used_gpus = sum(int(pod.spec["containers"][0]["resources"]["limits"].get(GPU, 0)) for pod in started)
    assert used_gpus == sum(int(each["status"]["allocatable"][GPU]) for each in nodes)

    if clusters:
        autoscale(plane, namespace)
        plane.install(example, namespace)
        assert ray_clusters(workloads(plane, namespace))["cluster"]["workerGroupSpecs"][0]["replicas"] == 1
    plane.install(example, namespace, "--set=image.tag=next")
    assert image_tags(plane, namespace) == {"next"}
    for name, pod in pods(workloads(plane, namespace)).items():
        if name in ("serve head", "serve door"):  # The second endpoint must fit beside the busy workers.
            plane.schedule(namespace, pod)
    if clusters:
        autoscale(plane, namespace)
    plane.helm("rollback", "magicid", "-n", namespace)
    assert image_tags(plane, namespace) == {VERSION}

    plane.helm("uninstall", "magicid", "-n", namespace)
    assert (workloads(plane, namespace), claim_ids(plane, namespace)) == ([], claims)
    plane.install(example, namespace)  # It stays, so that the later releases must avoid its cluster-wide objects.
    assert claim_ids(plane, namespace) == claims


def test_releases_share_a_namespace_but_take_no_rayjob(plane):
    plane.add_namespace("shared")
    for release in ("first", "second"):
        plane.install("on-premises", "shared", release=release)
    assert len(claim_ids(plane, "shared")) == 2
    with pytest.raises(HelmError, match=r"job\.name cannot be part of a release"):
        plane.install("on-premises", "shared", "--set=job.name=run-1,job.entrypoint=ls", release="first")


def test_an_installation_from_the_plain_files_adopts_the_chart_and_keeps_its_volume(plane):
    plane.host.run(f"cd {CLUSTER}/kuberay && kubectl apply -f namespace.yaml && kubectl apply --validate=strict -f .")
    plane.bind_claims("magicid")
    claims = claim_ids(plane, "magicid")
    autoscale(plane, "magicid")
    plane.install("eks", "magicid", "--take-ownership", "--set=image.tag=next")
    assert image_tags(plane, "magicid") == {"next"}
    plane.helm("uninstall", "magicid", "-n", "magicid")
    assert (workloads(plane, "magicid"), claim_ids(plane, "magicid")) == ([], claims)


def test_the_endpoints_head_can_be_evicted_only_once_a_new_revision_runs_on_another_node(plane):
    namespace = "draining"
    budget = f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/magicid-serve-head"
    plane.add_namespace(namespace)
    replace_nodes(plane, L40S_NODES)
    plane.install("on-premises", namespace)
    plane.bind_claims(namespace)

    def start_head(number):
        path = plane.schedule(namespace, pods(workloads(plane, namespace))["serve head"])
        plane.replace(f"{path}/status", "/status/phase", "Running")
        plane.replace(f"{path}/status", "/status/conditions", [{"type": "Ready", "status": "True"}])
        plane.wait(budget, lambda stored: stored["status"]["currentHealthy"] == number)
        return path

    old_head = start_head(1)
    old_node = plane.get(old_head)["spec"]["nodeName"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": old_head.rpartition("/")[2]}}
    assert plane.api.post(f"{old_head}/eviction", json=eviction).status_code == 429
    plane.host.run(f"kubectl cordon {old_node}")
    plane.install("on-premises", namespace, "--set=endpointRevision=1")
    assert plane.get(start_head(2))["spec"]["nodeName"] != old_node
    plane.post(f"{old_head}/eviction", eviction)
