"""Simulates a run, with the durations of `simulated_times.py` and with `simulated_cluster.py` in place of Ray.

The job's own code starts the waves and evaluations (`scheduling/waves.py`), lends them idle GPUs (`spreading.py`), and
chooses each pass's phases and pool sizes (`clips/layout.py`). As in the job, a pass waits for trainers that asked
earlier. CPUs are unlimited, a generator does not overlap its clips, processes that share a GPU do not slow each other
down, and Ray's overhead is constant per stage.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from benchmarks.simulated_cluster import Clock, Gpus, Pool
from benchmarks.simulated_times import CAPTION_S, SPREAD, Nodes, Times
from magicid.operations.planning import plan
from magicid.operations.planning._overheads import STAGE_S, STORED_S
from magicid.operations.planning.scaling import group_sizes
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.recipe.needed import needs_base_clips
from magicid.recipe.training import CHECKPOINT_INTERVAL_S
from magicid.runs import ledger
from magicid.runs.ledger import Record
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, EVALUATION_CLIP, STATIC_CLIP, TRAINED_CLIP, Clip
from ray_jobs.clips import layout, stages
from ray_jobs.clips.layout import block_size
from ray_jobs.clips.stored_prompts import GenerateFromStoredPrompts
from ray_jobs.people import captioning
from ray_jobs.runtime.placement import PLACEMENT_S, RELEASE_S
from ray_jobs.scheduling import spreading
from ray_jobs.scheduling.waves import evaluation_limit, next_wave, room, take_turns, wave_size, waves_at_once
from ray_jobs.training.token_groups import UNUSED_S
from ray_jobs.training.turns import slots_with_room

SHIPPED_NODES = Nodes()
STEPS_PER_PIECE = 100  # the training steps whose duration varies together


@dataclass
class Outcome:
    """The result of a simulated run.

    Attributes:
        hours, first: hours until the last evaluation ends, and until the first adapters are published.
        between: mean hours between the starts of two waves.
        busy: the fraction of the GPUs' time in which they computed.
        adapters: the number of people who were published and evaluated.
        to_adapter: each person's hours from arrival to publication.
    """

    hours: float
    first: float
    between: float
    busy: float
    adapters: int
    to_adapter: list[float]


@dataclass
class Groups:
    """Simulated token groups. `trainings` receives each person's remaining steps, or nothing to release the GPUs."""

    pool: Pool
    trainings: asyncio.Future[list[list[int]]]

    def send(self, trainings: list[list[int]]) -> None:
        """Pass on the trainings, unless the groups have been released."""
        if not self.trainings.done():
            self.trainings.set_result(trainings)


class Simulation:
    """A simulated run on `gpus` GPUs, of people who arrive at the given times (seconds, ascending)."""

    def __init__(self, settings: Recipe, arrivals: Sequence[float], gpus: int, seed: int, nodes: Nodes) -> None:
        self.times = Times(settings, nodes)
        self.nodes = nodes
        self.gpus = gpus
        self.chance = random.Random(seed)
        self.recipe = self.times.recipe
        self.cluster = Gpus(gpus, nodes.gpus, self.times.hashing())
        self.waiting_trainers: list[asyncio.Event] = []
        self.has_stored_prompts = False
        self.rows = [ManifestRow(f"p{number}", []) for number in range(len(arrivals))]
        self.records = {row.id: Record(row.id, row.owner, arrived=when) for row, when in zip(self.rows, arrivals)}
        self.worked = 0.0
        self.begun: list[float] = []
        self.published: dict[str, float] = {}
        self.unmeasured: dict[str | None, int] = {None: settings.evaluation.clips}  # evaluation clips by person
        self.pause = asyncio.Event()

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
        between = (self.begun[-1] - self.begun[0]) / max(1, len(self.begun) - waves_at_once(self.gpus))
        return Outcome(
            hours=end / 3600,
            first=min(self.published.values()) / 3600,
            between=between / 3600,
            busy=self.worked / self.gpus / end,
            adapters=sum(record.state == ledger.DONE for record in self.records.values()),
            to_adapter=[(when - self.records[name].arrived) / 3600 for name, when in self.published.items()],
        )

    async def _run_waves(self) -> None:
        """Simulate `wave_loop.py`. The driver notices a new person after `fleet.manifest_s` at the latest."""
        waves: dict[asyncio.Task[None], int] = {}
        evaluation: asyncio.Task[None] | None = None
        has_limit = False
        while True:
            here = [row for row in self.rows if self.records[row.id].arrived <= _now()]
            unevaluated = [name for name in self.published if self.records[name].state == ledger.RUNNING]
            has_newcomer = any(self.records[row.id].arrived and self.records[row.id].began is None for row in here)
            is_evaluations_turn = unevaluated and take_turns(self.recipe, self.gpus) and not has_newcomer
            while not is_evaluations_turn and (size := room(self.recipe, self.gpus, list(waves.values()))):
                if not (rows := next_wave(here, self.records, self.recipe.fleet, size, _now())):
                    break
                self._update([row.id for row in rows], state=ledger.RUNNING, began=_now())
                waves[asyncio.create_task(self._wave(rows, first=not self.begun))] = len(rows)
                self.begun.append(_now())
            limit = evaluation_limit(self.recipe, self.gpus, list(waves.values()))
            if evaluation and limit is not None and not has_limit:
                self.pause.set()
            if not evaluation and unevaluated and limit != 0:
                self.pause.clear()
                has_limit = limit is not None
                evaluation = asyncio.create_task(
                    self._evaluate(unevaluated[: wave_size(self.recipe, self.gpus)], limit)
                )
            tasks = {*waves, evaluation} if evaluation else {*waves}
            if len(here) < len(self.rows):
                arrives = self.records[self.rows[len(here)].id].arrived
                tasks.add(asyncio.create_task(asyncio.sleep(arrives - _now() + self.recipe.fleet.manifest_s)))
            if not tasks:
                return
            finished, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in finished:
                task.result()
                waves.pop(task, None)
            if evaluation in finished:
                evaluation = None

    def _update(self, names: list[str], **changes: Any) -> None:
        for name in names:
            self.records[name] = replace(self.records[name], **changes)

    async def _wave(self, rows: list[ManifestRow], first: bool) -> None:
        """Simulate `customize` of `ray_jobs/method.py`, with one HPO round."""
        people = len(rows)
        settings = self.recipe
        base = clips(BASE_CLIP, settings.repository.base_clips * needs_base_clips(settings) * first)  # one class word
        await self._check_photos(people)
        await self._make_and_train(clips(STATIC_CLIP, people * plan.PHOTOS), "sft", people, base)
        await self._make_and_train(
            clips(TRAINED_CLIP, people * settings.repository.trained_clips) + base, "hpo", people, []
        )
        candidates = math.ceil(settings.hpo.steps / settings.hpo.validate_every) * settings.hpo.validation_clips
        await self._spread_pass(clips(CANDIDATE_CLIP, people * candidates), people)
        for row in rows:
            self.published[row.id] = _now()
            measures_sft = len(self.published) <= (settings.evaluation.sft_identities or math.inf)
            self.unmeasured[row.id] = (1 + measures_sft) * settings.evaluation.clips
        self._update([row.id for row in rows], stage="evaluation")

    async def _check_photos(self, people: int) -> None:
        """Simulate the masks and captions of `ray_jobs/people/checks.py`, for photos that have neither."""
        if masks_s := self.times.masks(people):
            await asyncio.sleep(masks_s + STAGE_S)
        if self.recipe.sft.auto_caption and self.recipe.sft.captions:
            for placed in list(self.waiting_trainers):
                await placed.wait()
            share = captioning.gpu_share(self.recipe)
            work = deque([plan.PHOTOS * CAPTION_S] * people)
            size = captioning.pool_size(self.recipe, people * plan.PHOTOS)
            await self.cluster.run(Pool(share, self.times.load_captioner(), size, work, self._work))
            await asyncio.sleep(STAGE_S)

    async def _make_and_train(self, wanted: list[Clip], stage: str, people: int, ahead: list[Clip]) -> None:
        """Generate clips and train on them. If spare GPUs generate `ahead` meanwhile, that list is emptied."""
        prepared = await self._prepare(stage, people, wanted)
        await self._spread_pass(wanted, people)
        if unfinished := await self._train_in_groups(stage, people, prepared, ahead):
            await asyncio.gather(self._train(stage, unfinished), self._make_ahead(ahead, len(unfinished), 1))

    async def _evaluate(self, names: list[str], limit: int | None) -> None:
        """Simulate `evaluate` of `ray_jobs/method.py`. After a pause, the missing clips remain in `unmeasured`."""
        for owners, identity_id in (([None], None), (names, "person")):
            missing = sum(self.unmeasured[owner] for owner in owners)
            made = await self._pass(clips(EVALUATION_CLIP, missing, identity_id), limit, self.pause)
            for owner in owners:
                own = min(made, self.unmeasured[owner])
                self.unmeasured[owner] -= own
                made -= own
            if any(self.unmeasured[owner] for owner in owners):
                return
        self._update(names, state=ledger.DONE, ended=_now())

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

    async def _spread_pass(self, wanted: list[Clip], people: int) -> None:
        useful = spreading.max_generators(self.recipe, len(wanted))
        await self._pass(wanted, idle_gpus=await self._free(min(useful, self._allowance(people))))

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
            await self._pass(ahead, gpus, idle_gpus=gpus)
            ahead.clear()

    async def _pass(
        self, wanted: list[Clip], limit: int | None = None, pause: asyncio.Event | None = None, idle_gpus: int = 0
    ) -> int:
        """Generate and score clips, phase after phase, and return their number. A pause stops only the generators."""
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
            for placed in list(self.waiting_trainers):
                await placed.wait()
            size = replace(phase, max_processes=limit, idle_gpus=idle_gpus).pool_size(process, len(blocks), per_block)
            do_block = partial(self._block, pause=pause if generates else None)
            await self.cluster.run(Pool(process.gpus, self.times.load(process), size, deque(blocks), do_block))
            last_block_s = per_block * sum(self.times.clip(scorers, wanted[-1]) for scorers in on_cpu)
            await asyncio.sleep(last_block_s + STAGE_S)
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

    async def _train(self, stage: str, trainings: list[list[int]]) -> None:
        """Train each person in a trainer of their own, where there is room. A lost one resumes from its checkpoint."""
        people = len(trainings)
        left = deque(trainings)
        placed = asyncio.Event()

        async def train(person: list[int]) -> None:
            if not left:
                placed.set()
            await self._steps(stage, person)

        def on_start() -> None:
            if pool.running >= slots_with_room(self.recipe.resources, people, len(self.cluster.free)):
                placed.set()

        pool = Pool(1.0, self.times.load_trainer(), people, left, train, trains=True, on_start=on_start)
        self.waiting_trainers.append(placed)
        trained = asyncio.create_task(self.cluster.run(pool))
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
) -> Outcome:
    """Simulate a run on its own clock. `Simulation` documents the arguments."""
    with asyncio.Runner(loop_factory=Clock) as runner:
        return runner.run(Simulation(settings, arrivals, gpus, seed, nodes).run(spot_s))
