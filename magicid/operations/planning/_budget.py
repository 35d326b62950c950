"""Estimates how long a run takes on a fixed number of GPUs, and thus the GPU-hours to rent.

A run is a series of waves, and a wave is a series of phases whose processes load their models and then work. Each
phase takes the GPUs that are free first. This approximates the job's scheduler, and
tests/operations/planning/test_budget.py compares it with the simulation of that scheduler.

A wave is a group of people who are trained together. A slot is the group of workers that trains one person at a time,
and a pass generates and scores one set of clips.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from magicid import schema
from magicid.clips import _mode_pairs
from magicid.clips.wanted import count_mode_clips
from magicid.operations.planning import _large_waves as large_waves
from magicid.operations.planning import _overheads as overheads
from magicid.operations.planning import _pools
from magicid.operations.planning._estimate import Plan
from magicid.operations.planning._memory import reward_memory
from magicid.operations.planning._stages import CLASS_WORD, CLIPS, EVALUATION, PHOTOS, SFT, Stage, captions_photos
from magicid.operations.planning._storage import adapter_seconds, training_wait_seconds
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.rewards import registry


@dataclass(frozen=True)
class Budget:
    """The estimated cost of a run.

    Attributes:
        hours: the time until the last person is trained and evaluated.
        uses: the rented GPU-hours by their use: computing, streaming, loading, scoring, storage and idle.
        first_adapter_hours: the time until the first wave's adapters are published.
        preview_hours: the time until that wave has finished SFT.
        first_verdicts: the number of people in the first evaluation, or 0 if the recipe evaluates no one.
        first_verdicts_hours: the time until they have their verdicts.
    """

    hours: float
    uses: dict[str, float]
    first_adapter_hours: float
    preview_hours: float
    first_verdicts: int
    first_verdicts_hours: float

    @property
    def gpu_hours(self) -> float:
        """The GPU-hours to rent, if all GPUs are kept until the end."""
        return sum(self.uses.values())


@dataclass(frozen=True)
class _Phase:
    """Processes that each load their models, and then share equal items of work.

    Attributes:
        item_s: the seconds of one item, by their use.
        gpus: the GPUs that each process holds.
        block: the number of items that a process takes at once.
        waiting_s: the seconds after the last item in which no GPU works.
        cpu_scoring_s: the seconds that the CPU scorers need for all items, from the first block's arrival.
        beside: phases that start at the same time, and that take their GPUs first. The next phase waits for them too.
    """

    items: float
    item_s: dict[str, float]
    processes: int
    load_s: float
    gpus: int = 1
    block: int = 1
    waiting_s: float = overheads.STAGE_S
    cpu_scoring_s: float = 0.0
    beside: tuple[_Phase, ...] = ()


def gpus_of_one_training(recipe: Recipe) -> int:
    """Return the fewest GPUs for which a run of the recipe can be estimated."""
    return max(1, math.ceil(recipe.resources.workers_per_slot * recipe.resources.worker_gpus))


def budget(planned: Plan, people: int, gpus: int, *, stops_early: bool = True) -> Budget:
    """Estimate a run of `people` people who share a class word and get one HPO round, on `gpus` running GPUs.

    Args:
        stops_early: whether evaluations stop early as often as for published clips. Otherwise none does.
    """
    planned = planned._with_cache_if_enabled()
    cluster = _Cluster(gpus)
    run = _Run(planned, people, cluster, stops_early)
    order = itertools.count()  # breaks ties between equal times
    tasks = [(0.0, next(order), task) for task in run.new_tasks()]
    while tasks:
        run.now_s, _, task = heapq.heappop(tasks)
        if phase := next(task, None):
            end_s = max(cluster.run(each, run.now_s) for each in (*phase.beside, phase))
            heapq.heappush(tasks, (end_s, next(order), task))
        for started in run.new_tasks():
            heapq.heappush(tasks, (run.now_s, next(order), started))
        if growing := run.take_growing_phase():  # Only the evaluation is left.
            tasks = [(cluster.grow(growing, run.now_s) or end_s, number, task) for end_s, number, task in tasks]
    total_s = max(run.now_s, run.shortest_seconds())
    uses_s = {**cluster.busy_s, "idle": gpus * total_s - sum(cluster.busy_s.values())}
    uses = {use: seconds / 3600 for use, seconds in uses_s.items()}
    return Budget(
        hours=total_s / 3600,
        uses=uses,
        first_adapter_hours=run.first_adapter_s / 3600,
        preview_hours=run.preview_s / 3600,
        first_verdicts=run.first_verdicts,
        first_verdicts_hours=run.first_verdicts_s / 3600,
    )


class _Cluster:
    """Gives GPUs to phases in the order of their requests, and counts the GPU-seconds by use."""

    def __init__(self, gpus: int) -> None:
        self.gpus = gpus
        self.busy_s = dict.fromkeys(("computing", "streaming", "loading", "scoring", "storage"), 0.0)
        self._free_at = [0.0] * gpus  # a heap

    def idle_gpus(self, now_s: float) -> int:
        """Return the GPUs that no phase holds or waits for."""
        return sum(free_s <= now_s for free_s in self._free_at)

    def grow(self, phase: _Phase, now_s: float) -> float | None:
        """Spread the rest of the only running phase over all GPUs, and return its new end. None means no change."""
        left_s = [free_s - now_s for free_s in self._free_at if free_s > now_s]
        items = min(phase.items, sum(left_s) / sum(phase.item_s.values()))
        processes = min(phase.processes, _pools.grown_size(len(left_s), int(items / phase.block)))
        if processes <= len(left_s):
            return None
        for use, seconds in phase.item_s.items():
            self.busy_s[use] -= items * seconds
        self._free_at = [now_s] * (self.gpus - len(left_s))
        cpu_scoring_s = phase.cpu_scoring_s * items / phase.items
        rest = replace(phase, items=items, processes=processes, cpu_scoring_s=cpu_scoring_s)
        return self.run(rest, now_s, loaded=len(left_s))

    def run(self, phase: _Phase, start_s: float, loaded: int = 0) -> float:
        """Give each block of items to the process that can start it first, and return when the next phase may start.

        Args:
            loaded: the processes that already have their GPUs and their models.
        """
        ready_at = [start_s] * loaded  # a heap with one entry for each started process
        scored_s = math.inf
        for first in range(0, math.ceil(phase.items), phase.block):
            may_start = len(ready_at) < phase.processes and len(self._free_at) >= phase.gpus
            if may_start and (not ready_at or self._free_at[0] < ready_at[0]):
                placed_s = max([start_s, *(heapq.heappop(self._free_at) for _ in range(phase.gpus))])
                heapq.heappush(ready_at, placed_s + phase.load_s)
            block_s = min(phase.block, phase.items - first) * sum(phase.item_s.values())
            scored_s = min(scored_s, ready_at[0] + block_s + phase.cpu_scoring_s)
            heapq.heapreplace(ready_at, ready_at[0] + block_s)
        for end_s in ready_at * phase.gpus:
            heapq.heappush(self._free_at, end_s)
        self.busy_s["loading"] += phase.gpus * (len(ready_at) - loaded) * phase.load_s
        for use, seconds in phase.item_s.items():
            self.busy_s[use] += phase.gpus * phase.items * seconds
        return max(*ready_at, scored_s) + phase.waiting_s


class _Run:
    """Starts a run's waves and evaluations. Each is a task that yields a phase once its previous phase has ended."""

    def __init__(self, planned: Plan, people: int, cluster: _Cluster, stops_early: bool) -> None:
        gpus = cluster.gpus
        self.now_s = 0.0
        self.first_adapter_s = self.preview_s = math.inf
        self.first_verdicts = 0
        self.first_verdicts_s = 0.0
        self._planned = planned
        self._recipe = planned._job.recipe
        self._sizes = sizes(planned.recipe)
        self._people = people
        self._cluster = cluster
        self._gpus = gpus
        self._cpus = _pools.CPUS_PER_GPU * gpus
        workers = self._recipe.resources.workers_per_slot
        self._slots = max(1, gpus // workers)
        self._gpus_beside_a_wave = max(0, min(gpus // 2, gpus - workers))
        self._waves_at_once = min(2, gpus)
        ordinary_size = max(large_waves.SMALLEST_WAVE, self._slots)
        self._wave_size = math.ceil(self._recipe.fleet.window / self._waves_at_once) or ordinary_size
        is_backlog = large_waves.is_backlog(people, self._slots, has_running_waves=False)
        self._has_backlog = is_backlog and large_waves.may_form(self._recipe.fleet, self._slots)
        self._started = self._published = self._evaluated = 0  # people
        self._running_waves: list[int] = []  # their sizes
        self._is_evaluating = False
        self._limited_phase: _Phase | None = None  # the evaluation's running phase, as it would be without a limit
        totals = planned.totals_with_early_stop(people)
        self._skipped_hours = totals["most"] - totals["typical"] if stops_early else 0.0

    def shortest_seconds(self) -> float:
        """Return the lower bound that the recipe's limits on slots and generators set."""
        return 3600 * (self._planned.hours_on(self._gpus, self._people) - self._skipped_hours)

    def new_tasks(self) -> Iterator[Iterator[_Phase]]:
        """Yield the waves and the evaluation that start now. On a small cluster, they take turns."""
        unevaluated = range(self._evaluated, self._published)
        may_train = self._gpus_beside_a_wave or not unevaluated
        waves_at_once = self._waves_at_once - bool(self._awaiting_first_verdicts())
        while may_train and self._started < self._people and len(self._running_waves) < waves_at_once:
            wave = range(self._started, self._people)[: self._next_wave_size()]
            self._started = wave.stop
            self._running_waves.append(len(wave))
            yield self._wave(wave)
        gpus = self._gpus_beside_a_wave if self._running_waves else self._gpus
        # A phase cannot yield its GPUs here, so a backlog's evaluation must not hold up the last large wave's stages.
        is_long = self._has_backlog and len(unevaluated) > large_waves.first_wave_size(self._slots)
        is_deferred = (
            is_long and max(self._running_waves, default=0) > self._wave_size and self._started == self._people
        )
        if unevaluated and gpus and not (self._is_evaluating or is_deferred):
            self._is_evaluating = True
            size = large_waves.evaluation_size(self._wave_size) if self._has_backlog else self._wave_size
            yield self._evaluation(unevaluated[:size])

    def take_growing_phase(self) -> _Phase | None:
        """Return the evaluation's running phase once, when the last wave beside it has ended."""
        if self._running_waves:
            return None
        phase, self._limited_phase = self._limited_phase, None
        return phase

    def _awaiting_first_verdicts(self) -> int:
        """Return how many people of a backlog's first wave are published but not evaluated. They keep their GPUs."""
        is_first_wave = self._has_backlog and self._published <= large_waves.first_wave_size(self._slots)
        return self._published if is_first_wave and not self._evaluated else 0

    def _next_wave_size(self) -> int:
        waiting = self._people - self._started
        may_grow = self._published or self._slots >= large_waves.FEWEST_SLOTS_AT_THE_START
        is_backlog = large_waves.is_backlog(waiting, self._slots, has_running_waves=bool(self._running_waves))
        if not (self._has_backlog and may_grow and is_backlog):
            return self._wave_size
        if self._running_waves:
            return large_waves.wave_size(waiting, self._slots)
        return large_waves.first_wave_size(self._slots)

    def _wave(self, people: range) -> Iterator[_Phase]:
        for phase in self._stages(people):
            yield self._within_limit(phase) if self._has_backlog and len(people) > self._wave_size else phase
        self.first_adapter_s = min(self.first_adapter_s, self.now_s)
        self._published += len(people)
        self._running_waves.remove(len(people))

    def _stages(self, people: range) -> Iterator[_Phase]:
        yield from self._photos(len(people))
        awaited = [stage for stage in self._planned.stages if stage.before_publication]
        beside_sft = () if people.start else tuple(self._mode_comparison())
        in_sequence = (stage for stage in awaited if stage.clip_kind != schema.MODE_CLIP)
        for busy, group in itertools.groupby(in_sequence, key=lambda stage: stage.busy):
            stages = list(group)
            if busy == CLIPS:
                yield from self._pass(stages, people)
            else:
                yield replace(self._trainers(stages, len(people)), beside=beside_sft if busy == SFT else ())
            self.preview_s = min(self.preview_s, self.now_s)  # SFT is the first stage.

    def _mode_comparison(self) -> Iterator[_Phase]:
        """Yield the phases that compare fast with standard mode. The plan's stages hold only a small job's pairs."""
        stages = self._planned.stages
        added = [stage for stage in stages if stage.clip_kind == schema.MODE_CLIP]
        if not added:
            return
        scale = count_mode_clips(self._recipe, people=self._people) / count_mode_clips(self._recipe)
        # Only a small job's pairs can reuse the base model's clips for training.
        needed = [(stage, scale - 1) for stage in stages if stage.clip_kind == schema.BASE_CLIP]
        needed += [(stage, scale) for stage in added]
        limit = _mode_pairs.count_gpus(self._people)
        for phase in self._clips(needed, 0, limit):
            yield replace(phase, processes=min(phase.processes, limit))

    def _within_limit(self, phase: _Phase) -> _Phase:
        """Return a large wave's phase with only as many processes as the ordinary waves leave it."""
        ordinary = [size for size in self._running_waves if size <= self._wave_size]
        large = len(self._running_waves) - len(ordinary)
        others = sum(ordinary) + self._awaiting_first_verdicts()
        limit = large_waves.gpu_limit(self._gpus, gpus_of_one_training(self._recipe), others)
        if not (limit and phase.gpus):
            return phase
        return replace(phase, processes=min(phase.processes, max(1, limit // large // phase.gpus)))

    def _evaluation(self, people: range) -> Iterator[_Phase]:
        gpus = self._gpus_beside_a_wave
        for per in (CLASS_WORD, EVALUATION):
            stages = [stage for stage in self._planned._stages_per(per) if not stage.before_publication]
            # Each person's evaluation also scores the base model's clips against their own photos.
            base_clips = len(people) * self._recipe.evaluation.clips if per == EVALUATION else 0
            for phase in self._pass(stages, people, base_clips, gpus if self._running_waves else None):
                self._limited_phase = phase if self._running_waves else None
                yield replace(phase, processes=min(phase.processes, gpus)) if self._running_waves else phase
        self._limited_phase = None
        if not self._evaluated and self._planned._stages_per(EVALUATION):
            self.first_verdicts = len(people)
            self.first_verdicts_s = self.now_s
        self._evaluated = people.stop
        self._is_evaluating = False

    def _pass(
        self, stages: list[Stage], people: range, stored_clips: int = 0, limit: int | None = None
    ) -> Iterator[_Phase]:
        """Yield the phases in which one set of processes generates the stages' clips that these people add.

        Args:
            stored_clips: further clips that exist, and that only the CPU scorers work on.
            limit: the most processes of a pool.
        """
        needed = [
            (stage, repeats * self._generated_share(stage))
            for stage in stages
            if (repeats := stage.repeats(people.stop) - stage.repeats(people.start))
        ]
        if needed:
            yield from self._clips(needed, stored_clips, limit)

    def _gpus_per_person(self) -> int:
        """Return the GPUs over which each unpublished person's work may spread."""
        return self._gpus // (self._people - self._published) if self._recipe.fleet.spread else 1

    def _generated_share(self, stage: Stage) -> float:
        """Return the fraction of a stage's clips that early stops leave."""
        if stage.per != EVALUATION:
            return 1.0
        speed = self._planned.speed
        evaluations = self._planned._stages_per(EVALUATION)
        return 1 - self._skipped_hours / sum(each.repeats(self._people) * each.hours(speed) for each in evaluations)

    def _load_s(self, *parts: str, other_gib: float = 0.0) -> float:
        return overheads.START_S + (overheads.weights_gib(self._sizes, parts) + other_gib) / overheads.READ_GIB_PER_S

    def _pool(
        self, clips: float, item_s: dict[str, float], load_s: float, block: int, *, generates: bool = True
    ) -> _Phase:
        """Return a phase of generators or scorers, with at most one process on each GPU."""
        processes = _pools.clip_processes(self._recipe, math.ceil(clips / block), generates=generates, limit=self._gpus)
        return _Phase(clips, item_s, processes, load_s, block=block)

    def _photos(self, people: int) -> Iterator[_Phase]:
        recipe = self._recipe
        photos = people * PHOTOS
        if recipe.uses_segmenter:
            turns = math.ceil(people / _pools.photo_checkers(recipe, people, self._cpus))
            yield _Phase(turns, {"scoring": PHOTOS * overheads.MASK_S}, 1, overheads.START_S, gpus=0)
        if captions_photos(recipe):
            captioners = min(self._gpus, _pools.captioners(recipe, photos))
            load_s = self._load_s(other_gib=overheads.SEMANTICS_GIB)
            yield _Phase(people, {"scoring": PHOTOS * overheads.GPU_SCORE_S}, captioners, load_s)
        item_s = {"computing": overheads.PHOTO_CLIP_S + overheads.STORED_S}
        yield self._pool(photos, item_s, self._load_s("text", "vae"), _pools.CLIPS_PER_BLOCK)

    def _trainers(self, stages: list[Stage], people: int) -> _Phase:
        speed = self._planned.speed
        resources = self._recipe.resources
        idle_gpus = min(self._gpus_per_person(), self._cluster.idle_gpus(self.now_s) // people)
        group = stages[0]._largest_group(idle_gpus)
        saved_s = stages[0]._seconds_saved_by_group(speed, group)
        item_s = {
            "computing": sum(stage.transformer_seconds(speed) / stage.gpus for stage in stages) - saved_s,
            "streaming": sum(stage.copy_s / stage.gpus for stage in stages),
        }
        item_s["storage"] = training_wait_seconds(self._recipe, self._sizes, stages[0].busy, sum(item_s.values()))
        trainers = _pools.trainers(resources, people, self._gpus)
        reading_s = self._load_s("transformer") - overheads.START_S
        load_s = overheads.START_S + reading_s / group  # A group reads together.
        if group == 1:
            load_s += stages[0].compiling_s
        return _Phase(people, item_s, trainers, load_s, gpus=min(self._gpus, group * resources.workers_per_slot))

    def _clips(self, stages: list[tuple[Stage, float]], stored_clips: int, limit: int | None) -> Iterator[_Phase]:
        """Yield the phases of one pass, given its stages and how often each runs."""
        speed = self._planned.speed
        clips = sum(repeats * stage.gpus for stage, repeats in stages)  # `gpus` is the number of a stage's clips.
        sampling_s = sum(repeats * stage.transformer_seconds(speed) for stage, repeats in stages) / clips
        vae_s = sum(repeats * stage.vae_flops / stage.vae_speed / speed for stage, repeats in stages) / clips
        switches = sum(repeats for stage, repeats in stages if stage.per != CLASS_WORD)  # to a person's adapter
        item_s = {
            "computing": sampling_s + max(vae_s, overheads.DECODED_S) + overheads.STORED_S,
            "streaming": sum(repeats * stage.copy_s for stage, repeats in stages) / clips,
            "scoring": 0.0,
            "storage": switches * adapter_seconds(self._recipe, self._sizes) / clips,
        }
        kind = stages[-1][0].clip_kind
        text = () if kind == schema.CANDIDATE_CLIP else ("text",)  # Those clips' prompts are stored.
        block = 1 if kind != schema.EVALUATION_CLIP and self._gpus_per_person() > 1 else _pools.CLIPS_PER_BLOCK
        load_s = self._load_s("transformer", "vae", *text) + max(stage.compiling_s for stage, _ in stages)
        phase = self._pool(clips, item_s, load_s, block)
        used_share = self._recipe.resources.generator.gpus
        for share, gib in self._gpu_scorers(stages[-1][0]):
            if used_share + share > 1:  # The scorer does not fit beside the models before it.
                yield phase
                used_share = 0
                item_s = {"scoring": overheads.STORED_S}
                phase = self._pool(clips, item_s, overheads.START_S, block, generates=False)
            used_share += share
            item_s = {**phase.item_s, "scoring": phase.item_s["scoring"] + overheads.GPU_SCORE_S}
            phase = replace(phase, item_s=item_s, load_s=phase.load_s + gib / overheads.READ_GIB_PER_S)
        blocks = math.ceil((clips + stored_clips) / block)
        scorers = _pools.cpu_scorers(self._recipe, blocks, self._gpus, limit)
        block_s = block * overheads.CPU_SCORE_S
        # The last block is scored after the GPUs' work, unless the scorers have fallen behind.
        yield replace(phase, waiting_s=phase.waiting_s + block_s, cpu_scoring_s=(blocks / scorers - 1) * block_s)

    def _gpu_scorers(self, stage: Stage) -> Iterator[tuple[float, float]]:
        """Yield the GPU share and the weights' GiB of each model that scores a stage's clips on a GPU."""
        recipe = self._recipe
        for reward in registry.needed(recipe):
            if stage.clip_kind in reward.kinds and (share := reward.pool(recipe).gpus):
                yield share, reward_memory(reward, recipe, self._sizes).weights
