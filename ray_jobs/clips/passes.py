"""Generates, scores and stores a list of clips by streaming it through Ray Data actor pools. This is called a pass.

    missing clips ─ GenerateClips ─ ScoreMotion ─ ScoreSemantics ─ MeasureClips ─ ScoreIdentity ─▶ scored/ evaluation/

Stages without work are skipped. `layout.py` groups the others into consecutive phases that each fit on one GPU. If a
phase fails, it is restarted with its unfinished clips. Each clip is stored as soon as it is generated, so an
interrupted job never generates it again.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import ray

from magicid.recipe import Recipe
from magicid.runs.directory import Run, rows_folder
from magicid.schema import CURVE_CLIP, EVALUATION_CLIP, Clip, Made, MetricRow, ScoredClip, from_row, to_row
from ray_jobs.clips import layout, stages, stored_prompts
from ray_jobs.clips.layout import CLIPS_PER_BLOCK, block_size
from ray_jobs.clips.overlap import CLIPS_AT_ONCE, overlaps
from ray_jobs.clips.pause import PausableGroup, Pause, PausedError, StoppableStageGroup
from ray_jobs.clips.rows import best, failure, is_measured
from ray_jobs.runtime.cluster import WAITING_TRAINERS
from ray_jobs.runtime.memory_fallback import MemoryFallback
from ray_jobs.runtime.node_check import check_for
from ray_jobs.runtime.placement import wait_for_free_gpus
from ray_jobs.runtime.ray_data import ActorPool, gpu_pool_sizes, process_blocks, until_done

Key = tuple[str | None, str]
EXPECTED_GPUS = 16  # the size to which an autoscaled cluster is assumed to grow, unless `fleet.window` implies more
READERS = 16  # threads that read folders of rows
CLIPS_PER_CPU_PROCESS = 12  # without a GPU, fewer clips do not repay loading the models in another process


def make(
    recipe: Recipe,
    run: Run,
    job: str,
    wanted: Sequence[Clip],
    finished: Callable[[list[Made]], None],
    generated: Callable[[Sequence[Clip | Made]], None] = lambda _: None,
    *,
    max_processes: int | None = None,
    is_wanted: Callable[[str], bool] = lambda _: True,
    idle_gpus: int = 0,
    fallback: MemoryFallback | None = None,
) -> dict[Key, Made]:
    """Generate and score the clips in `wanted`, and return a summary of each by (identity id, clip id).

    A clip that fails raises no error. Its summary holds the reason instead.

    Args:
        job: the id of this driver process, under which attempts are counted.
        finished: called with each block of clips once its results are stored.
        generated: called with each block of clips once it has been generated, which takes most of the time.
        max_processes: a limit for the size of each actor pool.
        is_wanted: whether a person's clips are still needed. It must stay False for the `StoppedPeople`, whose skipped
            clips are absent from the result.
        idle_gpus: the number of idle GPUs over which to spread the clips.
        fallback: supplies further memory settings, with which a phase continues after it ran out of GPU memory.

    Raises:
        MagicIDError: a phase failed repeatedly without finishing a clip.
        PausedError: these are evaluation clips, and the evaluation was paused before all of them were generated.
    """
    if not wanted:
        return {}
    needed = stages.with_work(recipe, wanted)
    if stored_prompts.are_stored(recipe, run, wanted):
        needed[0] = stored_prompts.GenerateFromStoredPrompts
    phases = [
        replace(phase, max_processes=max_processes, idle_gpus=idle_gpus) for phase in layout.phases(recipe, needed)
    ]

    def is_needed(clip: Clip) -> bool:
        return clip.identity_id is None or is_wanted(clip.identity_id)

    def current_recipe() -> Recipe:
        return fallback.apply(recipe) if fallback else recipe

    def complete_all(consecutive: Sequence[layout.Phase], rows: Sequence[Any]) -> dict[Key, Any]:
        for phase in consecutive:
            rows = complete(phase, rows)
        return {key(row): row for row in rows}

    def complete(phase: layout.Phase, clips: Sequence[Clip]) -> list[Any]:
        done: dict[Key, Any] = {}
        generates = phase.processes[0].stages[0] is needed[0]

        def missing() -> list[Clip]:
            if phase.recipe != current_recipe():  # the regrouped phases take over
                return []
            todo = [clip for clip in clips if key(clip) not in done]
            if not generates:  # a clip that has been generated is always scored
                return todo
            is_paused = _is_evaluation(clips) and Pause(run, job).is_requested()
            return [] if is_paused else list(filter(is_needed, todo))

        def work(todo: Sequence[Clip]) -> None:
            for block in filter(None, _pass(phase, run, job, todo)):  # skipped clips leave blocks empty
                done.update({key(clip): clip for clip in block})
                if generates:
                    generated(block)
                if phase.last:
                    finished(block)

        def recover(stage: str) -> bool:
            return fallback is not None and fallback.recover(phase.recipe, stage)

        until_done(missing, work, "the pools cannot work", recover)
        if phase.recipe != (changed := current_recipe()):
            done.update(complete_all(phase.regrouped(changed), [clip for clip in clips if key(clip) not in done]))
        return [done[key(clip)] for clip in clips if key(clip) in done]

    made: dict[Key, Made] = complete_all(phases, wanted)
    if any(is_needed(clip) for clip in wanted if key(clip) not in made):
        raise PausedError
    return made


def _is_evaluation(clips: Sequence[Clip]) -> bool:
    return all(clip.kind in (EVALUATION_CLIP, CURVE_CLIP) for clip in clips)


def _pass(phase: layout.Phase, run: Run, job: str, clips: Sequence[Clip]) -> Iterator[list[Any]]:
    """Run the clips through one phase's actor pools, and yield each block of results as it finishes.

    The last phase stores the results and yields `Made` summaries. Earlier phases yield `ScoredClip` objects.
    """
    size = block_size(len(clips), phase.idle_gpus)
    recipe = phase.recipe
    parts = blocks(clips, size)
    main = phase.processes[0]
    if main.gpus:
        WAITING_TRAINERS.wait_for_earlier()
    group = PausableGroup if _is_evaluation(clips) else StoppableStageGroup
    # A GPU process takes two half blocks at once, so that it starts the next while it finishes the first. If there is a
    # GPU for every clip, the first process to load its model must not take a second clip.
    calls = CLIPS_AT_ONCE if overlaps(recipe, main.gpus) and len(clips) > phase.idle_gpus else 1
    pools = []
    for process in phase.processes:
        with_work = [
            part for part in parts if any(stage.concerns(recipe, clip) for stage in process.stages for clip in part)
        ]
        first, most = _pool_sizes(phase, process, phase.pool_size(process, len(with_work), size), len(clips))
        last = phase.last and process is phase.processes[-1]
        arguments = {"recipe": recipe, "run": run, "job": job, "of": process.stages, "last": last}
        check = check_for(run, (key for stage in process.stages for key in stage.model_keys(recipe)))
        pools.append(
            ActorPool(group, arguments, check, first, most, process.cpus, process.gpus, calls if process is main else 1)
        )
    yield from process_blocks(blocks(clips, max(1, size // calls)), pools)
    if phase.idle_gpus:  # until the actors have exited, the next request would make an autoscaler add a node
        wait_for_free_gpus(phase.idle_gpus)


def _pool_sizes(phase: layout.Phase, process: layout.Process, wanted: int, clips: int) -> tuple[int, int]:
    """Return the first and the largest size of a pool that could keep `wanted` actors busy."""
    if process is not phase.processes[0]:  # Idle scorers must not take the CPUs that the main pool waits for.
        return 1, wanted
    if process.gpus:
        expected_gpus = max(EXPECTED_GPUS, phase.recipe.fleet.window // 2)
        return gpu_pool_sizes(wanted, max(1, int(1 / process.gpus)), expected_gpus)
    cpus = max(1, int(ray.cluster_resources().get("CPU", 1.0)))
    size = min(wanted, math.ceil(clips / CLIPS_PER_CPU_PROCESS), cpus)
    return size, size


def key(clip: Clip | Made) -> Key:
    """Return (identity id, clip id).

    The clip id alone is not unique, as a base-model clip is scored for many people.
    """
    return clip.identity_id, clip.clip_id


def made_earlier(run: Run, wanted: Sequence[Clip]) -> dict[Key, Made]:
    """Return the summaries of those clips in `wanted` that are already generated, scored and stored.

    Clips that failed are omitted, so that they are retried.
    """

    def read_folder(folder: str, clips: Sequence[Clip]) -> dict[Key, Made]:
        row_class: type[ScoredClip | MetricRow] = MetricRow if is_measured(clips[0]) else ScoredClip
        rows = run.read_parts(folder, row_class, without=("embeddings", "other_embeddings", "video_features"))
        good = {name: to_row(row) for name, row in best(rows).items() if not failure(row)}
        known = [clip for clip in clips if clip.clip_id in good]
        known = [clip for clip in known if not clip.still_uri or good[clip.clip_id]["still_uri"]]
        return {key(clip): from_row(Made, {**to_row(clip), **good[clip.clip_id]}) for clip in known}

    folders = _by_folder(wanted)
    with ThreadPoolExecutor(READERS) as readers:
        return {
            name: made for done in readers.map(read_folder, folders, folders.values()) for name, made in done.items()
        }


def blocks(clips: Sequence[Clip], size: int = CLIPS_PER_BLOCK) -> list[list[Clip]]:
    """Split the clips into small blocks. The results of all clips in a block are stored in the same folder."""
    return [
        folder_clips[first : first + size]
        for folder_clips in _by_folder(clips).values()
        for first in range(0, len(folder_clips), size)
    ]


def _by_folder(clips: Sequence[Clip]) -> dict[str, list[Clip]]:
    folders: defaultdict[str, list[Clip]] = defaultdict(list)
    for clip in clips:
        folders[rows_folder(clip)].append(clip)
    return folders
