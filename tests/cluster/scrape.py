"""A model of how Prometheus scrapes a Ray node, according to cluster/monitoring/prometheus.yaml."""

from __future__ import annotations

import re

from tests.cluster.manifests import Manifest, documents


def _endpoint() -> Manifest:
    (monitor,) = (d["spec"] for d in documents("monitoring/prometheus.yaml") if d["metadata"]["name"] == "magicid-ray")
    (matching,) = (end for end in monitor["podMetricsEndpoints"] if end["port"] == "metrics")
    endpoint: Manifest = matching
    return endpoint


def headers(token: str) -> dict[str, str]:
    """Return the headers of a scrape request, given the token in the Kubernetes secret."""
    return {"Authorization": f"{_endpoint()['authorization'].get('type', 'Bearer')} {token}"}


def kept(name: str) -> str:
    """Return a metric's name after relabelling."""
    for rule in _endpoint()["metricRelabelings"]:
        assert rule["sourceLabels"] == ["__name__"] == [rule["targetLabel"]]
        if match := re.fullmatch(rule["regex"], name):
            name = re.sub(r"\$(\d)", lambda group, found=match: found[int(group[1])], rule["replacement"])
    return name
