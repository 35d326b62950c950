"""Tests that the pods created by KubeRay and Istio pass pod security, and that the gateways require TLS.

No cluster runs: operators.py derives the pods from the manifests. "magicid-door" is the public gateway, which forwards
to the inner one that KubeRay creates.
"""

from __future__ import annotations

import copy

import pytest

from tests.cluster.manifests import document, documents
from tests.cluster.operators import customized, gateways, pods, security_violations

PODS = pods()


@pytest.mark.parametrize("name", PODS)
def test_every_pod_meets_the_restricted_standard(name: str) -> None:
    (namespace,) = (d for d in documents("kuberay/namespace.yaml") if d["kind"] == "Namespace")
    assert namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    assert list(security_violations(PODS[name])) == []


def test_gateway_without_a_seccomp_profile_is_rejected() -> None:
    pod = copy.deepcopy(PODS["magicid-door"])
    del pod.spec["securityContext"]["seccompProfile"]
    assert list(security_violations(pod)) == ["istio-proxy: seccompProfile"]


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
