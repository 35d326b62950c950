"""Keeps the processes that always run off GPU nodes, which they would keep rented, and which may be reclaimed."""

from __future__ import annotations

from typing import Any

import ray
from ray.util import accelerators

CPU_GROUP = "door"  # KubeRay labels each node with the name of its worker group.
_ACCELERATOR = "ray.io/accelerator-type"


def on_cpu_node(cpus: float) -> dict[str, Any]:
    """Return actor options that prefer a node of `CPU_GROUP`, then any node without a GPU, and then any node.

    Ray applies them at every restart, and Ray Serve spreads a deployment's replicas over the preferred nodes.
    """
    # A selector cannot ask for the absence of a label, so it lists the GPU types and GPU nodes that are known now.
    gpu_nodes = [node for node in ray.nodes() if node["Resources"].get("GPU")] if ray.is_initialized() else []
    types = {value for name, value in vars(accelerators.accelerators).items() if name.startswith(("NVIDIA", "AMD"))}
    types |= {node["Labels"][_ACCELERATOR] for node in gpu_nodes if _ACCELERATOR in node["Labels"]}
    excluded = {_ACCELERATOR: types, "ray.io/node-id": {node["NodeID"] for node in gpu_nodes}}
    without_gpu = {label: f"!in({','.join(sorted(values))})" for label, values in excluded.items() if values}
    return {
        "num_cpus": cpus,
        "label_selector": {"ray.io/node-group": CPU_GROUP},
        "fallback_strategy": [{"label_selector": without_gpu}, {"label_selector": {}}],
    }
