"""Lints and renders the chart's examples, and checks what the chart derives from its values."""

from __future__ import annotations

import subprocess

import pytest
import typer
import yaml
from ray.serve.schema import ServeDeploySchema

from cluster.helm import generate
from magicid import cli
from magicid.version import VERSION
from serve import local, settings
from tests.cluster import published
from tests.cluster.chart.rendering import (
    CHART,
    EXAMPLES,
    HelmError,
    helm,
    helm_program,
    of_kind,
    only,
    pods,
    ray_clusters,
    render,
    serve_config,
    serve_settings,
)
from tests.cluster.manifests import groups
from tests.cluster.operators import security_violations


def test_the_generated_files_are_current():
    files = generate.chart_files() | generate.plain_files(helm_program())
    assert [path for path, text in files.items() if path.read_text() != text] == [], "run `make docs`"


def test_the_chart_has_the_projects_version():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_is_valid_and_restricted_and_renders_the_same_twice(example):
    helm("lint", "--strict", CHART, "-f", EXAMPLES[example])
    objects = render(example)
    assert objects == render(example, "endpointRevision=0")  # This default only avoids the cache.
    assert [problem for each in objects for problem in published.problems(each)] == []
    assert [violation for pod in pods(objects).values() for violation in security_violations(pod)] == []
    assert of_kind(objects, "Secret", "Namespace", "RayJob") == []
    assert bool(of_kind(objects, "GatewayClass")) == (example == "eks")
    for claim in of_kind(objects, "PersistentVolumeClaim"):
        assert claim["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
    if of_kind(objects, "RayService"):
        ServeDeploySchema.model_validate(serve_config(objects))
        settings.load(serve_settings(objects))


@pytest.mark.parametrize("example", ["one-gpu", "on-premises", "eks"])
def test_two_releases_with_all_options_share_no_object(example):
    options = {
        "dedicatedNamespace": False,
        "monitoring": {"enabled": True},
        "networkPolicy": {"monitoringNamespace": "metrics", "gkeWorkloadIdentity": True},
        "files": {"policy.toml": "text"},
        "image": {"pullSecrets": ["login"]},
        "podAnnotations": {"team": "video"},
    }
    first, second = (render(example, release=name, namespace="2027", **options) for name in ("first", "second"))
    names = [(each["kind"], each["metadata"]["name"]) for each in first + second]
    assert len(set(names)) == len(names)
    assert {each["metadata"].get("namespace") for each in first} <= {"2027", "istio-system", None}
    assert [problem for each in first for problem in published.problems(each)] == []
    assert all(pod.spec["imagePullSecrets"] == [{"name": "login"}] for pod in pods(first).values())


def test_a_team_that_only_runs_jobs_needs_no_endpoint_or_database():
    objects = render("jobs-only")
    assert pods(objects).keys() == {"cluster head", "cluster gpu", "Job"}
    assert "database" not in str(objects)


def test_one_machine_passes_its_settings_to_magicid_serve():
    objects = render("one-gpu", settings={"video_disk_bytes": 9_000_000_000, "enrolment": False})
    (container,) = pods(objects)["Deployment"].spec["containers"]
    parsed = typer.main.get_command(local.app).make_context("serve", container["args"]).params
    assert (parsed["host"], parsed["hide_key"]) == ("0.0.0.0", True)
    loaded = settings.load(dict(text.split("=", 1) for text in parsed["settings"]))
    assert (loaded.replica_gpus, loaded.video_disk_bytes, loaded.enrolment) == (1, 9_000_000_000, False)
    assert loaded.database_url.startswith("sqlite:////opt/magicid/runs/")


def test_the_download_is_repeated_until_it_has_succeeded(tmp_path):
    (container,) = pods(render("one-gpu"))["Deployment"].spec["initContainers"]
    fetch = typer.main.get_command(cli.app).get_command(None, "models").get_command(None, "fetch")
    assert fetch.make_context("fetch", container["args"][3:]).args == []
    assert {"name": "HF_HUB_OFFLINE", "value": "0"} in container["env"]
    assert not container["volumeMounts"][0]["readOnly"]
    (tmp_path / "models").mkdir()
    codes = [subprocess.call([*container["command"], name], cwd=tmp_path) for name in ("false", "true", "false")]
    assert codes == [1, 0, 0]


def test_the_endpoints_settings_follow_the_other_values():
    changes = "workers[0].serving=0,workers[1].serving=0,workers[2].serving=1,settings.replica_gpus=4"
    objects = render("eks", changes, "settings.shutdown_s=600,ingress.host=video.example.com", release="video")
    loaded = settings.load(serve_settings(objects))
    assert (loaded.replica_cpus, loaded.max_replicas, loaded.public_url) == (16, 2, "https://video.example.com")
    assert (
        loaded.ray_jobs_address == f"http://{only(objects, 'RayCluster')['metadata']['name']}-head-svc.magicid.svc:8265"
    )
    assert pods(objects)["serve gpu-eight"].spec["terminationGracePeriodSeconds"] == 610
    assert only(objects, "RayService")["spec"]["rayClusterDeletionDelaySeconds"] == 900


def as_kuberay_compares(cluster):
    """Remove what KubeRay 1.7 ignores when it decides whether to replace a cluster's pods."""
    for group in groups(cluster):
        group.update(replicas=None, minReplicas=None, maxReplicas=None)
        group["template"]["spec"]["tolerations"] = None
    return cluster


@pytest.mark.parametrize(
    ("change", "replaced"),
    [
        ("image.tag=next", {"cluster", "serve"}),
        ("workers[0].serving=3", {"serve"}),
        ("workers[0].minimum.serving=1", {"serve"}),
        ("workers[0].tolerations[0].key=slow", {"serve"}),
        ("podTemplate.spec.tolerations[0].key=slow", {"serve"}),
        ("endpointRevision=1", {"serve"}),
        ("workers[0].training=5", set()),
        ("settings.enrolment=true", set()),
    ],
)
def test_a_change_replaces_only_the_clusters_that_need_it(change, replaced):
    before = ray_clusters(render("on-premises"))
    after = ray_clusters(render("on-premises", change))
    assert after["cluster"]["upgradeStrategy"] == {"type": "Recreate"}
    assert {
        name for name in before if as_kuberay_compares(before[name]) != as_kuberay_compares(after[name])
    } == replaced


@pytest.mark.parametrize(
    ("example", "mistake", "name"),
    [
        ("one-machine", "setings.recipe=demo", "setings"),
        ("one-machine", "settings.enrollment=true", "enrollment"),
        ("one-machine", "settings.recipe=wan480p", "recipe"),
        ("one-machine", "settings.recipe=files/own.toml", "settings.recipe"),
        ("one-machine", "settings.recipe=wan-480p", "machine.size"),
        ("one-machine", "settings.data=/tmp/data", "settings.data"),
        ("one-machine", "settings.min_replicas=2", "settings.min_replicas"),
        ("one-machine", "settings.webhook_secret=hunter2", "settings.webhook_secret"),
        ("one-machine", "image.repository=", "repository"),
        ("one-machine", "runs.size=", "runs.size"),
        ("one-machine", "runs.existingClaim=data", "runs.existingClaim"),
        ("one-machine", "ingress.type=ingress", "ingress.host"),
        ("one-machine", "ingress.type=istio,ingress.host=example.com", "ingress.type"),
        ("one-machine", "ingress.type=ingress,ingress.host=example.com", "networkPolicy.clientNamespaces"),
        ("one-machine", "monitoring.enabled=true", "networkPolicy.monitoringNamespace"),
        ("one-machine", "podTemplate.labels.team=video", "labels"),
        ("one-machine", "podTemplate.metadata.labels.magicid/release=other", "magicid/release"),
        ("openshift", r"workers[0].size.nvidia\.com/mig-3g\.40gb=2", "mig-3g.40gb"),
        ("jobs-only", "workers[0].size.gpus=1", "gpus"),
        ("jobs-only", "workers[0].serving=1", "workers[0].serving"),
        ("jobs-only", "workers[0].minimum.job=9", "workers[0].minimum.job"),
        ("jobs-only", "workers[0].name=door", "workers[0].name"),
        ("jobs-only", "settings.enrolment=true", "settings.enrolment"),
        ("on-premises", "settings.database=sqlite:///runs/records.sqlite", "settings.database"),
        ("on-premises", "settings.database=postgresql+psycopg://magicid:hunter2@postgres/magicid", "settings.database"),
        ("on-premises", "env.AWS_SECRET_ACCESS_KEY=hunter2", "env.AWS_SECRET_ACCESS_KEY"),
        ("on-premises", "settings.clips=runs/clips", "settings.clips"),
        ("on-premises", "settings.replica_gpus=4", "settings.replica_gpus"),
        ("on-premises", "settings.max_replicas=3", "settings.max_replicas"),
        ("on-premises", "settings.enrolment=true,workers[0].training=0", "training"),
        ("on-premises", "ingress.type=gateway", "ingress.gateway.name"),
        ("cpu-only", "settings.replica_cpus=1", "settings.replica_cpus"),  # An API process may share the worker.
        ("cpu-only", "settings.recipe=wan-480p", "models.size"),
    ],
)
def test_a_misspelt_or_contradictory_value_is_named(example, mistake, name):
    with pytest.raises(HelmError) as raised:
        render(example, mistake)
    assert name in str(raised.value)
    assert "hunter2" not in str(raised.value)
