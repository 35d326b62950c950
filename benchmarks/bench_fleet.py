"""How long a run takes on so many GPUs, and how busy it keeps them, on a clock that jumps.

    python benchmarks/bench_fleet.py [--people 800] [--gpus 64] [--spot 12] [--recipe hunyuan-480p]

Real: who is next, how large waves are and how many at once (`ray_jobs/waves.py`), the recipe's shares of GPUs, and the
pools' sizes. Simulated: GPUs, in machines of eight; a process asks for its share of one, loads its model, works
until its stage has nothing left, and goes. `magicid plan` counts the seconds of clips and steps; the others are assumed
below. CPUs, and what Ray itself costs, are left out.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import selectors
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from typing import Any

from magicid import recipe
from magicid.people.manifests import ManifestRow
from magicid.planning import plan
from magicid.recipe import Recipe
from magicid.recipe.needed import needs_base
from magicid.runs import ledger
from magicid.runs.ledger import Record
from ray_jobs.clips.layout import BLOCKS_PER_SCORER
from ray_jobs.clips.passes import CLIPS_PER_BLOCK
from ray_jobs.waves import next_wave, wave_size, waves_at_once

# Assumed, not measured. Seconds, but for the photos.
START_S, READ_GIB_S = 30.0, 0.25  # a process reads its weights so fast, after it has started
DECODED_S, PHOTO_CLIP_S, KEPT_S = 10.0, 5.0, 2.0  # a clip is decoded; a photo's is encoded; each is written
SCORED_S = 20.0  # a clip by all scorers
PHOTOS = 10
STAGE_S = 40.0  # until a stage's processes are asked for, and after its last one
AWAY_S = 3600.0  # until a lost machine is replaced
SPREAD = 0.1  # each piece of work takes up to that much more or less
PER_MACHINE = 8

Card = tuple[int, int]  # machine and number


class Clock(asyncio.SelectorEventLoop):
    """An event loop whose time jumps to whatever comes next."""

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_Jumps(self))
        self._clock_resolution = 1e-6  # of a sum of floats after weeks

    def time(self) -> float:
        """Simulated seconds."""
        return self.now


class _Jumps(selectors.DefaultSelector):
    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("everybody waits for somebody")
        self._clock.now += max(0.0, timeout)
        return super().select(0)


@dataclass(eq=False)
class Pool:
    """Processes that do one kind of work until none is left; what a lost one had in hand is done again."""

    share: float  # of a GPU
    load_s: float
    size: int
    todo: deque[Any]
    work: Callable[[Any], Awaitable[None]]
    running: int = 0
    empty: asyncio.Event = field(default_factory=asyncio.Event)


class Cards:
    """GPUs that processes have shares of. Who asked first gets what is free, where it has enough."""

    def __init__(self, gpus: int) -> None:
        self.free: dict[Card, float] = {divmod(number, PER_MACHINE): 1.0 for number in range(gpus)}
        self._pools: list[Pool] = []
        self._on: dict[asyncio.Task[None], Card] = {}

    async def run(self, pool: Pool) -> None:
        """Until all is done."""
        self._pools.append(pool)
        self._give()
        await pool.empty.wait()
        self._pools.remove(pool)

    def _give(self) -> None:
        for pool in self._pools:
            while pool.todo and pool.running < pool.size:
                fits = [(free, card) for card, free in self.free.items() if free > pool.share - 1e-6]
                if not fits:
                    break
                card = min(fits)[1]
                self.free[card] -= pool.share
                pool.running += 1
                self._on[asyncio.create_task(self._process(pool, card))] = card

    async def _process(self, pool: Pool, card: Card) -> None:
        try:
            await asyncio.sleep(pool.load_s)
            while pool.todo:
                piece = pool.todo.popleft()
                try:
                    await pool.work(piece)
                except asyncio.CancelledError:
                    pool.todo.appendleft(piece)
                    raise
        finally:
            self._on.pop(asyncio.current_task(), None)  # type: ignore[arg-type]
            pool.running -= 1
            if card in self.free:
                self.free[card] += pool.share
            if not pool.todo and not pool.running:
                pool.empty.set()
            self._give()

    async def come_and_go(self, machine: int, stays_s: float, chance: random.Random) -> None:
        """Lose a machine without notice after `stays_s` on average, and get another one, again and again."""
        while True:
            await asyncio.sleep(chance.expovariate(1 / stays_s))
            lost = [card for card in self.free if card[0] == machine]
            for card in lost:
                del self.free[card]
            for task in [task for task, card in self._on.items() if card in lost]:
                task.cancel()
            await asyncio.sleep(chance.expovariate(1 / AWAY_S))
            self.free |= dict.fromkeys(lost, 1.0)
            self._give()


@dataclass
class Outcome:
    """Hours until the last adapter and the first ones, and between two waves; the part of the GPUs' time at work."""

    hours: float
    first: float
    between: float
    busy: float
    adapters: int


class Simulation:
    """A run for so many people."""

    def __init__(self, settings: Recipe, people: int, gpus: int, seed: int = 0) -> None:
        self.recipe, self.gpus, self.cards, self.chance = settings, gpus, Cards(gpus), random.Random(seed)
        planned = plan.plan(settings)
        seconds = planned.person_seconds()
        self.clip_s = planned.clip_seconds() + DECODED_S
        self.step_s = {"sft": seconds[plan.SFT] / settings.sft.steps, "hpo": seconds[plan.HPO] / settings.hpo.steps}
        weights = (planned.memory[name].weights for name in ("a generator of clips", "a training worker"))
        self.load_generator_s, self.load_trainer_s = (START_S + gib / READ_GIB_S for gib in weights)
        self.rows = [ManifestRow(f"p{number}", []) for number in range(people)]
        self.records = {row.id: Record(row.id, row.owner) for row in self.rows}
        self.worked, self.begun, self.ended = 0.0, list[float](), list[float]()

    async def run(self, spot_s: float = 0.0) -> Outcome:
        """Until the last person is done; machines stay for `spot_s` on average, 0: for ever."""
        now, waves = asyncio.get_running_loop().time, set[asyncio.Task[None]]()
        machines = {machine for machine, _ in self.cards.free} if spot_s else ()
        changes = [asyncio.create_task(self.cards.come_and_go(one, spot_s, self.chance)) for one in machines]
        while True:
            while len(waves) < waves_at_once(self.gpus):
                size = wave_size(self.recipe, self.gpus)
                if not (rows := next_wave(self.rows, self.records, self.recipe.fleet, size, now())):
                    break
                for row in rows:
                    self.records[row.id] = replace(self.records[row.id], state=ledger.RUNNING, began=now())
                waves.add(asyncio.create_task(self._wave(rows, first=not self.begun)))
                self.begun.append(now())
            if not waves:
                break
            over, waves = await asyncio.wait(waves, return_when=asyncio.FIRST_COMPLETED)
            for wave in over:
                wave.result()
        for change in changes:
            change.cancel()
        between = (self.begun[-1] - self.begun[0]) / max(1, len(self.begun) - waves_at_once(self.gpus))
        done = sum(record.state == ledger.DONE for record in self.records.values())
        return Outcome(
            now() / 3600, self.ended[0] / 3600, between / 3600, self.worked / self.gpus / now(), done
        )  # fmt: skip

    async def _wave(self, rows: list[ManifestRow], first: bool) -> None:
        """The stages of `ray_jobs/method.py`."""
        now, people = asyncio.get_running_loop().time, len(rows)
        own, each, table = self.recipe, self.recipe.repository, self.recipe.evaluation.clips
        base = (each.base_clips * needs_base(own.selection) + table) * first  # once for a class word
        await self._clips(base, people * PHOTOS)
        await self._train("sft", people)
        await self._clips(people * each.trained_clips)
        await self._train("hpo", people)
        candidates = math.ceil(own.hpo.steps / own.hpo.validate_every) * own.hpo.validation_clips
        await self._clips(people * (candidates + table))
        await self._clips(people * table)
        for row in rows:
            self.records[row.id] = replace(self.records[row.id], state=ledger.DONE, ended=now())
        self.ended.append(now())

    async def _clips(self, clips: int, photos: int = 0) -> None:
        """Generators, and scorers that are there as long as they are."""
        seconds = [self.clip_s] * clips + [PHOTO_CLIP_S] * photos
        blocks = deque(seconds[at : at + CLIPS_PER_BLOCK] for at in range(0, len(seconds), CLIPS_PER_BLOCK))
        resources, made = self.recipe.resources, asyncio.Event()

        async def make(block: list[float]) -> None:
            while block:
                await self._work(block[0], KEPT_S)
                block.pop()

        async def score(_: int) -> None:
            await made.wait()
            await asyncio.sleep(SCORED_S * CLIPS_PER_BLOCK)

        sets = math.ceil(min(len(blocks), self.gpus) / BLOCKS_PER_SCORER)
        share = resources.motion.gpus + resources.semantics.gpus + 2 * resources.identity.gpus
        scorers = Pool(share, START_S, sets, deque(range(sets)), score)
        scored = asyncio.create_task(self.cards.run(scorers))
        await self.cards.run(Pool(resources.generator.gpus, self.load_generator_s, len(blocks), blocks, make))
        made.set()
        await scored
        await asyncio.sleep(STAGE_S)

    async def _train(self, stage: str, people: int) -> None:
        """A trainer for each person where there is room; a lost one goes on from its checkpoint."""
        steps, every = getattr(self.recipe, stage).steps, self.recipe.trainer.checkpoint_every
        left = deque([steps] for _ in range(people))

        async def train(person: list[int]) -> None:
            while person[0]:
                part = min(every, person[0])
                await self._work(part * self.step_s[stage])
                person[0] -= part

        await self.cards.run(Pool(1.0, self.load_trainer_s, people, left, train))
        await asyncio.sleep(STAGE_S)

    async def _work(self, seconds: float, beside: float = 0.0) -> None:
        took = seconds * self.chance.uniform(1 - SPREAD, 1 + SPREAD)
        await asyncio.sleep(took + beside)
        self.worked += took


def simulate(settings: Recipe, people: int, gpus: int, spot_s: float = 0.0) -> Outcome:
    """A run, on a clock of its own."""
    loop = Clock()
    try:
        work: Coroutine[Any, Any, Outcome] = Simulation(settings, people, gpus).run(spot_s)
        return loop.run_until_complete(work)
    finally:
        loop.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--people", type=int, nargs="*", help="default: the table of docs/fleet.md")
    parser.add_argument("--gpus", type=int, nargs="*", default=[64])
    parser.add_argument("--spot", type=float, default=0.0, help="hours until a machine is lost, on average")
    parser.add_argument("--recipe", default="hunyuan-480p")
    options = parser.parse_args()
    table = [(800, 64, 0.0), (200, 64, 0.0), (200, 64, 12.0), *((20, gpus, 0.0) for gpus in (1, 2, 3, 4, 8))]
    asked = [(people, gpus, options.spot) for people in options.people or () for gpus in options.gpus]
    settings = recipe.load(options.recipe)
    for people, gpus, spot in asked or table:
        found, least = simulate(settings, people, gpus, 3600 * spot), plan.plan(settings).hours_on(gpus, people)
        print(
            f"{people:4d} people on {gpus:2d} GPUs" + (f", each machine lost after {spot:g} h" if spot else "")
            + f": {found.hours:.1f} h (magicid plan: {least:.1f} at least), GPUs at work {found.busy:.0%}, "
            f"first adapters after {found.first:.1f} h, a wave begins every {found.between:.1f} h",
            flush=True,
        )  # fmt: skip


if __name__ == "__main__":
    main()
