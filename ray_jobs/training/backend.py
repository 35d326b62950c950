"""Prepares each Ray Train worker before the ranks connect, also after a restart on another node."""

from __future__ import annotations

from typing import Any

import ray

from ray_jobs.runtime.network import use_node_interface
from ray_jobs.runtime.node_check import NodeCheck


def torch_config(backend: str, check: NodeCheck) -> Any:
    """Return a `TorchConfig` whose workers first check their node and choose gloo's interface.

    A failed check ends the trainer with a `ControllerError`, before any worker has taken a training.
    """
    from ray.train.torch import TorchConfig

    prepare_worker = check.before(use_node_interface)
    torch_backend: Any = TorchConfig().backend_cls

    # Local classes are pickled with their code, so a worker with another release can load them.
    class CheckedBackend(torch_backend):  # type: ignore[misc]
        def on_start(self, worker_group: Any, backend_config: Any) -> None:
            try:
                worker_group.execute(prepare_worker)
            except ray.exceptions.RayTaskError as error:  # `original_error` is not available on every worker.
                raise (error.cause or error) from None
            super().on_start(worker_group, backend_config)

    class CheckedConfig(TorchConfig):
        @property
        def backend_cls(self) -> type:
            return CheckedBackend

    return CheckedConfig(backend=backend)
