"""Finds out whether torch can use the GPUs that Ray counted. Ray also counts those of AMD, Apple and Intel.

A GPU that was only declared, as with `ray start --num-gpus=1` on a machine without one, counts as usable.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from magicid.errors import MagicIDError
from magicid.operations.planning._machine import card_of_device
from magicid.operations.planning.cards import Card
from magicid.utils import devices
from magicid.utils._amd import has_amd_device
from ray_jobs.runtime.node_check import RELEASE_ONLY
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.tasks import result_of, start_task

_TYPE_LABEL = "ray.io/accelerator-type"
_TYPE_RESOURCE = "accelerator_type:"
_PROBE_S = 60.0


def worker_error() -> MagicIDError | None:
    """Return why torch cannot use the GPUs of this worker's node, or None if it can."""
    labels = ray.get_runtime_context().get_node_labels()
    return _error(str(labels.get(_TYPE_LABEL, "")))


def own_instance_error() -> MagicIDError | None:
    """Return why torch cannot use the GPUs of the Ray instance that this process started, or None if it can."""
    resources = ray.cluster_resources()
    if not resources.get("GPU"):
        return devices.cuda_error()
    return _error(next(iter(_gpu_types()), ""))


def slowest_card() -> Card | None:
    """Return the slowest model among the cluster's physical GPUs, or None if it has none at present."""
    return min(map(card_of_device, _gpu_types()), key=lambda card: card.speed, default=None)


def _gpu_types() -> list[str]:
    """Return the model names that Ray has detected. It knows none for a GPU that was only declared."""
    return [name.removeprefix(_TYPE_RESOURCE) for name in ray.cluster_resources() if name.startswith(_TYPE_RESOURCE)]


def cluster_error() -> MagicIDError | None:
    """Return why torch cannot use the GPUs of one of the cluster's nodes, or None if it can use all."""
    if is_own_instance():
        return own_instance_error()
    return next(filter(None, probe_nodes(gpu_nodes(), _node_error)), None)


def gpu_nodes() -> list[str]:
    """Return the ids of the live nodes that have GPUs."""
    return [node["NodeID"] for node in ray.nodes() if node["Alive"] and node["Resources"].get("GPU")]


def probe_nodes[T](nodes: Iterable[str], probe: Callable[[], T]) -> list[T]:
    """Return the result of `probe` on each node, without the nodes that do not respond within a minute."""
    strategies = (NodeAffinitySchedulingStrategy(node, soft=True) for node in nodes)
    options = ({"num_cpus": 0, "max_calls": 1, "scheduling_strategy": strategy} for strategy in strategies)
    tasks = [start_task(each, RELEASE_ONLY, probe) for each in options]
    finished, _ = ray.wait(tasks, num_returns=len(tasks), timeout=_PROBE_S)
    return [result_of(task) for task in finished]


def reveal_gpus() -> None:
    """Let a probe see its node's GPUs, which Ray can be set to hide from a task that requests none."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") == "":
        del os.environ["CUDA_VISIBLE_DEVICES"]


def _node_error() -> MagicIDError | None:
    reveal_gpus()
    return worker_error()


def _error(kind: str) -> MagicIDError | None:
    """Return the error for this machine, on which Ray found GPUs of this type. Ray knows no type for some of AMD's."""
    if error := devices.cuda_error():
        return error
    if not (kind or has_amd_device()):
        return None
    import torch

    if torch.cuda.is_available():  # A ROCm build of torch also reports its GPUs in this way.
        return None
    return MagicIDError(
        f"Ray counted a GPU, but torch {torch.__version__} cannot use the {kind or 'AMD'} GPU through CUDA",
        "choose a machine with an NVIDIA GPU, and make sure that `nvidia-smi` works there",
    )
