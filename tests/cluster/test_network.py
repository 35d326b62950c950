"""Tests that the network policies allow each connection that the manifests configure, and deny others.

The policies are evaluated by the model in operators.py. No address in this file is contacted.

Ray pods are named "<cluster> <group>". The clusters are the long-running "cluster", the RayJob's "job" and the HTTP
endpoint's "serve", whose CPU group is "door". "magicid-door" is the public gateway, and "magicid-gateway" is KubeRay's
inner one. `Pod` takes a namespace, which is empty for a host outside Kubernetes.
"""

from __future__ import annotations

from urllib.parse import urlsplit

import pytest
import yaml

from tests.cluster.manifests import document, documents
from tests.cluster.operators import GKE_POLICIES, NAMESPACE, Pod, gateways, pods, reaches, selects

PODS = pods()
RAY_NODES = {name: pod for name, pod in PODS.items() if "ray.io/is-ray-node" in pod.labels}
ENDPOINT_NODES = [pod for name, pod in RAY_NODES.items() if name.startswith("serve ")]
SERVE = yaml.safe_load(document("kuberay/service.yaml")["spec"]["serveConfigV2"])
POSTGRES = {"app.kubernetes.io/name": "postgresql"}  # the label that the runbook asks for
DEFAULT_PORTS = {"s3": 443, "https": 443, "postgresql+psycopg": 5432}
INSTANCE_METADATA = Pod("", address="169.254.169.254")
PEERS = PODS | {
    "world": Pod(""),
    "kuberay": Pod("kuberay-system"),
    "prometheus": Pod("monitoring"),
    "collector": Pod("monitoring"),
    "istiod": Pod("istio-system"),
    "dns": Pod("kube-system"),
    "stranger": Pod("default"),
    "postgres": Pod(NAMESPACE, POSTGRES),
    "postgres elsewhere": Pod("databases", POSTGRES),
}


def destination(text):
    """Return the pod or outside host that a URL of the manifests names, and the port."""
    url = urlsplit(text)
    port = url.port or DEFAULT_PORTS[url.scheme]
    name = url.hostname.removesuffix(f".{NAMESPACE}.svc")
    if url.scheme == "s3" or "." in name:
        return PEERS["world"], port
    # A host name without a dot is a service in the pod's own namespace.
    services = {
        "postgres": "postgres",
        f"{document('kuberay/cluster.yaml')['metadata']['name']}-head-svc": "cluster head",
    }
    return PEERS[services[name]], port


def container_ports(pod):
    return {port["name"]: port["containerPort"] for port in pod.spec["containers"][0].get("ports", [])}


# Connections that the manifests configure

SERVE_URLS = {name: value for name, value in SERVE["applications"][0]["args"].items() if "://" in str(value)}


@pytest.mark.parametrize("setting", sorted(SERVE_URLS))
def test_the_endpoint_reaches_every_url_in_its_settings(setting):
    assert {"adapters", "clips", "database", "ray_jobs_address"} <= SERVE_URLS.keys()
    assert all(reaches(pod, *destination(SERVE_URLS[setting])) for pod in ENDPOINT_NODES)


def test_a_run_reaches_every_url_in_its_command():
    urls = [word for word in document("kuberay/job.yaml")["spec"]["entrypoint"].split() if "://" in word]
    assert urls
    assert all(reaches(pod, *destination(url)) for pod in RAY_NODES.values() for url in urls)


def test_prometheus_reaches_every_port_that_it_scrapes():
    for monitor in (d["spec"] for d in documents("monitoring/prometheus.yaml") if d["kind"] == "PodMonitor"):
        for name in (endpoint["port"] for endpoint in monitor["podMetricsEndpoints"]):
            selected = [pod for pod in PODS.values() if selects(monitor["selector"], pod.labels)]
            scraped = [pod for pod in selected if name in container_ports(pod)]
            assert scraped, name
            assert all(reaches(PEERS["prometheus"], pod, container_ports(pod)[name]) for pod in scraped), name


def test_a_request_passes_both_gateways_to_every_node_of_the_endpoint():
    inner, public = gateways()
    source = PEERS["world"]
    for gateway in (public, inner):
        pod = PODS[gateway["metadata"]["name"]]
        assert all(reaches(source, pod, listener["port"]) for listener in gateway["spec"]["listeners"])
        source = pod
    assert all(reaches(source, pod, SERVE["http_options"]["port"]) for pod in ENDPOINT_NODES)


def test_the_nodes_of_each_cluster_reach_all_ports_of_each_other():
    for name, source in RAY_NODES.items():
        for target in (pod for other, pod in RAY_NODES.items() if other.split()[0] == name.split()[0]):
            worker_port = 10002  # the first port that Ray gives to a worker process
            assert all(reaches(source, target, port) for port in (*container_ports(target).values(), worker_port))


def test_every_pod_reaches_dns():
    for pod in PODS.values():
        for protocol in ("UDP", "TCP"):
            assert reaches(pod, PEERS["dns"], 53, protocol)
            assert reaches(pod, Pod("", address="169.254.20.10"), 53, protocol), "NodeLocal DNSCache"
            assert reaches(pod, INSTANCE_METADATA, 53, protocol), "Cloud DNS"
            assert reaches(pod, Pod("openshift-dns"), 5353, protocol)


@pytest.mark.parametrize(
    ("service", "port", "more_policies"),
    [
        pytest.param(Pod(""), 443, None, id="IAM roles for service accounts"),
        pytest.param(Pod("", address="169.254.170.23"), 80, None, id="EKS Pod Identity"),
        pytest.param(Pod("", address="169.254.169.252"), 988, GKE_POLICIES, id="GKE Workload Identity"),
        pytest.param(INSTANCE_METADATA, 80, GKE_POLICIES, id="GKE Workload Identity with Dataplane V2"),
    ],
)
def test_ray_nodes_reach_the_service_that_issues_their_credentials(service, port, more_policies):
    assert all(reaches(pod, service, port, more_policies=more_policies) for pod in RAY_NODES.values())


# Connections of the operators, and those that the runbook offers


@pytest.mark.parametrize(
    ("source", "target", "port"),
    [
        # The KubeRay operator submits jobs and checks the head's proxy.
        ("kuberay", "cluster head", 8265),
        ("kuberay", "serve head", 8265),
        ("kuberay", "serve head", 8000),
        ("submitter", "job head", 8265),
        # The gateways' health check and control plane
        ("world", "magicid-door", 15021),
        ("magicid-door", "istiod", 15012),
        ("magicid-gateway", "istiod", 15012),
        # The Kubernetes API, other places for the database, and traces
        ("cluster head", "world", 6443),
        ("serve door", "world", 5432),
        ("serve gpu-spot", "postgres elsewhere", 5432),
        ("postgres", "postgres", 5432),
        ("cluster head", "world", 4318),
        ("cluster head", "collector", 4318),
    ],
)
def test_other_required_connections_are_allowed(source, target, port):
    assert reaches(PEERS[source], PEERS[target], port)


# Denied connections


@pytest.mark.parametrize(
    ("source", "target", "port"),
    [
        ("world", "magicid-door", 80),
        ("world", "magicid-gateway", 80),
        ("world", "serve head", 8000),
        ("stranger", "serve head", 8000),
        ("stranger", "cluster head", 8265),
        ("stranger", "cluster gpu-spot", 8080),
        ("stranger", "postgres", 5432),
        ("cluster gpu-spot", "postgres", 5432),
        ("magicid-door", "postgres", 5432),
        ("magicid-door", "serve head", 8000),
        ("magicid-door", "cluster head", 8265),
        ("magicid-gateway", "cluster head", 8265),
        ("magicid-gateway", "serve head", 8265),
        ("submitter", "job head", 6379),
        ("prometheus", "cluster head", 8265),
        ("cluster head", "world", 80),
    ],
)
def test_other_connections_are_denied(source, target, port):
    assert not reaches(PEERS[source], PEERS[target], port)


def test_the_policies_for_all_clouds_deny_the_instance_metadata_service():
    for name, pod in PODS.items():
        assert not reaches(pod, INSTANCE_METADATA, 80)
        assert reaches(pod, INSTANCE_METADATA, 443) == name.endswith(" head"), "only the API server's rule has no peers"
    assert not reaches(PODS["magicid-door"], INSTANCE_METADATA, 80, more_policies=GKE_POLICIES)
