"""Simulates time and a Ray cluster's GPUs for `simulated_run.py`.

A process requests its share of a GPU, loads its models, works until its stage has nothing left, and exits. As on Ray,
waiting generators and scorers (actors) get a free GPU before waiting trainers (placement groups). Each process goes to
the emptiest machine, which leaves the least room for token groups. Each trainer also has a controller, whose loss
interrupts it too. That is on a random machine, as it is on Ray when many trainers start together.
"""

from __future__ import annotations

import asyncio
import math
import random
import selectors
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

from magicid.operations.planning._pools import even_share

REPLACED_S = 3600.0  # until a lost machine is replaced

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
        return []  # The simulation has no files or sockets to poll.


@dataclass(eq=False)
class Pool:
    """Processes that do one kind of work until none is left.

    Attributes:
        share: the fraction of one GPU that each process holds.
        trains: the processes are trainers. They wait behind all actors, and the work of a lost trainer waits for its
            replacement, while any actor of a pool repeats that of a lost actor.
        label: the name under which `Gpus.uses` lists the processes.
        on_start: called whenever a process receives its GPU.
        gpus: the GPUs of each process, which are on one machine. More than one makes it a token group.
        first_result_at: when the first piece of work was finished.
    """

    share: float
    load_s: float
    size: int
    todo: deque[Any]
    work: Callable[[Any], Awaitable[None]]
    trains: bool = False
    label: str = ""
    on_start: Callable[[], None] = lambda: None
    gpus: int = 1
    running: int = 0
    first_result_at: float = math.inf
    interrupted: deque[Any] = field(default_factory=deque)
    finished: asyncio.Event = field(default_factory=asyncio.Event)
    loading: list[asyncio.Task[None]] = field(default_factory=list)

    def occupied_gpus(self) -> float:
        """Return the GPUs that one process takes, including the fraction in which no further one would fit."""
        return self.gpus * even_share(self.share)

    def unfinished(self) -> int:
        """Return the pieces of work that are waiting or running."""
        return len(self.todo) + len(self.interrupted) + self.running - len(self.loading)

    def missing(self) -> int:
        """Return the processes that wait for a GPU."""
        return max(0, min(self.size, self.unfinished()) - self.running)


class Use(NamedTuple):
    """A time in which some GPUs were held by a process, or were rented. Times are seconds."""

    label: str
    gpus: float
    start: float
    end: float


class Gpus:
    """GPUs of which processes hold shares, given out in the order that Ray uses.

    Args:
        hashing_s: the seconds for each file that a machine's processes must hash between them before they load.

    Attributes:
        loads: the number of processes that have been started.
        uses: the processes that have ended.
    """

    def __init__(self, gpus: int, per_machine: int = 8, hashing_s: Sequence[float] = ()) -> None:
        self._unhashed: defaultdict[int, list[float]] = defaultdict(lambda: list(hashing_s))
        self._hashed_at: defaultdict[int, float] = defaultdict(float)
        self.free: dict[Gpu, float] = {divmod(number, per_machine): 1.0 for number in range(gpus)}
        self._has_several_machines = gpus > per_machine
        self.loads = 0
        self.uses: list[Use] = []
        self._pools: list[Pool] = []
        self._on: dict[asyncio.Task[None], list[Gpu]] = {}
        self._controllers: dict[asyncio.Task[None], int] = {}  # the machine of each trainer's controller
        self._placement = random.Random(0)

    async def run(self, pool: Pool) -> None:
        """Return when the pool has done all its work."""
        self.start(pool)
        await pool.finished.wait()

    def start(self, pool: Pool) -> None:
        """Request the pool's processes. A token group that is lost is not replaced."""
        if self._has_several_machines:  # as in `ray_data.requested_gpus`
            pool.share = even_share(pool.share)
        self._pools.append(pool)
        self._schedule()

    def resize(self, pool: Pool, size: int) -> None:
        """Change a running pool's size. Surplus processes exit after their current piece of work."""
        if size != pool.size:
            pool.size = size
            self._schedule()

    async def use_cpus(self, gpus: int, seconds: float) -> None:
        """Work for some time on the CPUs that come with this many GPUs."""
        await asyncio.sleep(seconds)

    def available(self) -> int:
        """Return the sum of all free shares, rounded down."""
        return int(sum(self.free.values()) + 1e-6)

    def groups_with_room(self, gpus: int) -> int:
        """Return how many token groups of this size the free GPUs hold."""
        return sum(len(free) // gpus for free in self._with_room(1.0))

    def _with_room(self, share: float) -> list[list[Gpu]]:
        """Return each machine's GPUs of which this share is free."""
        fits = sorted(gpu for gpu, free in self.free.items() if free > share - 1e-6)
        return [list(gpus) for _, gpus in groupby(fits, key=lambda gpu: gpu[0])]

    def _schedule(self) -> None:
        for pool in sorted(self._pools, key=lambda pool: pool.trains):
            while pool.missing():
                emptiest: list[Gpu] = max(self._with_room(pool.share), key=len, default=[])
                if len(emptiest) < pool.gpus:
                    break
                gpus = sorted(emptiest, key=self.free.__getitem__)[: pool.gpus]
                for gpu in gpus:
                    self.free[gpu] -= pool.share
                pool.running += 1
                self.loads += len(gpus)
                pool.on_start()
                resumed = pool.interrupted.popleft() if pool.interrupted else None
                process = asyncio.create_task(self._process(pool, gpus, resumed))
                self._on[process] = gpus
                if resumed is None:
                    pool.loading.append(process)
                if pool.trains:
                    self._controllers[process] = self._placement.choice(list(self.free))[0]

    async def _process(self, pool: Pool, gpus: list[Gpu], piece: Any) -> None:
        process: Any = asyncio.current_task()
        now = asyncio.get_running_loop().time
        started = now()
        try:
            await self._hash_model(gpus)
            await asyncio.sleep(pool.load_s)
            if piece is None:
                pool.loading.remove(process)
            while piece is not None or (pool.todo and pool.running <= pool.size):
                piece = pool.todo.popleft() if piece is None else piece
                await pool.work(piece)
                pool.first_result_at = min(pool.first_result_at, now())
                piece = None
        finally:
            if piece is not None:
                (pool.interrupted if pool.trains else pool.todo).appendleft(piece)
            if process in pool.loading:
                pool.loading.remove(process)
            del self._on[process]
            self._controllers.pop(process, None)
            self.uses.append(Use(pool.label, pool.occupied_gpus(), started, now()))
            pool.running -= 1
            pool.size -= pool.gpus > 1
            for gpu in self.free.keys() & gpus:
                self.free[gpu] += pool.share
            if not (pool.running or (pool.size and (pool.todo or pool.interrupted))):
                self._pools.remove(pool)
                pool.finished.set()
            self._schedule()

    async def _hash_model(self, gpus: list[Gpu]) -> None:
        """Hash one of the machine's remaining files on each GPU's process, until all files are done."""
        machine = gpus[0][0]
        now = asyncio.get_running_loop().time
        while files := self._unhashed[machine]:
            seconds = max(files[: len(gpus)])
            del files[: len(gpus)]
            self._hashed_at[machine] = max(self._hashed_at[machine], now() + seconds)
            await asyncio.sleep(seconds)
        await asyncio.sleep(max(0.0, self._hashed_at[machine] - now()))

    def lose(self, machine: int) -> list[Gpu]:
        """Remove a machine, interrupt the processes whose GPUs or controllers it held, and return its GPUs."""
        lost = [gpu for gpu in self.free if gpu[0] == machine]
        for gpu in lost:
            del self.free[gpu]
        for process, gpus in self._on.items():
            if machine in (gpus[0][0], self._controllers.get(process)):
                process.cancel()
        return lost

    async def lose_and_replace(self, machine: int, stays_s: float, chance: random.Random) -> None:
        """Repeatedly lose a machine without notice, after `stays_s` on average, and get a replacement later."""
        while True:
            await asyncio.sleep(chance.expovariate(1 / stays_s))
            lost = self.lose(machine)
            await asyncio.sleep(chance.expovariate(1 / REPLACED_S))
            self._unhashed.pop(machine, None)
            self.free |= dict.fromkeys(lost, 1.0)
            self._schedule()
