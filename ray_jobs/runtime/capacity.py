"""Finds out how many GPUs the cluster has, and whether more can come."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import ray

from ray_jobs.runtime.gpu_health import GpuId


class Capacity(NamedTuple):
    """The number of GPUs of each live node, and whether an autoscaler may add more."""

    gpus_by_node: Mapping[str, int]
    can_grow: bool = False

    def without(self, gpus: Iterable[GpuId]) -> int:
        """Return how many GPUs the live nodes have apart from these."""
        return sum(self.gpus_by_node.values()) - sum(gpu.node_id in self.gpus_by_node for gpu in set(gpus))


def survey() -> Capacity:
    """Return the connected cluster's capacity. Only Ray's autoscaler v2 publishes its limits."""
    gpus = {node["NodeID"]: int(node["Resources"].get("GPU", 0)) for node in ray.nodes() if node["Alive"]}
    state: Any = ray._private.state.state  # Ray Train reads the limits here too. There is no public function.
    limits = state.get_max_resources_from_cluster_config() or {}
    return Capacity(gpus, can_grow=limits.get("GPU", 0) > sum(gpus.values()))
