"""Simulates a run, with the durations of `simulated_times.py` and with `simulated_cluster.py` in place of Ray.

The job's own code starts the waves and evaluations (`scheduling/backlog.py`), limits their stages (`gpu_shares.py`),
lends them idle GPUs (`spreading.py`), and chooses each pass's phases and pool sizes (`clips/layout.py`). As in the job,
a pass waits for trainers that asked earlier. `planning/_pools.py` sizes the pools, and CPU scorers never hold up a
generator. A generator does not overlap its clips, processes that share a GPU do not slow each other down, and Ray's
overhead is constant per stage.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import Any

from benchmarks.simulated_autoscaler import AutoscaledGpus
from benchmarks.simulated_cluster import Clock, Gpus, Pool, Use
from benchmarks.simulated_times import CAPTION_S, SPREAD, Nodes, Times
from magicid.clips._mode_pairs import count_gpus
from magicid.clips.wanted import count_mode_clips
from magicid.operations.planning import _pools, plan
from magicid.operations.planning._overheads import STAGE_S, STORED_S
from magicid.operations.planning.scaling import group_sizes
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.recipe.needed import needs_base_clips
from magicid.recipe.training import CHECKPOINT_INTERVAL_S
from magicid.runs import ledger
from magicid.runs.ledger import Record
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, EVALUATION_CLIP, MODE_CLIP, STATIC_CLIP, TRAINED_CLIP, Clip
from ray_jobs.clips import layout, stages
from ray_jobs.clips.layout import block_size
from ray_jobs.clips.stored_prompts import GenerateFromStoredPrompts
from ray_jobs.runtime.gpu_shares import GpuLimit, GpuShares, PoolSize, no_limit
from ray_jobs.runtime.placement import PLACEMENT_S, RELEASE_S
from ray_jobs.scheduling import spreading
from ray_jobs.scheduling.backlog import Backlog, must_pause
from ray_jobs.scheduling.waves import slot_gpus, take_turns, waves_at_once
from ray_jobs.training.token_groups import UNUSED_S

SHIPPED_NODES = Nodes()
STEPS_PER_PIECE = 100  # the training steps whose duration varies together
RESIZE_S = 15.0  # how often a stage asks for its limit again; the job does so every second


@dataclass
class Outcome:
    """The result of a simulated run.

    Attributes:
        hours, first: hours until the last evaluation ends, and until the first adapters are published.
        between: mean hours between the starts of two waves.
        busy: the fraction of the GPUs' time in which they computed.
        adapters: the number of people who were published and evaluated.
        to_adapter, to_verdict: each person's hours from arrival to publication, and to the end of their evaluation.
        loads: the number of processes that loaded models onto a GPU.
        uses: each such process, whose label is "first wave", "large wave N", "evaluation" or "enrolments".
        rentals: under an autoscaler, the times in which its machines were starting, running and timing out.
    """

    hours: float
    first: float
    between: float
    busy: float
    adapters: int
    to_adapter: list[float]
    to_verdict: list[float]
    loads: int
    uses: list[Use]
    rentals: list[Use]

    def rented_hours(self, *parts: str, until_hours: float = math.inf) -> float:
        """Return the GPU-hours of these parts of the rentals, up to some time."""
        chosen = (rental for rental in self.rentals if rental.label in parts)
        return sum(each.gpus * max(0.0, min(each.end / 3600, until_hours) - each.start / 3600) for each in chosen)


@dataclass
class Groups:
    """Simulated token groups. `trainings` receives each person's remaining steps, or nothing to release the GPUs."""

    pool: Pool
    trainings: asyncio.Future[list[list[int]]]

    def send(self, trainings: list[list[int]]) -> None:
        """Pass on the trainings, unless the groups have been released."""
        if not self.trainings.done():
            self.trainings.set_result(trainings)


@dataclass
class Evaluation:
    """The running evaluation, if any, of the people from either the ordinary or the large waves."""

    of_backlog: bool
    task: asyncio.Task[None] | None = None
    limit: int | None = None
    pause: asyncio.Event = field(default_factory=asyncio.Event)


class Simulation:
    """A simulated run on `gpus` GPUs, of people who arrive at the given times (seconds, ascending).

    `columns` has the manifest columns, such as `owner` or `priority`, of the people with the given positions.
    """

    def __init__(
        self,
        settings: Recipe,
        arrivals: Sequence[float],
        gpus: int,
        seed: int,
        nodes: Nodes,
        columns: Mapping[int, Mapping[str, Any]],
    ) -> None:
        self.times = Times(settings, nodes)
        self.nodes = nodes
        self.gpus = gpus
        self.chance = random.Random(seed)
        self.recipe = self.times.recipe
        machines = (gpus, nodes.gpus, self.times.hashing())
        self.cluster = AutoscaledGpus(nodes.autoscaler, *machines) if nodes.autoscaler else Gpus(*machines)
        self.shares = GpuShares(0 if nodes.autoscaler and not nodes.autoscaler.states_maximum else gpus)
        self.waiting_trainers: list[asyncio.Event] = []
        self.has_stored_prompts = False
        self.rows = [ManifestRow(f"p{number}", [], **columns.get(number, {})) for number in range(len(arrivals))]
        self.records = {row.id: Record(row.id, row.owner, arrived=when) for row, when in zip(self.rows, arrivals)}
        self.records_version = 0  # `_update` increments it, which invalidates the caches in `_stage`.
        self.worked = 0.0
        self.begun: list[float] = []
        self.published: dict[str, float] = {}
        self.unmeasured: dict[str | None, int] = {None: settings.evaluation.clips}  # evaluation clips by person
        self.backlog = Backlog(self.recipe)
        self.labels: dict[str, str] = {}  # of each person's wave
        self.shared_clips = asyncio.Lock()

    async def run(self, spot_s: float = 0.0) -> Outcome:
        """Run until the last person is done. A machine is lost after `spot_s` on average; 0 means never."""
        machines = {machine for machine, _ in self.cluster.free} if spot_s else ()
        changes = [
            asyncio.create_task(self.cluster.lose_and_replace(machine_id, spot_s, self.chance))
            for machine_id in machines
        ]
        await self._run_waves()
        for change in changes:
            change.cancel()
        end = _now()
        rentals = await self.cluster.released() if isinstance(self.cluster, AutoscaledGpus) else []
        between = (self.begun[-1] - self.begun[0]) / max(1, len(self.begun) - waves_at_once(self.gpus))
        return Outcome(
            hours=end / 3600,
            first=min(self.published.values()) / 3600,
            between=between / 3600,
            busy=self.worked / self.gpus / end,
            adapters=sum(record.state == ledger.DONE for record in self.records.values()),
            to_adapter=[(self.published[name] - record.arrived) / 3600 for name, record in self.records.items()],
            to_verdict=[((record.ended or end) - record.arrived) / 3600 for record in self.records.values()],
            loads=self.cluster.loads,
            uses=self.cluster.uses,
            rentals=rentals,
        )

    async def _run_waves(self) -> None:
        """Simulate `wave_loop.py`. The driver notices a new person after `fleet.manifest_s` at the latest."""
        waves: dict[asyncio.Task[None], list[str]] = {}
        evaluations = [Evaluation(of_backlog=False), Evaluation(of_backlog=True)]
        while True:
            gpus = self._planned_gpus()
            here = [row for row in self.rows if self.records[row.id].arrived <= _now()]
            unevaluated = [name for name in self.published if self.records[name].state == ledger.RUNNING]
            has_newcomer = any(self.records[row.id].arrived and self.records[row.id].began is None for row in here)
            is_evaluations_turn = unevaluated and take_turns(self.recipe, gpus) and not has_newcomer
            while not is_evaluations_turn and (
                rows := self.backlog.next_wave(here, self.records, _now(), gpus=gpus, running=[*waves.values()])
            ):
                names = [row.id for row in rows]
                self._update(names, state=ledger.RUNNING, began=_now())
                self._label(names)
                waves[asyncio.create_task(self._wave(names, first=not self.begun))] = names
                self.begun.append(_now())
            for evaluation in evaluations:
                names = [name for name in unevaluated if (name in self.backlog) == evaluation.of_backlog]
                self._start_or_pause(evaluation, names, gpus, is_beside_a_wave=bool(waves))
            tasks = {*waves, *(evaluation.task for evaluation in evaluations if evaluation.task)}
            if len(here) < len(self.rows):
                arrives = self.records[self.rows[len(here)].id].arrived
                tasks.add(asyncio.create_task(asyncio.sleep(arrives - _now() + self.recipe.fleet.manifest_s)))
            if not tasks:
                return
            poll_s = self.recipe.fleet.manifest_s if self.nodes.autoscaler else None  # Machines come and go.
            finished, _ = await asyncio.wait(tasks, timeout=poll_s, return_when=asyncio.FIRST_COMPLETED)
            for task in finished:
                task.result()
                waves.pop(task, None)
            for evaluation in evaluations:
                if evaluation.task in finished:
                    evaluation.task = None

    def _label(self, names: list[str]) -> None:
        if names[0] not in self.backlog:
            label = "enrolments"
        elif earlier := set(self.labels.values()) - {"enrolments"}:
            label = f"large wave {len(earlier)}"
        else:
            label = "first wave"
        self.labels |= dict.fromkeys(names, label)

    def _start_or_pause(self, evaluation: Evaluation, names: list[str], gpus: float, *, is_beside_a_wave: bool) -> None:
        """Simulate `evaluations.py` for the people of one queue."""
        of_backlog = evaluation.of_backlog
        limit = self.backlog.evaluation_limit(names, gpus, self.records.values(), is_beside_a_wave=is_beside_a_wave)
        if evaluation.task:
            if must_pause(evaluation.limit, limit, of_backlog=of_backlog):
                evaluation.pause.set()
            else:
                evaluation.limit = limit
        elif names and limit != 0:
            evaluation.pause.clear()
            evaluation.limit = limit
            size = self.backlog.evaluation_size(gpus, of_backlog=of_backlog)
            evaluation.task = asyncio.create_task(self._evaluate(names[:size], evaluation))

    def _planned_gpus(self) -> float:
        return self.shares.planned_gpus(len(self.cluster.free), _now())

    def _stage(self, names: list[str], own_limit: GpuLimit) -> AbstractContextManager[GpuLimit]:
        """Simulate `Job._stage`."""

        # Computing the limit reads every record. The version is only a cache key. It also covers the backlog, which
        # changes only just before `_update`.
        @lru_cache(maxsize=1)
        def is_in_backlog(_version: int) -> bool:
            return any(name in self.backlog for name in names)

        @lru_cache(maxsize=1)
        def gpu_limit(gpus: float, _version: int) -> int | None:
            return self.backlog.gpu_limit(names, gpus, self.records.values())

        def shared_gpus() -> int | None:
            if not is_in_backlog(self.records_version):
                return None
            return gpu_limit(self._planned_gpus(), self.records_version)

        return self.shares.stage(shared_gpus, own_limit)

    async def _run_resizing(self, pool: Pool, size: Callable[[int], int]) -> None:
        """Run a pool whose size is a function of its unfinished pieces of work."""
        pool.size = size(pool.unfinished())
        self.cluster.start(pool)
        finished = asyncio.create_task(pool.finished.wait())
        while not (await asyncio.wait([finished], timeout=RESIZE_S))[0]:
            self.cluster.resize(pool, size(pool.unfinished()))

    def _update(self, names: list[str], **changes: Any) -> None:
        self.records_version += 1
        for name in names:
            self.records[name] = replace(self.records[name], **changes)

    async def _wave(self, names: list[str], first: bool) -> None:
        """Simulate `customize` of `ray_jobs/method.py`, with one HPO round."""
        people = len(names)
        settings = self.recipe
        base = clips(BASE_CLIP, settings.repository.base_clips * needs_base_clips(settings) * first)  # one class word
        await self._check_photos(names)
        # Only the standard clips of the comparison of the modes take long.
        arrived = sum(record.arrived <= _now() for record in self.records.values())
        modes = clips(MODE_CLIP, count_mode_clips(settings, people=arrived) * first, None)
        await self._make_and_train(
            clips(STATIC_CLIP, people * plan.PHOTOS), "sft", names, base, modes, count_gpus(arrived)
        )
        await self._make_and_train(
            clips(TRAINED_CLIP, people * settings.repository.trained_clips) + base, "hpo", names, []
        )
        candidates = math.ceil(settings.hpo.steps / settings.hpo.validate_every) * settings.hpo.validation_clips
        await self._spread_pass(clips(CANDIDATE_CLIP, people * candidates), names)
        for name in names:
            self.published[name] = _now()
            measures_sft = len(self.published) <= (settings.evaluation.sft_identities or math.inf)
            self.unmeasured[name] = (1 + measures_sft) * settings.evaluation.clips
        self._update(names, stage="evaluation", published_revision=1)

    async def _check_photos(self, names: list[str]) -> None:
        """Simulate the masks and captions of `ray_jobs/people/checks.py`, for photos that have neither."""
        people = len(names)
        cpus = _pools.CPUS_PER_GPU * self.gpus
        if masks_s := self.times.masks(people, cpus):
            used_cpus = _pools.photo_checkers(self.recipe, people, cpus) * self.recipe.resources.identity.cpus
            await self.cluster.use_cpus(math.ceil(used_cpus / _pools.CPUS_PER_GPU), masks_s + STAGE_S)
        if self.recipe.sft.auto_caption and self.recipe.sft.captions:
            for placed in list(self.waiting_trainers):
                await placed.wait()
            share = _pools.captioner_gpus(self.recipe)
            work = deque([plan.PHOTOS * CAPTION_S] * people)
            size = _pools.captioners(self.recipe, people * plan.PHOTOS)
            pool = Pool(share, self.times.load_captioner(), size, work, self._work, label=self.labels[names[0]])
            await self.cluster.run(pool)
            await asyncio.sleep(STAGE_S)

    async def _make_and_train(
        self,
        wanted: list[Clip],
        stage: str,
        names: list[str],
        ahead: list[Clip],
        beside: Sequence[Clip] = (),
        gpus_beside: int = 1,
    ) -> None:
        """Generate clips and train on them, while `gpus_beside` processes generate `beside`.

        If spare GPUs generate `ahead` meanwhile, that list is emptied.
        """
        prepared = await self._prepare(stage, len(names), wanted)
        await self._spread_pass(wanted, names)
        comparison = asyncio.create_task(self._pass(list(beside), [], lambda _: gpus_beside))
        if unfinished := await self._train_in_groups(stage, len(names), prepared, ahead):
            training = self._train(stage, unfinished, names)
            await asyncio.gather(training, self._make_ahead(ahead, len(unfinished), 1))
        await comparison

    async def _evaluate(self, names: list[str], evaluation: Evaluation) -> None:
        """Simulate `evaluate` of `ray_jobs/method.py`. After a pause, the missing clips remain in `unmeasured`."""
        async with self.shared_clips:
            has_shared_clips = await self._measure([None], names, evaluation)
        if has_shared_clips and await self._measure(names, names, evaluation):
            self._update(names, state=ledger.DONE, ended=_now())

    async def _measure(self, owners: Sequence[str | None], names: list[str], evaluation: Evaluation) -> bool:
        """Generate the missing evaluation clips of these owners, and return whether none is left."""
        missing = sum(self.unmeasured[owner] for owner in owners)
        # The base model's clips are scored again for each person, against their photos.
        stored = sum(min(self.unmeasured[owner], self.recipe.evaluation.clips) for owner in owners if owner)
        wanted = clips(EVALUATION_CLIP, missing, owners[0] and "person")
        made = await self._pass(wanted, names, lambda _: evaluation.limit, evaluation.pause, stored=stored)
        for owner in owners:
            own = min(made, self.unmeasured[owner])
            self.unmeasured[owner] -= own
            made -= own
        return not any(self.unmeasured[owner] for owner in owners)

    # The next methods simulate `ray_jobs/scheduling/idle_gpus.py`.

    def _allowance(self, wave: int) -> int:
        arrived = (record for record in self.records.values() if record.arrived <= _now())
        return spreading.max_gpus_for_wave(self.recipe, len(self.cluster.free), wave, arrived)

    async def _free(self, wanted: int) -> int:
        if self.cluster.available() < wanted:
            await asyncio.sleep(RELEASE_S)
        return min(wanted, self.cluster.available())

    def _group_sizes(self, stage: str, people: int) -> list[int]:
        return group_sizes(self.recipe, stage, min(self.nodes.gpus, self._allowance(people) // people))

    async def _spread_pass(self, wanted: list[Clip], names: list[str]) -> None:
        useful = spreading.max_generators(self.recipe, len(wanted))
        idle_gpus = await self._free(min(useful, self._allowance(len(names))))
        await self._pass(wanted, names, idle_gpus=idle_gpus)

    async def _prepare(self, stage: str, people: int, wanted: list[Clip]) -> Groups | None:
        if not (options := self._group_sizes(stage, people)):
            return None
        needed = people * options[0] + spreading.kept_for_clips(self.recipe, wanted)
        has_room = self._allowance(people) >= needed and await self._free(needed) == needed
        return await self._start_groups(stage, people, options[:1]) if has_room else None

    async def _start_groups(self, stage: str, people: int, options: list[int]) -> Groups | None:
        async def train(number: int) -> None:
            if trainings := await asyncio.shield(groups.trainings):
                await self._steps(stage, trainings[number], groups.pool.gpus)

        free = await self._free(people * max(options, default=0))
        for gpus in (gpus for gpus in options if people * gpus <= free):
            if self.cluster.groups_with_room(gpus) >= people:
                load_s = self.times.load_trainer(gpus)
                pool = Pool(1.0, load_s, people, deque(range(people)), train, trains=True, gpus=gpus)
                groups = Groups(pool, asyncio.Future())
                self.cluster.start(pool)
                asyncio.get_running_loop().call_later(UNUSED_S, groups.send, list[list[int]]())
                return groups
            await asyncio.sleep(PLACEMENT_S)
        return None

    async def _train_in_groups(
        self, stage: str, people: int, groups: Groups | None, ahead: list[Clip]
    ) -> list[list[int]]:
        """Train on token groups if there is room, and return the remaining steps of each unfinished person."""
        trainings = [[getattr(self.recipe, stage).steps] for _ in range(people)]
        options = self._group_sizes(stage, people)
        if groups and not (groups.pool.gpus in options and groups.pool.running == people):
            groups.send([])
            await groups.pool.finished.wait()
            groups = None
        if groups := groups or await self._start_groups(stage, people, options):
            groups.send(trainings)
            await self._make_ahead(ahead, people, groups.pool.gpus)
            await groups.pool.finished.wait()
            await asyncio.sleep(STAGE_S)
        return [steps for steps in trainings if steps[0]]

    async def _make_ahead(self, ahead: list[Clip], people: int, gpus_each: int) -> None:
        spare = self._allowance(people) - people * gpus_each
        if ahead and (gpus := spreading.generators_ahead(self.recipe, len(ahead), await self._free(spare))):
            await self._pass(ahead, [], lambda _: gpus, idle_gpus=gpus)
            ahead.clear()

    async def _pass(
        self,
        wanted: list[Clip],
        names: list[str],
        own_limit: GpuLimit = no_limit,
        pause: asyncio.Event | None = None,
        idle_gpus: int = 0,
        stored: int = 0,
    ) -> int:
        """Generate and score clips, phase after phase, and return their number. A pause stops only the generators.

        Args:
            names: the people whose stage this is.
            stored: further clips that exist, and that only the CPU scorers work on.
        """
        if not wanted or (pause and pause.is_set()):
            return 0
        needed = stages.with_work(self.recipe, wanted)
        kinds = {clip.kind for clip in wanted}
        if self.has_stored_prompts and kinds <= {TRAINED_CLIP, CANDIDATE_CLIP}:
            needed[0] = GenerateFromStoredPrompts
        for phase in layout.phases(self.recipe, needed):
            process, *on_cpu = phase.processes
            generates = needed[0] in process.stages
            seconds = {clip: self.times.clip(process, clip) for clip in set(wanted)}
            work = [seconds[clip] for clip in wanted if seconds[clip]]
            per_block = block_size(len(wanted), idle_gpus)
            blocks = [work[at : at + per_block] for at in range(0, len(work), per_block)]
            todo = deque([*blocks, *([] for _ in range(0, stored, per_block))])
            all_blocks = len(todo)
            for placed in list(self.waiting_trainers):
                await placed.wait()
            useful = replace(phase, idle_gpus=idle_gpus).pool_size(process, all_blocks, per_block)
            do_block = partial(self._block, pause=pause if generates else None)
            label = self.labels[names[0]] if names else "first wave"
            label = "evaluation" if pause and label.startswith("large") else label
            pool = Pool(process.gpus, self.times.load(process), useful, todo, do_block, label=label)
            with self._stage(names, own_limit) as limit:
                size = PoolSize(useful, limit)
                await self._run_resizing(pool, size.update)
            block_s = per_block * sum(self.times.clip(scorers, wanted[-1]) for scorers in on_cpu)
            unpaused_share = 1 - sum(map(len, blocks)) / max(1, len(work))
            turns = unpaused_share * all_blocks / _pools.cpu_scorers(self.recipe, all_blocks, self.gpus, size.allowed)
            await asyncio.sleep(max(block_s, pool.first_result_at + turns * block_s - _now()) + STAGE_S)
            if not (wanted := wanted[sum(map(len, blocks)) :]):  # the blocks still hold the skipped clips
                break
        if kinds & {BASE_CLIP, TRAINED_CLIP} and len(wanted) >= self.recipe.prompts.training:
            self.has_stored_prompts = True
        return len(wanted)

    async def _block(self, seconds: list[float], pause: asyncio.Event | None) -> None:
        """Work through the clips of a block. Those that were finished before a machine was lost are not repeated."""
        while seconds and not (pause and pause.is_set()):
            await self._work(seconds[-1], STORED_S)
            seconds.pop()

    async def _train(self, stage: str, trainings: list[list[int]], names: list[str]) -> None:
        """Train each person in a trainer of their own, where there is room. A lost one resumes from its checkpoint."""
        resources = self.recipe.resources
        left = deque(trainings)
        placed = asyncio.Event()

        async def train(person: list[int]) -> None:
            if not left:
                placed.set()
            await self._steps(stage, person)

        def on_start() -> None:
            if pool.running >= _pools.trainers(resources, pool.size, len(self.cluster.free)):
                placed.set()

        def size(unfinished: int) -> int:
            slots = _pools.trainers(resources, len(trainings), limit(unfinished * slot_gpus(self.recipe)) or self.gpus)
            if pool.running >= slots:
                placed.set()
            return slots

        label = self.labels[names[0]]
        pool = Pool(1.0, self.times.load_trainer(), 0, left, train, trains=True, label=label, on_start=on_start)
        self.waiting_trainers.append(placed)
        with self._stage(names, no_limit) as limit:
            trained = asyncio.create_task(self._run_resizing(pool, size))
            await placed.wait()
            self.waiting_trainers.remove(placed)
            await trained
        await asyncio.sleep(STAGE_S)

    async def _steps(self, stage: str, remaining: list[int], gpus: int = 1) -> None:
        """Count `remaining[0]` down to 0. If the machine is lost, only the steps before the last checkpoint count."""
        step_s = self.times.step(stage, gpus)
        interval_s = self.recipe.trainer.checkpoint_every * step_s or CHECKPOINT_INTERVAL_S
        started = _now()
        try:
            for left in range(remaining[0], 0, -STEPS_PER_PIECE):
                await self._work(min(STEPS_PER_PIECE, left) * step_s, gpus=gpus)
        except asyncio.CancelledError:
            saved_s = (_now() - started) // interval_s * interval_s
            remaining[0] = max(1, remaining[0] - int(saved_s / step_s))
            raise
        remaining[0] = 0

    async def _work(self, seconds: float, beside: float = 0.0, gpus: int = 1) -> None:
        took = seconds * self.chance.uniform(1 - SPREAD, 1 + SPREAD)
        await asyncio.sleep(took + beside)
        self.worked += gpus * took


def clips(kind: str, count: int, identity_id: str | None = "person") -> list[Clip]:
    """Return clips that differ only in what decides which stages work on them."""
    return [Clip("", kind, identity_id, "", "", "", 0)] * count


def _now() -> float:
    return asyncio.get_running_loop().time()


def simulate(settings: Recipe, people: int, gpus: int, spot_s: float = 0.0) -> Outcome:
    """Simulate a run whose people are all there from the start."""
    return simulate_arrivals(settings, [0.0] * people, gpus, spot_s)


def simulate_arrivals(
    settings: Recipe,
    arrivals: Sequence[float],
    gpus: int,
    spot_s: float = 0.0,
    seed: int = 0,
    nodes: Nodes = SHIPPED_NODES,
    columns: Mapping[int, Mapping[str, Any]] | None = None,
) -> Outcome:
    """Simulate a run on its own clock. `Simulation` documents the arguments."""
    with asyncio.Runner(loop_factory=Clock) as runner:
        return runner.run(Simulation(settings, arrivals, gpus, seed, nodes, columns or {}).run(spot_s))
