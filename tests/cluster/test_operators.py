"""Tests that the pods created by KubeRay and Istio pass pod security and get the network access they need."""

from __future__ import annotations

import copy

import pytest

from tests.cluster.manifests import document, documents
from tests.cluster.operators import Pod, customized, gateways, pods, reaches, security_violations

PODS = pods()
OUTSIDE = {
    "world": Pod(""),
    "kuberay": Pod("kuberay-system"),
    "prometheus": Pod("monitoring"),
    "istiod": Pod("istio-system"),
    "dns": Pod("kube-system"),
    "stranger": Pod("default"),
}


@pytest.mark.parametrize("name", PODS)
def test_every_pod_meets_the_restricted_standard(name: str) -> None:
    (namespace,) = (d for d in documents("kuberay/namespace.yaml") if d["kind"] == "Namespace")
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    assert list(security_violations(PODS[name])) == []


def test_gateway_without_a_seccomp_profile_is_rejected() -> None:
    pod = copy.deepcopy(PODS["magicid-door"])
    del pod.spec["securityContext"]["seccompProfile"]
    assert list(security_violations(pod)) == ["istio-proxy: seccompProfile"]


ALLOWED = [
    # Ray's nodes, and the KubeRay operator, which submits jobs and checks the head's proxy
    ("cluster gpu-spot", "cluster head", 6379),
    ("cluster head", "cluster gpu-spot", 10002),
    ("kuberay", "cluster head", 8265),
    ("kuberay", "serve head", 8265),
    ("kuberay", "serve head", 8000),
    ("submitter", "job head", 8265),
    # The path of a request, and the services that the gateways depend on
    ("world", "magicid-door", 443),
    ("world", "magicid-door", 15021),
    ("magicid-door", "magicid-gateway", 80),
    ("magicid-gateway", "serve head", 8000),
    ("magicid-gateway", "serve door", 8000),
    ("magicid-door", "istiod", 15012),
    ("magicid-gateway", "istiod", 15012),
    ("magicid-gateway", "dns", 53),
    # Prometheus
    ("prometheus", "cluster gpu-spot", 8080),
    ("prometheus", "cluster head", 44217),
    ("prometheus", "cluster head", 44227),
    ("prometheus", "serve head", 8000),
    # Storage, Kubernetes, the database, traces
    ("cluster head", "world", 443),
    ("cluster head", "world", 6443),
    ("serve door", "world", 5432),
    ("serve door", "world", 4318),
]
DENIED = [
    ("world", "magicid-door", 80),
    ("world", "magicid-gateway", 80),
    ("world", "serve head", 8000),
    ("stranger", "serve head", 8000),
    ("stranger", "cluster head", 8265),
    ("stranger", "cluster gpu-spot", 8080),
    ("magicid-door", "serve head", 8000),
    ("magicid-gateway", "serve head", 8265),
    ("submitter", "job head", 6379),
    ("prometheus", "cluster head", 8265),
    ("cluster head", "world", 80),
]


@pytest.mark.parametrize(("source", "target", "port"), ALLOWED)
def test_required_connections_are_allowed(source: str, target: str, port: int) -> None:
    peers = PODS | OUTSIDE
    assert reaches(peers[source], peers[target], port)


@pytest.mark.parametrize(("source", "target", "port"), DENIED)
def test_other_connections_are_denied(source: str, target: str, port: int) -> None:
    peers = PODS | OUTSIDE
    assert not reaches(peers[source], peers[target], port)


def test_egress_excludes_the_instance_metadata_service() -> None:
    blocks = [
        peer["ipBlock"]
        for policy in documents("kuberay/network.yaml")
        for rule in policy["spec"].get("egress", [])
        for peer in rule["to"]
        if "ipBlock" in peer
    ]
    assert blocks == [{"cidr": "0.0.0.0/0", "except": ["169.254.169.254/32"]}]


def test_external_traffic_enters_only_over_tls() -> None:
    inner, public = gateways()
    kinds = [
        customized(gateway, "service", {"spec": {"type": "LoadBalancer"}})["spec"]["type"]
        for gateway in (inner, public)
    ]
    assert kinds == ["ClusterIP", "LoadBalancer"]
    (listener,) = public["spec"]["listeners"]
    assert (listener["protocol"], listener["port"]) == ("HTTPS", 443)
    (route,) = (d["spec"] for d in documents("kuberay/gateway.yaml") if d["kind"] == "HTTPRoute")
    assert route["parentRefs"] == [{"name": public["metadata"]["name"]}]
    service = f"{inner['metadata']['name']}-{inner['spec']['gatewayClassName']}"  # as Istio names it
    assert route["rules"] == [{"backendRefs": [{"name": service, "port": inner["spec"]["listeners"][0]["port"]}]}]
    (gateway_class,) = (d for d in documents("kuberay/gateway.yaml") if d["kind"] == "GatewayClass")
    assert {g["spec"]["gatewayClassName"] for g in (inner, public)} == {gateway_class["metadata"]["name"]}
    assert document("kuberay/service.yaml")["metadata"]["namespace"] == public["metadata"]["namespace"]
