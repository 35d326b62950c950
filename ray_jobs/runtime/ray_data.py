"""Configures and runs Ray Data pipelines whose rows take minutes each, on nodes that may be preempted.

A block is a short list of items, such as clips, that travels as one pickled row. `process_blocks` streams blocks
through a chain of actor pools, which is called a pass. `retry_until_done` repeats a failed pass with its missing items.
On GPUs, the job's supervisor actor handles dead actors and failed items instead of Ray Data.
"""

from __future__ import annotations

import gc
import logging
import pickle
import sys
import time
import uuid
import warnings
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import ray
from ray.data import ActorPoolStrategy, DataContext, Dataset

from magicid._faults import EveryItemFails
from magicid.errors import GpuMemoryError, LeaseError, MagicIDError, cause
from magicid.operations._node_check import NodeError
from magicid.operations.planning._pools import CPUS_PER_GPU, even_share
from magicid.recipe import Fleet, Pool
from magicid.runs._fault_rule import KnownFailures
from ray_jobs.runtime.capacity import is_slurm_allocation, max_gpus
from ray_jobs.runtime.claims import StageClaim, stage_claim
from ray_jobs.runtime.cluster import runs_ray_serve
from ray_jobs.runtime.gpu_support import gpu_nodes
from ray_jobs.runtime.node_check import NodeCheck
from ray_jobs.runtime.pool_actor import checked_actor
from ray_jobs.runtime.pool_resizing import PoolSizes, resize_while_running
from ray_jobs.runtime.ray_start import is_own_instance
from ray_jobs.runtime.releases import original_error
from ray_jobs.runtime.supervisor import log_faults, start_supervisor, supervised_workload

Row = dict[str, Any]  # `pool_actor.py` describes the columns.


BATCH_GPUS = 8  # the GPUs that a batch first requests on a smaller cluster that may grow
EXPECTED_GPUS = 16  # the size to which a run assumes such a cluster to grow, unless its maximum is stated
GROWTH_STEP = 8  # the actors that a busy pool may add at once, or half of the cluster's GPUs if that is more
_MAX_FAILED_STARTS = 100  # in a row. The supervisor stops a job far earlier, unless Ray cannot even create the actors.
PAUSE_S = 5  # after the first failed pass, and longer after each further one, so that an outage can end
MAX_FAILED_PASSES = 3  # consecutive passes that fail without a result before the run stops


def retry_until_done[T](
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
        LeaseError: the caller no longer drives its run.
    """
    failed_passes = 0
    while pending := missing():
        try:
            work(pending)
            continue
        except NodeError, LeaseError:  # The next pass would use the same node, or have no claim either.
            raise
        except EveryItemFails as error:
            raise _explain_failure(problem, error) from None
        except Exception as error:
            failure = _explain_failure(problem, error)
            exhausted_stage = _out_of_memory_stage(error)
        # Ray Data ends an actor when its last handle is gone, and the error's traceback holds handles in reference
        # cycles. Until they are collected, the actors keep the GPUs that the next pass needs.
        gc.collect()
        if exhausted_stage and recover(exhausted_stage):
            failed_passes = 0
            continue
        made_progress = len(missing()) != len(pending)
        failed_passes = 1 if made_progress else failed_passes + 1
        if failed_passes == MAX_FAILED_PASSES:
            raise failure
        time.sleep(PAUSE_S * failed_passes)


def _out_of_memory_stage(error: Exception) -> str:
    raised = original_error(error)
    return raised.stage if isinstance(raised, GpuMemoryError) else ""


def _explain_failure(problem: str, error: Exception) -> MagicIDError:
    """Build the error for a failed pipeline. If a worker raised a MagicIDError, reuse that error's advice."""
    raised = original_error(error)
    action = raised.action if isinstance(raised, MagicIDError) else "see the worker's log and `magicid check`"
    return MagicIDError(f"{problem}: {cause(raised)}", f"{action}; then run the same command again")


@dataclass(frozen=True)
class ActorPool:
    """A pool whose actors each apply `stage(**arguments)` to one block per call.

    Attributes:
        check: verifies that an actor's node has the job's models and folders.
        actors: the actors that are requested at once, so that an autoscaler sees their demand.
        max_actors: a larger size, up to which Ray Data grows the pool while all actors are busy.
        cpus, gpus: the resources of each actor.
        calls: the number of blocks that an actor processes at once, each in its own thread.
    """

    stage: type
    arguments: dict[str, Any]
    check: NodeCheck
    actors: int
    max_actors: int = 0
    cpus: float = 0.0
    gpus: float = 0.0
    calls: int = 1


def expected_gpus(fleet: Fleet) -> int:
    """Return the number of GPUs to which a run assumes that an autoscaler will grow a smaller cluster."""
    return max(max_gpus() or EXPECTED_GPUS, fleet.window // 2)


def usable_cpus(fleet: Fleet) -> float:
    """Return the cluster's CPUs, or those that it is expected to have if it may grow and that is more."""
    cpus = float(ray.cluster_resources().get("CPU", 0.0))
    return cpus if _has_fixed_size() else max(cpus, CPUS_PER_GPU * expected_gpus(fleet))


def _has_fixed_size() -> bool:
    return is_own_instance() or is_slurm_allocation()


def gpu_pool_sizes(wanted: int, per_gpu: int = 1, assumed_gpus: int = 0) -> tuple[int, int]:
    """Return the first and the largest size of a pool that could keep `wanted` actors busy.

    The pool starts with the actors that fit on the present GPUs, or on those that an autoscaler is expected to add.
    """
    gpus = int(ray.cluster_resources().get("GPU", 0))
    if _has_fixed_size():
        size = min(wanted, max(1, gpus) * per_gpu)
        return size, size
    return min(wanted, max(gpus, assumed_gpus or BATCH_GPUS) * per_gpu), wanted


def requested_gpus(needed: float) -> float:
    """Return the fraction of a GPU that an actor requests from Ray, given the fraction that its models need.

    Ray adds up the unused fractions of a node's GPUs, and queues an actor on a node if their sum is large enough. The
    actor then waits there although other nodes have free GPUs (https://github.com/ray-project/ray/issues/54729).
    The request is therefore rounded up, unless there is no other node, or a replica may hold the rest of the GPU.
    """
    rounded = even_share(needed)
    return needed if rounded == needed or _stays_on_one_node() or runs_ray_serve() else rounded


def _stays_on_one_node() -> bool:
    return len(gpu_nodes()) == 1 and max_gpus() <= ray.cluster_resources().get("GPU", 0)


def process_blocks(
    blocks: Sequence[Sequence[Any]],
    pools: Sequence[ActorPool],
    known: KnownFailures | None = None,
    sizes: PoolSizes | None = None,
) -> Iterator[Any]:
    """Send each block through the pools, and yield its result once, as soon as it is finished.

    Only the first pool may use GPUs. If one of its actors dies or fails an item, an actor on another GPU takes over the
    block. If none is left to do so, the block runs in a further execution.

    Args:
        known: receives the items that crash a GPU process. Its earlier items cannot stop the job by crashing again.
        sizes: recomputes the pools' sizes while they run.

    Raises:
        Exception: the first error of a stage.
    """
    prefix = uuid.uuid4().hex
    missing = {f"{prefix}-{number}": pickle.dumps(block) for number, block in enumerate(blocks)}
    execute = _execute_supervised if pools[0].gpus else _execute
    with supervised_workload(1, known) if pools[0].gpus else nullcontext("") as workload:
        while missing:
            rows: list[Row] = [{"name": name, "rows": pickled, "error": b""} for name, pickled in missing.items()]
            with stage_claim() as claim, closing(execute(rows, pools, workload, claim, sizes)) as results:
                for row in results:
                    if row["error"]:
                        raise original_error(pickle.loads(row["error"]))
                    if row["name"] in missing:  # A block that was taken over can arrive twice.
                        del missing[row["name"]]
                        yield pickle.loads(row["rows"])


def _execute_supervised(
    rows: list[Row], pools: Sequence[ActorPool], workload: str, claim: StageClaim | None, sizes: PoolSizes | None
) -> Generator[Row]:
    """Run `_execute` under the supervisor, and log the worker faults that it reports."""
    supervisor = start_supervisor()
    ray.get(supervisor.open_execution.remote(workload, {row["name"]: row["rows"] for row in rows}))
    try:
        for row in _execute(rows, pools, workload, claim, sizes):
            log_faults(supervisor)
            yield row
    finally:
        has_started = supervisor.close_execution.remote(workload)
        gc.collect()  # After an actor's death, reference cycles hold the other actors' handles, and thus their GPUs.
    if not ray.get(has_started):  # No attempt was counted, so further executions might never end.
        raise MagicIDError("no worker received its work", "see ray-data.log in Ray's log folder")


def _execute(
    rows: list[Row], pools: Sequence[ActorPool], workload: str, claim: StageClaim | None, sizes: PoolSizes | None
) -> Generator[Row]:
    """Run one dataset with a `map_batches` step per pool. `workload` is its name at the supervisor, if it has one."""
    _configure_ray_data()
    dataset: Dataset = ray.data.from_items(rows, override_num_blocks=len(rows))
    if pools[0].gpus:  # The supervisor deals with dead actors.
        dataset.context.max_errored_blocks = -1
        dataset.context.max_consecutive_actor_init_deaths = _MAX_FAILED_STARTS

    for pool in pools:
        strategy = ActorPoolStrategy(
            min_size=min(pool.actors, len(rows)),
            max_size=min(max(pool.actors, pool.max_actors), len(rows)),
            max_tasks_in_flight_per_actor=pool.calls,  # A queued block could wait while another actor is idle.
            max_concurrent_calls_per_actor=pool.calls,
            enable_true_multi_threading=pool.calls > 1,
        )
        dataset = dataset.map_batches(
            checked_actor(pool.stage, pool.arguments, pool.check, workload, claim),
            compute=strategy,
            num_cpus=pool.cpus,
            num_gpus=requested_gpus(pool.gpus),
            batch_size=1,  # A pool with GPUs must name one, and with any other Ray Data would wait for more rows.
            batch_format="pyarrow",
            max_restarts=0 if pool.gpus else -1,  # A restarting actor would keep its blocks while it waits for a GPU.
            max_task_retries=-1,  # An unreachable actor would otherwise fail block after block.
        )

    if sizes:
        resize_while_running(dataset, len(rows), sizes)
    batch: pa.Table
    for batch in dataset.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=0):
        yield from batch.to_pylist()


def _configure_ray_data() -> None:
    """Configure Ray Data for long-running rows, and turn off its progress output in favour of the job's own."""
    logger = logging.getLogger("ray.data")
    logger.setLevel(logging.ERROR)  # its import sets another level
    for handler in logger.handlers:
        if isinstance(handler, logging.StreamHandler):
            handler.addFilter(_should_log)
    # `map_batches` has no other way to take `max_restarts`. Ray plans to remove this one in version 2.64.
    warnings.filterwarnings("ignore", "`ray_remote_args` is deprecated", module=__name__)

    context = DataContext.get_current()
    context.enable_progress_bars = False
    context.print_on_execution_start = False
    context.issue_detectors_config.detectors = []  # waiting for spot nodes is not a hang
    context.execution_no_progress_timeout_s = 10 * 365 * 86400
    # No task is queued at an actor, so the default threshold, which is above 1, would never be reached.
    context.autoscaling_config.actor_pool_util_upscaling_threshold = 1.0
    growth_step = max(GROWTH_STEP, int(ray.cluster_resources().get("GPU", 0) / 2))
    context.autoscaling_config.actor_pool_max_upscaling_delta = growth_step  # The default is one for each block.
    # Ray Data charges generators that still wait for a GPU to the pass's CPU budget, so scorers could not grow.
    context.op_resource_reservation_enabled = False


def _should_log(record: logging.LogRecord) -> bool:
    """Return False for Ray Data's console messages about a dead actor, which the job reports in one line."""
    error = record.exc_info[1] if record.exc_info else sys.exception()
    return not isinstance(error, ray.exceptions.RayActorError)


def map_in_pool(
    stage: type,
    arguments: dict[str, Any],
    blocks: Sequence[Sequence[Any]],
    pool: Pool,
    *,
    actors: int,
    gpus: float,
    check: NodeCheck,
) -> Iterator[Any]:
    """Process each list in `blocks` with an actor of the class `stage`, and yield the results as they finish.

    Args:
        arguments: keyword arguments of the actor's constructor.
        pool: the recipe's settings for each actor's CPUs.
        actors: the size of the pool.
        gpus: the GPUs that each actor requests.
    """
    return process_blocks(blocks, [ActorPool(stage, arguments, check, actors, cpus=pool.cpus, gpus=gpus)])


def pack_block(rows: Sequence[Any]) -> pa.Table:
    """Pickle a list of values into a one-row table, so that Ray Data never splits them."""
    return pa.table({"rows": [pickle.dumps(rows)]})


def unpack_block(row: pa.Table) -> Any:
    """Return the values that `pack_block` stored in a one-row table."""
    return pickle.loads(row.column("rows")[0].as_py())
