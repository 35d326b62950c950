"""Generates a batch's missing videos in a Ray Data actor pool. Each actor loads the model once.

A batch is a table of requested videos, not a tensor batch. Each `Task` is one row whose video is still to be generated
and stored in the batch's output folder (the destination).
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import ray

from magicid import storage
from magicid.errors import StorageError
from magicid.operations._node_check import Requirements, SharedFolder
from magicid.operations.planning._memory import KnownVideos
from magicid.recipe import Pool, Recipe
from magicid.runs._fault_rule import KnownFailures
from magicid.runs.attempts import Attempts
from magicid.runs.lease import Lease
from magicid.videos._batch.checking import Batch
from magicid.videos._batch.worker import Outcome, Task, Worker
from magicid.videos._delivery.destination import Destination
from magicid.videos._generation.safeguards import Safeguards
from ray_jobs.clips.overlap import CLIPS_AT_ONCE, Overlap, overlaps
from ray_jobs.clips.passes import CLIPS_PER_CPU_PROCESS
from ray_jobs.monitoring.metrics import BatchMetrics
from ray_jobs.monitoring.progress import Display
from ray_jobs.runtime import job_models, process_limits, ray_data, worker_activity
from ray_jobs.runtime.cluster import connect, own_device, with_shared_gpus
from ray_jobs.runtime.gpu_time_limits import GpuTimeLimits
from ray_jobs.runtime.gpus import fit_generator
from ray_jobs.runtime.imports import preload
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.node_check import NodeCheck, checking_nodes
from ray_jobs.scheduling import allocation_size

if TYPE_CHECKING:
    from magicid.videos._generation.maker import VideoMaker

MakerFactory = Callable[[str, Recipe, str, Safeguards], "VideoMaker"]
# Small blocks keep all actors busy until the end, but each block costs the driver some milliseconds.
_WANTED_BLOCKS = 1000
_WANTED_BLOCKS_PER_GPU = 16  # if that gives more
_MAX_BLOCK_SIZE = 8
# With fewer blocks per actor, a second block at one actor would delay the end by more than the overlap saves.
_MIN_BLOCKS_TO_OVERLAP = 4


def load_maker(run: str, recipe: Recipe, device: str, safeguards: Safeguards) -> VideoMaker:
    """Load the models in an actor. The driver never imports their libraries."""
    preload("magicid.models.backbones.pipeline", "magicid.videos._generation.maker")
    from magicid.videos._generation.maker import VideoMaker

    process_limits.limit_threads(recipe.resources.threads)
    return VideoMaker(run, recipe, device, safeguards)


@dataclass(frozen=True)
class VideoPool:
    """The settings that all actors of a batch share.

    Attributes:
        explicit: The dotted recipe keys that the user set, which are not changed to fit the GPU.
    """

    run: str
    destination: Destination
    safeguards: Safeguards
    explicit: Collection[str]
    maker: MakerFactory

    def generate(self, batch: Batch, recipe: Recipe, display: Display, lease: Lease) -> None:
        """Connect to Ray, and give every unfinished row its outcome.

        Raises:
            MagicIDError: A node fails its check, the lease is lost, or the pool fails repeatedly without a result.
        """
        requests = [task.video.request for task in batch.pending_tasks()]
        state = self.destination.state
        is_fast = any(request.is_fast for request in requests)
        recipe = recipe if is_fast else recipe.without_fast_mode()
        models = job_models.of_videos(recipe, steers=any(request.steering for request in requests))

        connect(recipe)
        allocation_size.check_batch(recipe)
        with BatchMetrics().exporting(batch, self.destination.location):
            # Choose memory settings with which the most demanding video fits on the cluster's GPUs.
            videos = KnownVideos.of(requests)
            recipe = with_shared_gpus(fit_generator(recipe, videos, self.explicit, display.say), display.say)
            # Each node must have the models, and must see the same run and destination as the driver.
            folders = (SharedFolder.mark("--run", self.run), SharedFolder.mark("--out", state.location, role="driver"))
            with checking_nodes(Requirements(recipe, models, folders)) as check:
                self._generate_with_retries(batch, recipe, check, display, lease)

        with suppress(StorageError):  # The counts of attempts matter only while the job runs.
            storage.remove(state.path("attempts"))

    def _generate_with_retries(
        self, batch: Batch, recipe: Recipe, check: NodeCheck, display: Display, lease: Lease
    ) -> None:
        """Start the pool, and restart it after a failure, with further memory settings if a GPU was full."""
        fallback = MemoryFallback(self.destination.state, display.say, self.explicit)
        attempts = Attempts(self.destination.state, uuid.uuid4().hex, recipe.repository.attempts)
        known = KnownFailures(self.destination.state.location)

        def pending_tasks() -> list[Task]:
            lease.check()
            return batch.pending_tasks()

        def attempt(tasks: Sequence[Task]) -> None:
            # Rows that failed or crashed before go last, so that they cannot keep the others from running.
            failed = known.among(task.key for task in tasks)
            tasks = sorted(tasks, key=lambda task: task.key in failed)
            current = fallback.apply(recipe)
            arguments = {"pool": self, "recipe": current, "attempts": attempts}
            blocks = _split_into_blocks(tasks, ray.cluster_resources().get("GPU", 0.0))
            for outcomes in _process_in_pool(blocks, arguments, current.resources.generator, check, known):
                batch.outcomes.update(outcomes)
                lease.check()
                bar.count({index: outcome.problem for index, outcome in outcomes})

        with display.stage("videos", len(batch.pending_tasks()), gpus=recipe.resources.generator.gpus) as bar:
            ray_data.retry_until_done(
                pending_tasks,
                attempt,
                "no video can be generated",
                lambda stage: fallback.recover(fallback.apply(recipe), stage),
            )


class GenerateVideos:
    """A Ray Data actor that turns a block of tasks into (index, outcome) pairs.

    On a GPU, `Overlap` lets it start sampling the next video while it finishes and stores the previous one.
    """

    def __init__(self, pool: VideoPool, recipe: Recipe, attempts: Attempts) -> None:
        device = own_device()
        maker = pool.maker(pool.run, recipe, device, pool.safeguards)
        maker.on_timestamp_wait = _report_timestamp_wait
        limits = GpuTimeLimits(recipe, device)
        self._worker = Worker(
            pool.run,
            pool.destination,
            attempts,
            maker,
            lambda request: process_limits.time_limit(limits.clip(request) * request.candidates),
        )
        self._overlap: Overlap[Task, tuple[int, Outcome]] | None = None
        if overlaps(recipe, recipe.resources.generator.gpus):
            self._overlap = Overlap(self._deliver, lambda task: task.key, lambda task: attempts.count(task.key) > 0)
        process_limits.limit_memory(recipe.fleet.memory_limit_gib)

    def __call__(self, block: pa.Table) -> pa.Table:
        tasks = ray_data.unpack_block(block)
        outcomes = self._overlap.map(tasks) if self._overlap else [self._deliver(task) for task in tasks]
        return ray_data.pack_block(outcomes)

    def _deliver(self, task: Task, on_turn: Callable[[], None] = lambda: None) -> tuple[int, Outcome]:
        outcome = self._worker.deliver(task, on_turn)
        worker_activity.item_finished()
        return task.index, outcome


def _report_timestamp_wait(warning: str) -> None:
    process_limits.lift_time_limits()  # They would end the process as hung, and blame its GPU.
    worker_activity.waiting_for_timestamp(warning)


def _process_in_pool(
    blocks: Sequence[Sequence[Task]], arguments: dict[str, Any], pool: Pool, check: NodeCheck, known: KnownFailures
) -> Iterator[list[tuple[int, Outcome]]]:
    initial_size, max_size = pool_sizes(pool, len(blocks))
    has_many_blocks = len(blocks) >= _MIN_BLOCKS_TO_OVERLAP * initial_size
    calls = CLIPS_AT_ONCE if has_many_blocks and overlaps(arguments["recipe"], pool.gpus) else 1
    actors = ray_data.ActorPool(GenerateVideos, arguments, check, initial_size, max_size, pool.cpus, pool.gpus, calls)
    return ray_data.process_blocks(blocks, [actors], known)


def pool_sizes(pool: Pool, blocks: int) -> tuple[int, int]:
    """Return the first and the largest size of a pool that starts on all present GPUs or CPUs."""
    wanted = min(blocks, pool.max_size or blocks)
    if pool.gpus:
        return ray_data.gpu_pool_sizes(wanted)
    cpus = max(1, int(ray.cluster_resources().get("CPU", 0) / max(1, pool.cpus)))
    size = min(wanted, cpus, math.ceil(blocks / CLIPS_PER_CPU_PROCESS))
    return size, size


def _split_into_blocks(tasks: Sequence[Task], gpus: float) -> list[Sequence[Task]]:
    blocks = max(_WANTED_BLOCKS, _WANTED_BLOCKS_PER_GPU * gpus)
    size = min(math.ceil(len(tasks) / blocks), _MAX_BLOCK_SIZE)
    return [tasks[first : first + size] for first in range(0, len(tasks), size)]
