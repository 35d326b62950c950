"""The actor of a Ray Data pool, which checks its node, loads a stage and applies it to blocks.

A block is one table row with the columns `name`, `rows` (its pickled items) and `error`. A stage's error travels to the
driver in that column, because Ray Data must ignore the failed calls of dead actors.
"""

from __future__ import annotations

import pickle
import threading
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

import pyarrow as pa

from ray_jobs.runtime import worker_activity
from ray_jobs.runtime.gpu_process import GpuProcess
from ray_jobs.runtime.node_check import NodeCheck, mentioning_node
from ray_jobs.runtime.supervisor import Work

Stage = Callable[[pa.Table], pa.Table]


def checked_actor(stage: type, arguments: dict[str, Any], check: NodeCheck, execution: str = "") -> type:
    """Return an actor class for `map_batches` that checks its node, and then acts as `stage(**arguments)`."""
    load = worker_activity.reporting(partial(stage, **arguments))
    create = check.before(partial(_SupervisedStage, load, execution))

    class Actor:  # A worker with another release can load a local class, if it uses nothing of this project.
        def __init__(self) -> None:
            self._error = b""
            try:
                self._process = create()
            except Exception as error:
                self._keep(error)

        def __call__(self, block: pa.Table) -> pa.Table:
            if block["error"][0].as_py():  # An earlier pool has failed.
                return block
            if not self._error:
                try:
                    return self._process(block)
                except Exception as error:
                    self._keep(error)
            return pa.table({"name": block["name"], "rows": [b""], "error": [self._error]})

        def _keep(self, error: Exception) -> None:
            traceback.print_exception(error)
            try:
                pickle.loads(pickled := pickle.dumps(error))
            except Exception:  # Some libraries' errors cannot be rebuilt from their arguments.
                pickled = pickle.dumps(RuntimeError(repr(error)))
            self._error = pickled

    Actor.__name__ = stage.__name__
    return Actor


class _SupervisedStage:
    """Processes each block that Ray Data sends, and then any blocks that dead actors have left."""

    def __init__(self, load: Callable[[], Stage], execution: str) -> None:
        self._load = load
        self._execution = execution
        self._process = GpuProcess()
        self._stage: Stage | None = None
        self._loading = threading.Lock()
        if not self._process.is_surplus(execution):  # Ray Data does not cancel the actors that it no longer needs.
            self._loaded_stage()

    def _loaded_stage(self) -> Stage:
        with self._loading:
            if self._stage is None:
                self._process.ask_for_admission()
                with mentioning_node(), self._process.loading():
                    self._stage = self._load()
            return self._stage

    def __call__(self, block: pa.Table) -> pa.Table:
        stage = self._loaded_stage()
        (row,) = block.to_pylist()
        results = []
        with mentioning_node(), self._process.working_on(Work(row["name"], self._execution, row["rows"])) as held:
            for work in held:
                rows = stage(pa.table({"rows": [work.items]}))["rows"][0].as_py()
                results.append({"name": work.name, "rows": rows, "error": b""})
                if lost := self._process.succeeded(self._execution):
                    held.append(lost)
        return pa.Table.from_pylist(results)
