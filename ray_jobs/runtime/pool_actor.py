"""The actor of a Ray Data pool, which checks its node, loads a stage (such as a scorer) and applies it to blocks.

A block is one table row with the columns `name`, `rows` (its pickled items) and `error`. Ray Data is configured to
ignore failed calls, so that a dead actor does not end the execution. A stage's own error therefore travels to the
driver in that column. A row without a name stands for a call without a result.

The job's supervisor tracks which actor holds which block. If an actor dies or an item fails on its GPU, the supervisor
assigns the block to another actor. `GpuProcess` is this actor's connection to the supervisor.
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
from ray_jobs.runtime.block_routing import Block
from ray_jobs.runtime.gpu_process import GpuProcess
from ray_jobs.runtime.node_check import NodeCheck, mentioning_node

Stage = Callable[[pa.Table], pa.Table]


def checked_actor(stage: type, arguments: dict[str, Any], check: NodeCheck, workload: str = "") -> type:
    """Return an actor class for `map_batches` that checks its node, and then acts as `stage(**arguments)`.

    If there is an argument `recipe`, its `fleet.load_limit_s` limits the time of the stage's constructor.
    """
    load_limit_s = arguments["recipe"].fleet.load_limit_s if "recipe" in arguments else 0.0
    load = worker_activity.reporting(partial(stage, **arguments))
    create = check.before(partial(_SupervisedStage, load, load_limit_s, workload))

    # Ray pickles a local class by value, so a worker with another release can load it and report the mismatch.
    # The class must therefore use nothing from this project.
    class Actor:
        def __init__(self) -> None:
            self._error = b""
            try:
                self._stage = create()
            except Exception as error:
                self._keep(error)

        def __call__(self, block: pa.Table) -> pa.Table:
            # An earlier pool may have failed, or have left its block to another actor.
            if block["error"][0].as_py() or not block["name"][0].as_py():
                return block
            if not self._error:
                try:
                    return self._stage(block)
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
    """Processes the blocks that the supervisor assigns: usually Ray Data's, and then any that other actors left."""

    def __init__(self, load: Callable[[], Stage], load_limit_s: float, workload: str) -> None:
        self._load = load
        self._load_limit_s = load_limit_s
        self._process = GpuProcess(workload)
        self._stage: Stage | None = None
        self._loading = threading.Lock()
        if not self._process.is_surplus():  # Ray Data does not cancel the actors that it no longer needs.
            self._loaded_stage()

    def _loaded_stage(self) -> Stage:
        with self._loading:
            if self._stage is None:
                self._process.ask_for_admission()
                with mentioning_node(), self._process.loading(self._load_limit_s):
                    self._stage = self._load()
            return self._stage

    def __call__(self, table: pa.Table) -> pa.Table:
        stage = self._loaded_stage()
        (row,) = table.to_pylist()
        results = []
        for block in self._process.blocks(Block(row["name"], row["rows"])):
            with mentioning_node(), self._process.working_on(block.name) as referee:
                rows = stage(pa.table({"rows": [block.items]}))["rows"][0].as_py()
                if not referee.is_repeated:  # Otherwise the block runs again on another GPU.
                    results.append({"name": block.name, "rows": rows, "error": b""})
        return pa.Table.from_pylist(results or [{"name": "", "rows": b"", "error": b""}])
