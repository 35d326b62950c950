"""Configures and runs Ray Data pipelines whose rows take minutes each, on nodes that may be preempted."""

from __future__ import annotations

import gc
import logging
import pickle
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

import pyarrow as pa
import ray
from ray.data import ActorPoolStrategy, DataContext, Dataset

from magicid._node_check import NodeError
from magicid.errors import GpuMemoryError, MagicIDError, cause
from magicid.recipe import Pool
from ray_jobs.monitoring import worker_activity
from ray_jobs.runtime.node_check import NodeCheck, mentioning_node
from ray_jobs.runtime.releases import original_error

T = TypeVar("T")


DEFAULT_POOL_SIZE = 8  # processes of a pool for which the recipe sets no limit
PAUSE_S = 5  # after the first broken pass, and longer after each further one, so that an outage can end
BROKEN_PASSES = 3  # consecutive passes that fail without a result before the run stops


def until_done(
    missing: Callable[[], Sequence[T]],
    work: Callable[[Sequence[T]], object],
    problem: str,
    recover: Callable[[str], bool] = lambda _: False,
) -> None:
    """Call `work(missing())` repeatedly until `missing()` returns no items. If `work` raises an error, retry it.

    Args:
        recover: called with the stage that ran out of GPU memory. If it returns True, the next call will need less
            memory, so the failure is not counted.

    Raises:
        MagicIDError: several consecutive calls failed without finishing an item. The message starts with `problem`.
        NodeError: a node failed its check.
    """
    broken = 0
    while todo := missing():
        try:
            work(todo)
            continue
        except NodeError:  # The next pass would use the same node.
            raise
        except Exception as error:
            failure, exhausted_stage = _explained(problem, error), _out_of_memory_stage(error)
        # Ray Data ends an actor when its last handle is gone, and the error's traceback holds handles in reference
        # cycles. Until they are collected, the actors keep the GPUs that the next pass needs.
        gc.collect()
        if exhausted_stage and recover(exhausted_stage):
            broken = 0
            continue
        broken = broken + 1 if len(missing()) == len(todo) else 1
        if broken == BROKEN_PASSES:
            raise failure
        time.sleep(PAUSE_S * broken)


def _out_of_memory_stage(error: Exception) -> str:
    raised = original_error(error)
    return raised.stage if isinstance(raised, GpuMemoryError) else ""


def _explained(problem: str, error: Exception) -> MagicIDError:
    """Build the error for a failed pipeline. If a worker raised a MagicIDError, reuse that error's advice."""
    raised = original_error(error)
    action = raised.action if isinstance(raised, MagicIDError) else "see the worker's log and `magicid check`"
    return MagicIDError(f"{problem}: {cause(raised)}", f"{action}; then run the same command again")


def dataset_of(parts: Sequence[Sequence[Any]]) -> Dataset:
    """Return a Ray dataset with one block for each list in `parts`, so that each list's items stay together."""
    configure()
    rows = [packed(part).to_pylist()[0] for part in parts]
    dataset: Dataset = ray.data.from_items(rows, override_num_blocks=len(rows))
    return dataset


def configure() -> None:
    """Configure Ray Data for long-running rows, and turn off its progress output in favour of the job's own."""
    logger = logging.getLogger("ray.data")
    logger.setLevel(logging.ERROR)  # its import sets another level
    for handler in logger.handlers:
        if isinstance(handler, logging.StreamHandler):
            handler.addFilter(_is_unexplained)
    context = DataContext.get_current()
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.issue_detectors_config.detectors = []  # waiting for spot nodes is not a hang
    context.execution_no_progress_timeout_s = 10 * 365 * 86400
    context.max_errored_blocks = 0  # stages turn failures into rows; anything else is a defect and must be seen
    context.raise_original_map_exception = True  # otherwise the driver cannot read a worker's error
    # No task is queued at an actor, so the default threshold, which is above 1, would never be reached.
    context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0
    # Ray Data charges generators that still wait for a GPU to the pass's CPU budget, so scorers could not grow.
    context.op_resource_reservation_enabled = False


def _is_unexplained(record: logging.LogRecord) -> bool:
    """Return False for Ray Data's console messages about a MagicIDError, which the job reports in one line."""
    error = record.exc_info[1] if record.exc_info else sys.exception()
    return not (error and isinstance(original_error(error), MagicIDError))


def checked_actor(stage: type, arguments: dict[str, Any], check: NodeCheck) -> type:
    """Return an actor class for `map_batches` that checks its node, and then acts as `stage(**arguments)`."""
    create = check.before(worker_activity.reporting(partial(_create_stage, stage, arguments)))

    class Actor:  # A worker with another release can load a local class.
        def __init__(self) -> None:
            self._error: Exception | None = None
            try:
                self._process = create()
            except Exception as error:  # Ray reports a constructor's error only as the text of long tracebacks.
                self._error = error

        def __call__(self, batch: pa.Table) -> pa.Table:
            if self._error:
                raise self._error
            return self._process(batch)

    Actor.__name__ = stage.__name__
    return Actor


@mentioning_node()
def _create_stage(stage: type, arguments: dict[str, Any]) -> Callable[[pa.Table], pa.Table]:
    process: Callable[[pa.Table], pa.Table] = stage(**arguments).__call__
    return mentioning_node()(process)


def actor_pool(
    *,
    actors: int = 1,
    max_actors: int = 0,
    cpus: float = 0.0,
    gpus: float = 0.0,
    on_demand: bool = False,
    calls: int = 1,
) -> dict[str, Any]:
    """Return the options of `Dataset.map_batches` with which a pool of actors processes one row per call.

    No row is queued at an actor. With a queue, one actor could be idle while another has a row waiting, and losing that
    actor's node would lose more rows.

    Args:
        actors: size of the pool. All actors are requested at once, so that an autoscaler sees the whole demand.
        max_actors: a larger size, up to which Ray Data grows the pool while rows are waiting.
        cpus, gpus: resources of each actor.
        on_demand: start with one actor instead, and let Ray Data grow the pool up to `actors` while rows are waiting.
        calls: the number of rows that an actor processes at once, each in its own thread.
    """
    pool = ActorPoolStrategy(
        min_size=1 if on_demand else actors,
        max_size=max(actors, max_actors),
        max_tasks_in_flight_per_actor=calls,
        max_concurrent_calls_per_actor=calls,
        enable_true_multi_threading=calls > 1,
    )
    return {
        "compute": pool,
        "num_cpus": cpus,
        "num_gpus": gpus,
        "batch_size": 1,  # a pool with GPUs must name one, and with any other Ray Data would wait for more rows
        "batch_format": "pyarrow",
    }


def results(dataset: Dataset) -> Iterator[Any]:
    """Execute the dataset, and yield the values of each block as soon as it is finished. Raises an actor's error."""
    try:
        for batch in dataset.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=0):
            yield unpacked(batch)
    except ray.exceptions.RayTaskError as error:
        raise original_error(error) from None


def through(
    stage: type, arguments: dict[str, Any], parts: Sequence[Sequence[Any]], pool: Pool, *, gpus: float, check: NodeCheck
) -> Iterator[Any]:
    """Process each list in `parts` with an actor of the class `stage`, and yield the results as they finish.

    Args:
        arguments: keyword arguments of the actor's constructor.
        pool: the recipe's settings for the maximum number of actors and for each actor's CPUs.
        gpus: the GPUs that each actor requests.
    """
    actors = min(len(parts), pool.max_size or DEFAULT_POOL_SIZE)
    options = actor_pool(actors=actors, cpus=pool.cpus, gpus=gpus)
    return results(dataset_of(parts).map_batches(checked_actor(stage, arguments, check), **options))


def packed(rows: Sequence[Any]) -> pa.Table:
    """Pickle a list of values into a one-row table, so that Ray Data never splits them."""
    return pa.table({"rows": [pickle.dumps(rows)]})


def unpacked(row: pa.Table) -> Any:
    """Return the values that `packed` stored in a one-row table."""
    return pickle.loads(row.column("rows")[0].as_py())
