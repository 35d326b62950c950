"""Generates, scores and stores a list of clips by streaming it through Ray Data actor pools. This is called a pass.

    missing clips ─ GenerateClips ─ ScoreMotion ─ ScoreSemantics ─ MeasureClips ─ ScoreIdentity ─▶ scored/ evaluation/

Here, a stage is one of these classes, not a stage of the method. Stages without work are skipped. `layout.py` groups
the others into consecutive phases that each fit on one GPU. If a phase fails, it is restarted with its unfinished
clips. Each clip is stored as soon as it is generated, so an interrupted job never generates it again.
"""

from __future__ import annotations

import functools
import math
import posixpath
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import ray

from magicid import storage
from magicid.operations.planning._pools import CLIPS_PER_BLOCK, first_cpu_scorers
from magicid.recipe import Recipe
from magicid.runs._fault_rule import KnownFailures
from magicid.runs.attempts import clip_key
from magicid.runs.directory import Run, rows_folder
from magicid.schema import (
    BASE_CLIP,
    CURVE_CLIP,
    EVALUATION_CLIP,
    STATIC_CLIP,
    TRAINED_CLIP,
    Clip,
    ClipSummary,
    MetricRow,
    ScoredClip,
    from_row,
    to_row,
)
from ray_jobs.clips import layout, stages, stored_prompts
from ray_jobs.clips.compilation import with_compiled_clips
from ray_jobs.clips.layout import block_size
from ray_jobs.clips.overlap import CLIPS_AT_ONCE, overlaps
from ray_jobs.clips.pause import PausableGroup, Pause, PausedError, StoppableStageGroup
from ray_jobs.clips.rows import deduplicate_rows, failure, is_measured
from ray_jobs.runtime.cluster import WAITING_TRAINERS
from ray_jobs.runtime.gpu_shares import GpuLimit, PoolSize, no_limit
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.node_check import check_for
from ray_jobs.runtime.placement import wait_for_free_gpus
from ray_jobs.runtime.ray_data import ActorPool, expected_gpus, gpu_pool_sizes, process_blocks, retry_until_done

Key = tuple[str | None, str]  # the identity id, which is None for a shared clip, and the clip id
READERS = 16  # threads that read folders of rows
CLIPS_PER_CPU_PROCESS = 12  # without a GPU, fewer clips do not repay loading the models in another process


def generate_and_score(
    recipe: Recipe,
    run: Run,
    job: str,
    wanted: Sequence[Clip],
    on_stored: Callable[[list[ClipSummary]], None],
    on_generated: Callable[[Sequence[Clip | ClipSummary]], None] = lambda _: None,
    *,
    limit: GpuLimit = no_limit,
    is_wanted: Callable[[str], bool] = lambda _: True,
    idle_gpus: int = 0,
    fallback: MemoryFallback | None = None,
) -> dict[Key, ClipSummary]:
    """Generate and score the clips in `wanted`, and return a summary of each by (identity id, clip id).

    A clip that fails raises no error. Its summary holds the reason instead.

    Args:
        job: the id of this driver process, under which attempts are counted.
        on_stored: called with each block of clips once its results are stored.
        on_generated: called with each block of clips once it has been generated, which takes most of the time.
        limit: gives the most processes of each actor pool, and is asked again while the pass runs.
        is_wanted: whether a person's clips are still needed. It must stay False for people whose clips the actors skip
            (`pause.StoppedPeople`), or those clips are retried. Skipped clips are absent from the result.
        idle_gpus: the number of idle GPUs over which to spread the clips.
        fallback: supplies further memory settings, with which a phase continues after it ran out of GPU memory.

    Raises:
        MagicIDError: a phase failed repeatedly without finishing a clip.
        PausedError: these are evaluation clips, and the evaluation was paused before all of them were generated.
    """
    if not wanted:
        return {}
    needed_stages = stages.with_work(recipe, wanted)
    if stored_prompts.can_skip_text_encoder(recipe, run, wanted):
        needed_stages[0] = stored_prompts.GenerateFromStoredPrompts
    phases = [replace(phase, limit=limit, idle_gpus=idle_gpus) for phase in layout.phases(recipe, needed_stages)]

    runner = _PhaseRunner(recipe, run, job, needed_stages[0], on_stored, on_generated, is_wanted, fallback)
    results: dict[Key, ClipSummary] = runner.run_phases(phases, wanted)
    if any(runner.is_needed(clip) for clip in wanted if result_key(clip) not in results):
        raise PausedError
    return results


@dataclass(frozen=True)
class _PhaseRunner:
    """Runs and restarts the phases of one pass. `generate_and_score` documents the other attributes.

    Attributes:
        generating_stage: the pass's first stage, which creates the clips that the others score.
    """

    recipe: Recipe
    run: Run
    job: str
    generating_stage: type
    on_stored: Callable[[list[ClipSummary]], None]
    on_generated: Callable[[Sequence[Clip | ClipSummary]], None]
    is_wanted: Callable[[str], bool]
    fallback: MemoryFallback | None

    def run_phases(self, phases: Sequence[layout.Phase], clips: Sequence[Any]) -> dict[Key, Any]:
        """Give each phase the results of the previous one, and return those of the last."""
        for phase in phases:
            clips = self._run_phase(phase, clips)
        return {result_key(clip): clip for clip in clips}

    def is_needed(self, clip: Clip) -> bool:
        """Return whether a clip is shared, or belongs to a person who still needs it."""
        return clip.identity_id is None or self.is_wanted(clip.identity_id)

    def _run_phase(self, phase: layout.Phase, clips: Sequence[Clip]) -> list[Any]:
        """Return a phase's results in the order of `clips`, without the clips that it skipped."""
        results: dict[Key, Any] = {}
        retry_until_done(
            lambda: self._pending_clips(phase, clips, results),
            lambda pending: self._attempt_phase(phase, pending, results),
            "the pools cannot work",
            lambda stage: self.fallback is not None and self.fallback.recover(phase.recipe, stage),
        )

        # New memory settings can change which stages fit on a GPU together, so regrouped phases finish the rest.
        current_recipe = self._current_recipe()
        if phase.recipe != current_recipe:
            unfinished = [clip for clip in clips if result_key(clip) not in results]
            results.update(self.run_phases(phase.regrouped(current_recipe), unfinished))
        return [results[key] for key in map(result_key, clips) if key in results]

    def _pending_clips(self, phase: layout.Phase, clips: Sequence[Clip], results: dict[Key, Any]) -> list[Clip]:
        """List the clips for a phase's next attempt. An empty list ends the phase."""
        if phase.recipe != self._current_recipe():
            return []
        unfinished = [clip for clip in clips if result_key(clip) not in results]
        if not self._generates(phase):  # A clip that has been generated is always scored.
            return unfinished
        if _is_evaluation(clips):
            unfinished = Pause(self.run, self.job).without_theirs(unfinished)
        return [clip for clip in unfinished if self.is_needed(clip)]

    def _attempt_phase(self, phase: layout.Phase, clips: Sequence[Clip], results: dict[Key, Any]) -> None:
        """Add each block to `results` as it finishes, so that a later error does not lose it."""
        for block in _stream_through_pools(phase, self.run, self.job, clips):
            if not block:  # All of its clips were skipped.
                continue
            results.update({result_key(clip): clip for clip in block})
            if self._generates(phase):
                self.on_generated(block)
            if phase.last:
                self.on_stored(block)

    def _generates(self, phase: layout.Phase) -> bool:
        return phase.processes[0].stages[0] is self.generating_stage

    def _current_recipe(self) -> Recipe:
        return self.fallback.apply(self.recipe) if self.fallback else self.recipe


def _is_evaluation(clips: Sequence[Clip]) -> bool:
    return all(clip.kind in (EVALUATION_CLIP, CURVE_CLIP) for clip in clips)


def _stream_through_pools(phase: layout.Phase, run: Run, job: str, clips: Sequence[Clip]) -> Iterator[list[Any]]:
    """Run the clips through one phase's actor pools, and yield each block of results as it finishes.

    The last phase stores the results and yields `ClipSummary` objects. Earlier phases yield `ScoredClip` objects.
    """
    size = block_size(len(clips), phase.idle_gpus)
    main = phase.processes[0]  # Only this pool may use GPUs.
    if main.gpus:
        WAITING_TRAINERS.wait_for_earlier()

    # A GPU process takes two half blocks at once, so that it starts the next while it finishes the first. If there is a
    # GPU for every clip, the first process to load its model must not take a second clip.
    calls = CLIPS_AT_ONCE if overlaps(phase.recipe, main.gpus) and len(clips) > phase.idle_gpus else 1
    known = KnownFailures(run.location)
    groups = _failed_clips_last(clips, main, known) if main.gpus else [clips]
    blocks = [block for group in groups for block in split_into_blocks(group, max(1, size // calls))]
    useful_in_main, *useful_scorers = (_useful_actors(phase, process, clips, size) for process in phase.processes)
    main_size = PoolSize(useful_in_main, phase.limit)

    def sizes(unfinished_blocks: int) -> list[tuple[int, int]]:
        wanted = [main_size.update(math.ceil(unfinished_blocks / calls))]
        wanted += [min(useful, main_size.allowed or useful) for useful in useful_scorers]
        return [_pool_sizes(phase, process, actors, len(clips)) for process, actors in zip(phase.processes, wanted)]

    first_sizes = zip(phase.processes, sizes(len(blocks)))
    pools = [_describe_pool(phase, process, run, job, clips, first_size) for process, first_size in first_sizes]
    pools[0] = replace(pools[0], calls=calls)
    yield from process_blocks(blocks, pools, known, sizes)

    if phase.idle_gpus:  # until the actors have exited, the next request would make an autoscaler add a node
        wait_for_free_gpus(phase.idle_gpus)


def _failed_clips_last(clips: Sequence[Clip], process: layout.Process, known: KnownFailures) -> list[Sequence[Clip]]:
    """Return the clips that have never failed or crashed in these stages, and then the others."""
    keys = [{clip.clip_id, *(clip_key(stage.name, clip) for stage in process.stages)} for clip in clips]
    failed = known.among(key for its_keys in keys for key in its_keys)
    new = [clip for clip, its_keys in zip(clips, keys) if failed.isdisjoint(its_keys)]
    return [new, [clip for clip, its_keys in zip(clips, keys) if not failed.isdisjoint(its_keys)]]


def _useful_actors(phase: layout.Phase, process: layout.Process, clips: Sequence[Clip], clips_per_block: int) -> int:
    """Return how many actors the blocks that need the stages of `process` would keep busy."""
    blocks_with_work = sum(
        any(stage.concerns(phase.recipe, clip) for stage in process.stages for clip in block)
        for block in split_into_blocks(clips, clips_per_block)
    )
    return phase.pool_size(process, blocks_with_work, clips_per_block)


def _describe_pool(
    phase: layout.Phase, process: layout.Process, run: Run, job: str, clips: Sequence[Clip], sizes: tuple[int, int]
) -> ActorPool:
    """Return the pool whose actors run the stages of `process`, given its first and its largest size."""
    recipe = phase.recipe
    if process.gpus and issubclass(process.stages[0], stages.GenerateClips):
        recipe = with_compiled_clips(recipe, clips, generators=sizes[0])
    actor_class = PausableGroup if _is_evaluation(clips) else StoppableStageGroup
    stores_results = phase.last and process is phase.processes[-1]
    arguments = {"recipe": recipe, "run": run, "job": job, "of": process.stages, "last": stores_results}
    node_check = check_for(run, (key for stage in process.stages for key in stage.model_keys(recipe)))
    return ActorPool(actor_class, arguments, node_check, *sizes, process.cpus, process.gpus)


def _pool_sizes(phase: layout.Phase, process: layout.Process, wanted: int, clips: int) -> tuple[int, int]:
    """Return the first and the largest size of a pool that could keep `wanted` actors busy."""
    main = phase.processes[0]
    per_gpu = max(1, int(1 / main.gpus)) if main.gpus else 0
    if process is not main:
        cluster = ray.cluster_resources()
        gpus = cluster.get("GPU", 0.0) if main.gpus else 0.0
        spare_cpus = cluster.get("CPU", 0.0) - gpus * per_gpu * main.cpus
        return first_cpu_scorers(wanted, gpus, spare_cpus, process.cpus), wanted
    if process.gpus:
        return gpu_pool_sizes(wanted, per_gpu, expected_gpus(phase.recipe.fleet))
    cpus = max(1, int(ray.cluster_resources().get("CPU", 1.0)))
    size = min(wanted, math.ceil(clips / CLIPS_PER_CPU_PROCESS), cpus)
    return size, size


def result_key(clip: Clip | ClipSummary) -> Key:
    """Return (identity id, clip id).

    The clip id alone is not unique, as a base-model clip is scored for many people.
    """
    return clip.identity_id, clip.clip_id


def read_stored_results(run: Run, wanted: Sequence[Clip]) -> dict[Key, ClipSummary]:
    """Return the summaries of those clips in `wanted` that are already generated, scored and stored.

    Clips that failed are omitted, so that they are retried. So are training clips whose tensors have been removed.
    """

    def read_folder(folder: str, clips: Sequence[Clip]) -> dict[Key, ClipSummary]:
        row_class: type[ScoredClip | MetricRow] = MetricRow if is_measured(clips[0]) else ScoredClip
        rows = run.read_parts(folder, row_class, without=("embeddings", "other_embeddings", "video_features"))
        succeeded = {clip_id: to_row(row) for clip_id, row in deduplicate_rows(rows).items() if not failure(row)}
        stored = [clip for clip in clips if clip.clip_id in succeeded]
        # A clip that needs a still copy is complete only if it was stored with one.
        complete = [clip for clip in stored if not clip.still_uri or succeeded[clip.clip_id]["still_uri"]]
        complete = _with_training_tensors(run, complete, succeeded)
        return {
            result_key(clip): from_row(ClipSummary, {**to_row(clip), **succeeded[clip.clip_id]}) for clip in complete
        }

    folders = _group_by_folder(wanted)
    results: dict[Key, ClipSummary] = {}
    with ThreadPoolExecutor(READERS) as readers:
        for folder_results in readers.map(read_folder, folders, folders.values()):
            results.update(folder_results)
    return results


def _with_training_tensors(run: Run, clips: Sequence[Clip], rows: Mapping[str, Mapping[str, Any]]) -> list[Clip]:
    """Return the clips, except those that a training would read and whose row names a missing tensor file."""

    @functools.cache
    def names_in(folder: str) -> set[str]:
        return set(storage.list_names(run.path(folder)))

    def has_tensors(clip: Clip) -> bool:
        columns = ("latents_uri", "text_uri", "still_uri") if clip.still_uri else ("latents_uri", "text_uri")
        paths = (posixpath.split(uri) for column in columns if (uri := rows[clip.clip_id][column]))
        return all(name in names_in(folder) for folder, name in paths)

    return [clip for clip in clips if clip.kind not in (STATIC_CLIP, TRAINED_CLIP, BASE_CLIP) or has_tensors(clip)]


def split_into_blocks(clips: Sequence[Clip], size: int = CLIPS_PER_BLOCK) -> list[list[Clip]]:
    """Split the clips into small blocks. The results of all clips in a block are stored in the same folder."""
    return [
        folder_clips[first : first + size]
        for folder_clips in _group_by_folder(clips).values()
        for first in range(0, len(folder_clips), size)
    ]


def _group_by_folder(clips: Sequence[Clip]) -> dict[str, list[Clip]]:
    folders: defaultdict[str, list[Clip]] = defaultdict(list)
    for clip in clips:
        folders[rows_folder(clip)].append(clip)
    return folders
