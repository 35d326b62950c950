"""Keeps the processes that always run off GPU nodes, which they would keep rented, and which may be reclaimed."""

from __future__ import annotations

import os
from typing import Any

import ray
from ray.util import accelerators

CPU_GROUP = "door"  # KubeRay labels each node with the name of its worker group.
_GROUP_LABEL = "ray.io/node-group"
_ACCELERATOR = "ray.io/accelerator-type"
# Ray's labels for the GPUs of `magicid plan` that its own list lacks.
_GPU_TYPES_UNKNOWN_TO_RAY = ("GH200", "RTX-A6000", "GeForce-RTX-3090", "GeForce-RTX-4090", "GeForce-RTX-5090")
_ANYWHERE: dict[str, Any] = {"label_selector": {}}


def _is_door_only() -> bool:
    """Return whether the nodes of `CPU_GROUP` are reserved for the API, the dispatcher and moderation."""
    return os.environ.get("MAGICID_DOOR_ONLY") == "1"


def avoid_door_nodes() -> dict[str, Any]:
    """Return actor options that keep a replica off the reserved nodes, which a replacement API process may need."""
    return {"label_selector": {_GROUP_LABEL: f"!{CPU_GROUP}"}} if _is_door_only() else {}


def on_cpu_node(cpus: float) -> dict[str, Any]:
    """Return actor options that prefer a node of `CPU_GROUP`, then any node without a GPU, and then any node.

    Ray applies them at every restart. With MAGICID_DOOR_ONLY=1, the actor waits for a node of `CPU_GROUP` instead.
    """
    options = {"num_cpus": cpus, "label_selector": {_GROUP_LABEL: CPU_GROUP}}
    if _is_door_only():
        return options
    # A selector cannot ask for the absence of a label, so it lists the GPU types and GPU nodes that are known now.
    gpu_nodes = [node for node in _nodes() if node["Resources"].get("GPU")]
    types = {value for name, value in vars(accelerators.accelerators).items() if name.startswith(("NVIDIA", "AMD"))}
    types |= set(_GPU_TYPES_UNKNOWN_TO_RAY)
    types |= {node["Labels"][_ACCELERATOR] for node in gpu_nodes if _ACCELERATOR in node["Labels"]}
    excluded = {_ACCELERATOR: types, "ray.io/node-id": {node["NodeID"] for node in gpu_nodes}}
    without_gpu = {label: f"!in({','.join(sorted(values))})" for label, values in excluded.items() if values}
    return options | {"fallback_strategy": [{"label_selector": without_gpu}, _ANYWHERE]}


def spread_over_cpu_nodes(cpus: float, replicas: int) -> dict[str, Any]:
    """Return deployment options that give each replica its own CPU node, if the cluster has enough of them now.

    A lost replica then waits for a new CPU node. Otherwise it would join another for good, because Ray Serve never
    rebalances, and the next loss would end both. With MAGICID_DOOR_ONLY=1, the replicas may share a node.
    """
    actor = on_cpu_node(cpus)
    options = {"num_replicas": replicas, "ray_actor_options": actor}
    cpu_nodes = sum(node["Resources"].get("CPU", 0) >= cpus and not node["Resources"].get("GPU") for node in _nodes())
    if 1 < replicas <= cpu_nodes and not _is_door_only():
        actor["fallback_strategy"].remove(_ANYWHERE)
        options["max_replicas_per_node"] = 1
    return options


def _nodes() -> list[dict[str, Any]]:
    """Return the live nodes. `serve run` with an import path sees none, because it connects only later."""
    return [node for node in ray.nodes() if node["Alive"]] if ray.is_initialized() else []
