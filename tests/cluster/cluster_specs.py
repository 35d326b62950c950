"""The Ray clusters and the Serve configuration that the manifests define."""

from __future__ import annotations

import yaml

from tests.cluster.manifests import (
    document,
    ray_clusters,
)

SERVICE = document("kuberay/service.yaml")
SERVE = yaml.safe_load(SERVICE["spec"]["serveConfigV2"])
CLUSTERS = ray_clusters()
