"""Simulates how long a run takes on a number of GPUs, and how long people who enrol at random times wait.

    python benchmarks/bench_fleet.py [--people 800] [--gpus 64] [--spot 12] [--recipe hunyuan-480p]
    python benchmarks/bench_fleet.py --arrivals 3

The job's own code starts the waves and evaluations (`ray_jobs/waves.py`), and chooses each pass's phases and pool sizes
(`ray_jobs/clips/layout.py`). The GPUs are simulated, in machines of eight: a process requests its share of one, loads
its models, works until its stage has nothing left, and exits. As on Ray, waiting generators and scorers (actors) get a
free GPU before waiting trainers (placement groups), and as in the job, a pass waits for trainers that asked earlier.

`magicid plan` estimates the seconds of clips and steps; the other durations are assumed below. CPUs are unlimited,
processes that share a GPU do not slow each other down, and Ray's own overhead is a constant for each stage.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import selectors
import statistics
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Any

from magicid import recipe
from magicid.people.manifests import ManifestRow
from magicid.planning import plan
from magicid.recipe import Recipe
from magicid.recipe.needed import needs_base
from magicid.runs import ledger
from magicid.runs.ledger import Record
from magicid.schema import BASE_CLIP, CANDIDATE_CLIP, EVALUATION_CLIP, STATIC_CLIP, TRAINED_CLIP, Clip
from ray_jobs.clips import layout, stages
from ray_jobs.clips.passes import CLIPS_PER_BLOCK
from ray_jobs.training.turns import slots_with_room
from ray_jobs.waves import evaluation_limit, next_wave, room, take_turns, wave_size, waves_at_once

# Assumed, not measured. Names that end in _S are seconds.
START_S, READ_GIB_S = 30.0, 0.25  # a process starts, and then reads its weights at so many GiB per second
DECODED_S, PHOTO_CLIP_S, STORED_S = 10.0, 5.0, 2.0  # to decode a clip, to encode a photo's clip, to store either
SCORED_S = {"ScoreMotion": 4.0, "ScoreSemantics": 4.0, "ScoreIdentity": 12.0, "MeasureClips": 12.0}  # for one clip
SCORER_GIB = {"ScoreSemantics": 16.0}  # weights; those of the other scorers are negligible
PHOTOS = 10  # of each person
STAGE_S = 40.0  # overhead of a training stage or of a phase of a pass
REPLACED_S = 3600.0  # until a lost machine is replaced
SPREAD = 0.1  # each piece of work takes up to this fraction more or less
PER_MACHINE = 8

ENROLMENTS = 200
ARRIVAL_CASES = [  # recipe, GPUs and load
    ("wan-480p", 64, 0.1), ("wan-480p", 64, 0.55), ("wan-480p", 8, 0.27), ("wan-480p", 8, 0.5), ("wan22-5b", 8, 0.5),
]  # fmt: skip

Gpu = tuple[int, int]  # machine and index


class Clock(asyncio.SelectorEventLoop):
    """An event loop with simulated time, which jumps straight to the next scheduled event."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_Jumps(self))
        self._clock_resolution = 1e-6  # allows for rounding errors after weeks of simulated time

    def time(self) -> float:
        """Return the simulated time in seconds."""
        return self.now


class _Jumps(selectors.DefaultSelector):
    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("deadlock: every process is waiting")
        self._clock.now += max(0.0, timeout)
        return super().select(0)


@dataclass(eq=False)
class Pool:
    """Processes that do one kind of work until none is left.

    Attributes:
        share: the fraction of one GPU that each process holds.
        trains: the processes are trainers. They wait behind all actors, and the work of a lost trainer waits for its
            replacement, while any actor of a pool repeats that of a lost actor.
        on_start: called whenever a process receives its GPU.
    """

    share: float
    load_s: float
    size: int
    todo: deque[Any]
    work: Callable[[Any], Awaitable[None]]
    trains: bool = False
    on_start: Callable[[], None] = lambda: None
    running: int = 0
    interrupted: deque[Any] = field(default_factory=deque)
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class Gpus:
    """GPUs of which processes hold shares, given out in the order that Ray uses."""

    def __init__(self, gpus: int) -> None:
        self.free: dict[Gpu, float] = {divmod(number, PER_MACHINE): 1.0 for number in range(gpus)}
        self._pools: list[Pool] = []
        self._on: dict[asyncio.Task[None], Gpu] = {}

    async def run(self, pool: Pool) -> None:
        """Return when the pool has done all its work."""
        self._pools.append(pool)
        self._schedule()
        await pool.finished.wait()
        self._pools.remove(pool)

    def _schedule(self) -> None:
        for pool in sorted(self._pools, key=lambda pool: pool.trains):
            while (pool.todo or pool.interrupted) and pool.running < pool.size:
                fits = [(free, gpu) for gpu, free in self.free.items() if free > pool.share - 1e-6]
                if not fits:
                    break
                gpu = min(fits)[1]
                self.free[gpu] -= pool.share
                pool.running += 1
                pool.on_start()
                resumed = pool.interrupted.popleft() if pool.interrupted else None
                self._on[asyncio.create_task(self._process(pool, gpu, resumed))] = gpu

    async def _process(self, pool: Pool, gpu: Gpu, piece: Any) -> None:
        try:
            await asyncio.sleep(pool.load_s)
            while piece is not None or pool.todo:
                piece = pool.todo.popleft() if piece is None else piece
                await pool.work(piece)
                piece = None
        finally:
            if piece is not None:
                (pool.interrupted if pool.trains else pool.todo).appendleft(piece)
            self._on.pop(asyncio.current_task(), None)  # type: ignore[arg-type]
            pool.running -= 1
            if gpu in self.free:
                self.free[gpu] += pool.share
            if not (pool.todo or pool.interrupted or pool.running):
                pool.finished.set()
            self._schedule()

    async def lose_and_replace(self, machine: int, stays_s: float, chance: random.Random) -> None:
        """Repeatedly lose a machine without notice, after `stays_s` on average, and get a replacement later."""
        while True:
            await asyncio.sleep(chance.expovariate(1 / stays_s))
            lost = [gpu for gpu in self.free if gpu[0] == machine]
            for gpu in lost:
                del self.free[gpu]
            for task in [task for task, gpu in self._on.items() if gpu in lost]:
                task.cancel()
            await asyncio.sleep(chance.expovariate(1 / REPLACED_S))
            self.free |= dict.fromkeys(lost, 1.0)
            self._schedule()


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


class Simulation:
    """A simulated run on `gpus` GPUs, of people who arrive at the given times (seconds, ascending)."""

    def __init__(self, settings: Recipe, arrivals: Sequence[float], gpus: int, seed: int = 0) -> None:
        self.recipe, self.gpus, self.cluster, self.chance = settings, gpus, Gpus(gpus), random.Random(seed)
        self.waiting_trainers: list[asyncio.Event] = []
        planned = plan.plan(settings)
        seconds = planned.person_seconds()
        self.clip_s = planned.clip_seconds() + DECODED_S
        self.step_s = {"sft": seconds[plan.SFT] / settings.sft.steps, "hpo": seconds[plan.HPO] / settings.hpo.steps}
        weights = (planned.memory[name].weights for name in ("a generator of clips", "a training worker"))
        self.load_generator_s, self.load_trainer_s = (START_S + gib / READ_GIB_S for gib in weights)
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
        """Simulate `ray_jobs/wave_loop.py`. The driver notices a new person after `fleet.manifest_s` at the latest."""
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
        base = settings.repository.base_clips * needs_base(settings.selection) * first  # once for a class word
        await self._pass(clips(STATIC_CLIP, people * PHOTOS))
        await self._train("sft", people)
        await self._pass(clips(TRAINED_CLIP, people * settings.repository.trained_clips) + clips(BASE_CLIP, base))
        await self._train("hpo", people)
        candidates = math.ceil(settings.hpo.steps / settings.hpo.validate_every) * settings.hpo.validation_clips
        await self._pass(clips(CANDIDATE_CLIP, people * candidates))
        for row in rows:
            self.published[row.id] = _now()
            self.unmeasured[row.id] = 2 * settings.evaluation.clips
        self._update([row.id for row in rows], stage="evaluation")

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

    async def _pass(self, wanted: list[Clip], limit: int | None = None, pause: asyncio.Event | None = None) -> int:
        """Generate and score clips, phase after phase, and return their number. A pause stops only the generators."""
        if not wanted or (pause and pause.is_set()):
            return 0
        for phase in layout.phases(self.recipe, stages.with_work(self.recipe, wanted)):
            process, *on_cpu = phase.processes
            generates = stages.GenerateClips in process.stages
            seconds = {clip: self._seconds(process, clip) for clip in set(wanted)}
            work = [seconds[clip] for clip in wanted if seconds[clip]]
            blocks = [work[at : at + CLIPS_PER_BLOCK] for at in range(0, len(work), CLIPS_PER_BLOCK)]
            load_s = self.load_generator_s if generates else START_S
            load_s += sum(SCORER_GIB.get(stage.name, 0.0) for stage in process.stages) / READ_GIB_S
            for placed in list(self.waiting_trainers):
                await placed.wait()
            size = replace(phase, max_processes=limit).pool_size(process, len(blocks))
            do_block = partial(self._block, pause=pause if generates else None)
            await self.cluster.run(Pool(process.gpus, load_s, size, deque(blocks), do_block))
            last_block_s = CLIPS_PER_BLOCK * sum(self._seconds(scorers, wanted[-1]) for scorers in on_cpu)
            await asyncio.sleep(last_block_s + STAGE_S)
            if not (wanted := wanted[sum(map(len, blocks)) :]):  # the blocks still hold the skipped clips
                break
        return len(wanted)

    def _seconds(self, process: layout.Process, clip: Clip) -> float:
        """Return how long the stages of a process work on a clip."""
        seconds = {**SCORED_S, "GenerateClips": PHOTO_CLIP_S if clip.kind == STATIC_CLIP else self.clip_s}
        return sum(seconds[stage.name] for stage in process.stages if stage.concerns(self.recipe, clip))

    async def _block(self, seconds: list[float], pause: asyncio.Event | None) -> None:
        """Work through the clips of a block. Those that were finished before a machine was lost are not repeated."""
        while seconds and not (pause and pause.is_set()):
            await self._work(seconds[-1], STORED_S)
            seconds.pop()

    async def _train(self, stage: str, people: int) -> None:
        """Train each person in a trainer of their own, where there is room. A lost one resumes from its checkpoint."""
        steps, every = getattr(self.recipe, stage).steps, self.recipe.trainer.checkpoint_every
        left, placed = deque([steps] for _ in range(people)), asyncio.Event()

        async def train(person: list[int]) -> None:
            if not left:
                placed.set()
            while person[0]:
                part = min(every, person[0])
                await self._work(part * self.step_s[stage])
                person[0] -= part

        def on_start() -> None:
            if pool.running >= slots_with_room(self.recipe.resources, people, len(self.cluster.free)):
                placed.set()

        pool = Pool(1.0, self.load_trainer_s, people, left, train, trains=True, on_start=on_start)
        self.waiting_trainers.append(placed)
        trained = asyncio.create_task(self.cluster.run(pool))
        await placed.wait()
        self.waiting_trainers.remove(placed)
        await trained
        await asyncio.sleep(STAGE_S)

    async def _work(self, seconds: float, beside: float = 0.0) -> None:
        took = seconds * self.chance.uniform(1 - SPREAD, 1 + SPREAD)
        await asyncio.sleep(took + beside)
        self.worked += took


def clips(kind: str, count: int, identity_id: str | None = "person") -> list[Clip]:
    """Return clips that differ only in what decides which stages work on them."""
    return [Clip("", kind, identity_id, "", "", "", 0)] * count


def _now() -> float:
    return asyncio.get_running_loop().time()


def simulate(settings: Recipe, people: int, gpus: int, spot_s: float = 0.0) -> Outcome:
    """Simulate a run whose people are all there from the start."""
    return simulate_arrivals(settings, [0.0] * people, gpus, spot_s)


def simulate_arrivals(settings: Recipe, arrivals: Sequence[float], gpus: int, spot_s: float = 0.0) -> Outcome:
    """Simulate a run on its own clock. `Simulation` documents the arguments."""
    with asyncio.Runner(loop_factory=Clock) as runner:
        return runner.run(Simulation(settings, arrivals, gpus).run(spot_s))


@dataclass(frozen=True)
class Waits:
    """The hours from enrolment to adapter, and the fraction of the GPUs' time in which they computed."""

    alone: float
    median: float
    p95: float
    busy: float

    @property
    def ratio(self) -> float:
        """The 95th percentile as a multiple of the time alone."""
        return self.p95 / self.alone


def waits(recipe_name: str, gpus: int, load: float, seed: int = 1) -> Waits:
    """Simulate `ENROLMENTS` enrolments (a Poisson process) that, by `magicid plan`, need `load` of the GPUs' time."""
    settings = recipe.load(recipe_name)
    chance = random.Random(seed)
    gap_s = 3600 * plan.plan(settings).hours_on(1, 100) / 100 / gpus / load
    arrivals = accumulate((chance.expovariate(1 / gap_s) for _ in range(ENROLMENTS - 1)), initial=0.0)
    outcome = simulate_arrivals(settings, list(arrivals), gpus)
    hours = outcome.to_adapter
    alone = simulate(settings, 1, gpus).first
    return Waits(alone, statistics.median(hours), statistics.quantiles(hours, n=20)[-1], outcome.busy)


def print_waits(sequences: int) -> None:
    """Print the waiting times of `ARRIVAL_CASES` for the first sequence of arrivals, and the ratio for all of them."""
    for name, gpus, load in ARRIVAL_CASES:
        results = [waits(name, gpus, load, seed) for seed in range(1, sequences + 1)]
        first = results[0]
        ratios = ", ".join(f"{result.ratio:.2f}" for result in results)
        print(
            f"{name}, {gpus} GPUs, {first.busy:.0%} busy: alone {first.alone:.2f} h, median {first.median:.2f} h, "
            f"95th percentile {first.p95:.2f} h; ratio by seed: {ratios}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--people", type=int, nargs="*", help="default: the table of docs/fleet.md")
    parser.add_argument("--gpus", type=int, nargs="*", default=[64])
    parser.add_argument("--spot", type=float, default=0.0, help="hours until a machine is lost, on average")
    parser.add_argument("--recipe", default="hunyuan-480p")
    parser.add_argument("--arrivals", type=int, metavar="N", help="instead, simulate N random sequences of enrolments")
    options = parser.parse_args()
    if options.arrivals:
        print_waits(options.arrivals)
        return
    table = [(800, 64, 0.0), (200, 64, 0.0), (200, 64, 12.0), *((20, gpus, 0.0) for gpus in (1, 2, 3, 4, 8))]
    requested = [(people, gpus, options.spot) for people in options.people or () for gpus in options.gpus]
    settings = recipe.load(options.recipe)
    for people, gpus, spot in requested or table:
        outcome, lower_bound = simulate(settings, people, gpus, 3600 * spot), plan.plan(settings).hours_on(gpus, people)
        print(
            f"{people:4d} people on {gpus:2d} GPUs" + (f", each machine lost after {spot:g} h" if spot else "")
            + f": {outcome.hours:.1f} h (magicid plan: {lower_bound:.1f} at least), GPUs busy {outcome.busy:.0%}, "
            f"first adapters after {outcome.first:.1f} h, a wave begins every {outcome.between:.1f} h",
            flush=True,
        )  # fmt: skip


if __name__ == "__main__":
    main()
