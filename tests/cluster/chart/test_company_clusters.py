"""Tests the values with which the chart meets a company's rules: pod templates, OpenShift, MIG and proxies."""

from __future__ import annotations

from urllib.parse import urlsplit
from urllib.request import proxy_bypass_environment

import pytest
from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr

from tests.cluster import published
from tests.cluster.chart.rendering import of_kind, only, pods, ray_clusters, render, serve_settings
from tests.cluster.manifests import groups, variables

POD_TEMPLATE = {
    "metadata": {"labels": {"cost-centre": "42"}, "annotations": {"team": "video"}},
    "spec": {
        "priorityClassName": "batch",
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}},
        "tolerations": [{"key": "team", "operator": "Exists"}],
        "volumes": [{"name": "authority", "configMap": {"name": "authority"}}],
        "securityContext": {"runAsUser": 1000680000, "supplementalGroups": [7]},
    },
    "container": {
        "volumeMounts": [{"name": "authority", "mountPath": "/etc/authority"}],
        "securityContext": {"runAsGroup": 0},
    },
}


def templates(objects):
    """Return the templates of all pods, including a RayJob's."""
    clusters = list(ray_clusters(objects).values())
    found = [each["spec"]["template"] for each in of_kind(objects, "Deployment", "Job")]
    for job in of_kind(objects, "RayJob"):
        clusters.append(job["spec"]["rayClusterSpec"])
        found.append(job["spec"]["submitterPodTemplate"])
    return found + [group["template"] for cluster in clusters for group in groups(cluster)]


@pytest.mark.parametrize(
    ("example", "change", "count"), [("one-gpu", "", 1), ("on-premises", "job.name=a,job.entrypoint=ls", 9)]
)
def test_the_pod_template_is_added_to_every_pod_and_removes_nothing(example, change, count):
    objects = render(example, change, podTemplate=POD_TEMPLATE)
    assert [problem for each in objects for problem in published.problems(each)] == []
    assert len(templates(objects)) == count
    added = POD_TEMPLATE["spec"]
    for before, after in zip(templates(render(example, change)), templates(objects), strict=True):
        assert after["metadata"]["labels"] == before["metadata"]["labels"] | {"cost-centre": "42"}
        assert after["metadata"]["annotations"]["team"] == "video"
        old = before["spec"]
        new = after["spec"]
        assert (new["priorityClassName"], new["affinity"]) == ("batch", added["affinity"])
        assert new["securityContext"] == old["securityContext"] | added["securityContext"]
        for key in ("tolerations", "volumes"):
            assert new[key] == old.get(key, []) + added[key]
        for key in ("initContainers", "containers"):
            for plain, merged in zip(old.get(key, []), new.get(key, []), strict=True):
                assert (
                    merged["volumeMounts"] == plain.get("volumeMounts", []) + POD_TEMPLATE["container"]["volumeMounts"]
                )
                assert merged["securityContext"] == plain["securityContext"] | {"runAsGroup": 0}
    for cluster in ray_clusters(objects).values():
        assert cluster["autoscalerOptions"]["securityContext"]["runAsGroup"] == 0


def test_openshift_chooses_the_uid_and_the_group_of_every_pod():
    for template in templates(render("openshift", "job.name=a,job.entrypoint=ls")):
        context = template["spec"]["securityContext"]
        assert context["runAsNonRoot"]
        assert not {"runAsUser", "fsGroup"} & context.keys()
    for template in templates(render("on-premises")):
        assert {"runAsUser": 1000, "fsGroup": 1000}.items() <= template["spec"]["securityContext"].items()


def test_a_mig_instance_is_one_gpu_for_the_endpoint_and_for_rays_autoscaler():
    objects = render("openshift")
    assert pods(objects)["serve mig"].spec["containers"][0]["resources"]["limits"]["nvidia.com/mig-3g.40gb"] == "1"
    assert (serve_settings(objects)["replica_gpus"], serve_settings(objects)["max_replicas"]) == (1, 2)
    config = _derive_autoscaling_config_from_ray_cr(only(objects, "RayCluster"))
    assert config["available_node_types"]["mig"]["resources"]["GPU"] == 1


@pytest.mark.parametrize("bypass", [".svc", "localhost, 10.0.0.0/8, .cluster.local"])
@pytest.mark.parametrize("spelling", ["NO_PROXY", "no_proxy"])
def test_requests_between_the_pods_bypass_a_proxy(spelling, bypass):
    objects = render(
        "on-premises", namespace="video", env={"http_proxy": "http://proxy.example:3128", spelling: bypass}
    )
    training_head = urlsplit(serve_settings(objects)["ray_jobs_address"]).hostname
    assert training_head == "magicid-batch-head-svc.video.svc"
    for pod in pods(objects).values():
        environment = variables(pod.spec)
        assert environment["NO_PROXY"] == environment["no_proxy"]
        assert set(bypass.split(", ")) < set(environment["no_proxy"].split(","))
        for host in (training_head, f"{training_head}.cluster.local", "localhost"):
            assert proxy_bypass_environment(host, {"no": environment["no_proxy"]})


def test_requests_from_ray_to_its_dashboard_bypass_a_proxy():
    """Ray Train asks the dashboard for an actor's state by the head's IP address, which no usual NO_PROXY has."""
    head = pods(render("jobs-only", env={"NO_PROXY": ".svc"}))["cluster head"].spec["containers"][0]
    # Kubernetes expands only the variables that stand earlier in the list.
    address, *later = head["env"]
    assert address["valueFrom"] == {"fieldRef": {"fieldPath": "status.podIP"}}
    bypass = next(each["value"] for each in later if each["name"] == "no_proxy")
    assert f"$({address['name']})" in bypass.split(",")


def test_the_ingress_keeps_every_controller_off_plain_http_unless_the_values_say_otherwise():
    expected = {
        "traefik.ingress.kubernetes.io/router.tls": "true",
        "nginx.ingress.kubernetes.io/ssl-redirect": "true",
        "haproxy.org/ssl-redirect": "true",
        "kubernetes.io/ingress.allow-http": "false",
    }
    assert expected.items() <= only(render("on-premises"), "Ingress")["metadata"]["annotations"].items()
    own = {"haproxy.org/ssl-redirect": "false"}
    assert (
        own.items()
        <= only(render("on-premises", ingress={"annotations": own}), "Ingress")["metadata"]["annotations"].items()
    )


def test_an_ingress_or_a_gateway_does_not_publish_the_metrics():
    for example in ("on-premises", "cpu-only", "eks"):
        assert serve_settings(render(example))["public_metrics"] is False
    objects = render("one-machine", "ingress.type=ingress,ingress.host=example.com,networkPolicy.enabled=false")
    assert "public_metrics=false" in pods(objects)["Deployment"].spec["containers"][0]["args"]
