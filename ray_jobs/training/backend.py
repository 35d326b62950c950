"""Builds the `TorchConfig` and the storage arguments of a Ray Train trainer.

Each worker checks that its node has the same release of magicid, models and folders as the driver's. Ray Train sends
these objects before that check, so a worker with any other release must be able to unpickle them.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import ray
from fsspec.implementations.local import LocalFileSystem
from pyarrow.fs import FSSpecHandler, PyFileSystem

from magicid import storage
from ray_jobs.runtime.network import use_node_interface
from ray_jobs.runtime.node_check import NodeCheck
from ray_jobs.runtime.releases import seal


def torch_config(backend: str, check: NodeCheck) -> Any:
    """Return a `TorchConfig` whose workers first check their node and choose gloo's interface.

    A failed check ends the trainer with a `ControllerError`, before any worker has taken a training.
    """
    from ray.train.torch import TorchConfig

    prepare_worker = check.before(use_node_interface)
    torch_backend: Any = TorchConfig().backend_cls

    # Local classes are pickled with their code, so a worker with another release can load them.
    class CheckedBackend(torch_backend):  # type: ignore[misc]  # The base class is known only at run time.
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


def arrow_storage(location: str) -> tuple[PyFileSystem | None, str]:
    """Return a location's file system, which is None for a local disk, and its path, as `RunConfig` takes them."""
    filesystem, path = storage.open_fs(location)  # with the run's own credentials and endpoints
    if isinstance(filesystem, LocalFileSystem):
        return None, path
    reopen = seal(partial(storage.open_fs, location))

    class LazyHandler(FSSpecHandler):  # type: ignore[misc,unused-ignore]  # The base class has no types.
        def __init__(self) -> None:
            """Keep no file system, because its options contain classes of this release."""

        @property
        def fs(self) -> Any:
            return reopen()[0]

    return PyFileSystem(LazyHandler()), path
