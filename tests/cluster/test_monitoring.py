"""Tests that Prometheus scrapes existing ports, alerts use existing metrics, and Grafana loads every dashboard."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

import yaml

from magicid.runs import ledger
from serve.replica.claims import LOST
from serve.schema import CANCELLED, COMPLETED
from tests.cluster.manifests import CLUSTER, ROOT, container, documents, ray_clusters

MONITORS = {
    d["metadata"]["name"]: d["spec"] for d in documents("monitoring/prometheus.yaml") if d["kind"] == "PodMonitor"
}


def test_monitors_scrape_ports_that_the_pods_expose() -> None:
    cluster = ray_clusters()["serve"]
    head = {port["name"] for port in container(cluster["headGroupSpec"]["template"])["ports"]}
    worker = {port["name"] for port in container(cluster["workerGroupSpecs"][-1]["template"])["ports"]}
    scraped = {end["port"] for end in MONITORS["magicid-ray"]["podMetricsEndpoints"]}
    assert scraped == {"metrics", "as-metrics", "dash-metrics"}
    assert scraped <= head
    assert "metrics" in worker
    (queue,) = MONITORS["magicid-endpoint"]["podMetricsEndpoints"]
    assert queue["port"] in head
    routes = re.findall(r'add_api_route\("(/\w+)", _metrics', (ROOT / "serve/api/__init__.py").read_text())
    assert [queue["path"]] == routes


def test_monitors_select_labels_that_the_pods_have() -> None:
    label = ray_clusters()["serve"]["headGroupSpec"]["template"]["metadata"]["labels"]
    kuberay = {"ray.io/node-type": "head", "ray.io/is-ray-node": "yes"}  # KubeRay adds these to every head
    for monitor in MONITORS.values():
        assert monitor["selector"]["matchLabels"].items() <= (label | kuberay).items()


def _rules() -> list[dict[str, str]]:
    (rules,) = (d["spec"]["groups"] for d in documents("monitoring/prometheus.yaml") if d["kind"] == "PrometheusRule")
    return [rule for group in rules for rule in group["rules"]]


def _dashboards() -> dict[str, list[str]]:
    """Return the PromQL expressions of each dashboard."""
    boards = {file.name: json.loads(file.read_text()) for file in (CLUSTER / "grafana").glob("*.json")}
    return {name: [t["expr"] for p in board["panels"] for t in p["targets"]] for name, board in boards.items()}


def _queried_metrics(expressions: Iterable[str]) -> set[str]:
    """Return the metric names in PromQL expressions, without the suffixes of counters and histograms."""
    names = {name for text in expressions for name in re.findall(r"magicid_\w+", text)}
    return {re.sub(r"_(total|bucket|sum|count)$", "", name) for name in names}


def _defined_metrics() -> set[str]:
    files = (
        "serve/metrics.py",
        "serve/replica/metrics.py",
        "ray_jobs/monitoring/metrics.py",
        "ray_jobs/runtime/quarantine.py",
    )
    text = "".join((ROOT / file).read_text() for file in files)
    names = set(re.findall(r'"(magicid_\w+)"', text))
    (caches,) = re.findall(r"magicid_cache_\{name\}.*?for name in (\(.*?\))", text, re.S)
    return names | {f"magicid_cache_{name}" for name in re.findall(r'"(\w+)"', caches)}


def test_dashboards_and_alerts_query_metrics_that_exist() -> None:
    assert _queried_metrics(rule["expr"] for rule in _rules()) <= _defined_metrics()
    for board, expressions in _dashboards().items():
        assert _queried_metrics(expressions) <= _defined_metrics(), board


def test_every_metric_is_on_a_dashboard() -> None:
    assert _defined_metrics() == _queried_metrics(
        text for expressions in _dashboards().values() for text in expressions
    )


def test_alerts_use_the_outcomes_and_states_defined_in_the_code() -> None:
    rules = str(_rules())
    (no_failures,) = re.findall(r'outcome!~"([a-z|]+)"', rules)
    words = {COMPLETED, CANCELLED, LOST}
    assert set(no_failures.split("|")) == words  # all other outcomes are error codes
    text = rules + str(_dashboards())
    assert {w for found in re.findall(r'state=~?"([a-z|]+)"', text) for w in found.split("|")} <= set(ledger.STATES)


def test_every_dashboard_is_provisioned() -> None:
    boards = sorted(file.name for file in (CLUSTER / "grafana").glob("*.json"))
    (generated,) = yaml.safe_load((CLUSTER / "grafana/kustomization.yaml").read_text())["configMapGenerator"]
    assert sorted(generated["files"]) == boards
    assert generated["options"]["labels"] == {"grafana_dashboard": "1"}
    provisioned = yaml.safe_load((CLUSTER / "grafana/provisioning/dashboards.yaml").read_text())
    (provider,) = provisioned["providers"]
    assert (provisioned["apiVersion"], provider["type"]) == (1, "file")
    (source,) = yaml.safe_load((CLUSTER / "grafana/provisioning/datasources.yaml").read_text())["datasources"]
    assert (source["type"], source["isDefault"]) == ("prometheus", True)
