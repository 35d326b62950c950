"""Decides when the next wave starts and chooses its members. A wave is a group of people that is trained together.

A *slot* is the group of workers that trains one person at a time. An *owner* is the customer (tenant) to whom a person
belongs, and `Fleet` is the section of the run's settings that has the owners' weights and quotas.

All functions are pure, so the job (`wave_loop.py`) and its simulation (`benchmarks/simulated_run.py`) share them.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from statistics import fmean

from magicid.operations.planning import _large_waves as large_waves
from magicid.people.manifests import ManifestRow
from magicid.recipe import Fleet, Recipe
from magicid.runs import ledger
from magicid.runs.ledger import Record

CPU_WAVE_SIZE = 16  # large, because without GPUs starting each stage's processes dominates the cost


def is_training(record: Record) -> bool:
    """Return whether an identity has started and is not yet published. Only such identities take up room."""
    return record.state == ledger.RUNNING and record.stage != "evaluation"


def room(recipe: Recipe, gpus: float, waves: Sequence[int]) -> int:
    """Return how many waiting people may start now, as one new ordinary wave.

    Beyond `waves_at_once`, a further wave starts as long as everyone in training has a slot. Its people may find none.
    Their pending requests then make an autoscaler add GPUs, which makes room for the next wave. On a full cluster,
    people gather into larger waves, which load the models less often.

    Args:
        gpus: the GPUs that the cluster has now, busy or not.
        waves: for each running ordinary wave, how many of its people are still in training.
    """
    people = sum(waves)
    if len(waves) >= waves_at_once(gpus) and not (gpus and people <= slots(recipe, gpus)):
        return 0
    size = wave_size(recipe, gpus)
    window = recipe.fleet.window
    return max(0, min(size, window - people)) if window else size


def waves_at_once(gpus: float) -> int:
    """Return how many waves run concurrently however large they are: 2 with more than one GPU, and otherwise 1.

    With two waves, one can train while the other generates clips.
    """
    return 2 if gpus > 1 else 1


def wave_size(recipe: Recipe, gpus: float) -> int:
    """Return the largest number of people in an ordinary wave. `backlog.py` forms larger ones.

    With GPUs, this is as many as the cluster can train at once, but at least four. Smaller waves would load the models
    too often, and larger waves would deliver their adapters late. Without GPUs, the size is fixed. If `fleet.window`
    limits the number of identities in training, that limit is divided by `waves_at_once` instead.
    """
    size = max(large_waves.SMALLEST_WAVE, slots(recipe, gpus)) if gpus else CPU_WAVE_SIZE
    return math.ceil(recipe.fleet.window / waves_at_once(gpus)) or size


def gpus_beside_a_wave(recipe: Recipe, gpus: float) -> int:
    """Return the GPUs that an evaluation may use beside a wave, which keeps half, and enough to train one person."""
    return max(0, int(min(gpus / 2, gpus - slot_gpus(recipe))))


def take_turns(recipe: Recipe, gpus: float) -> bool:
    """Return whether the cluster is too small to run an evaluation beside a wave."""
    return gpus_beside_a_wave(recipe, gpus) == 0


def slots(recipe: Recipe, gpus: float) -> int:
    """Return how many people can train at once on this many GPUs."""
    return int(gpus / slot_gpus(recipe))


def slot_gpus(recipe: Recipe) -> float:
    """Return the GPUs that one person's training takes."""
    return recipe.resources.workers_per_slot * (recipe.resources.worker_gpus or 1.0)


def next_wave(
    rows: Iterable[ManifestRow], records: Mapping[str, Record], fleet: Fleet, size: int, now: float
) -> list[ManifestRow]:
    """Return up to `size` waiting identities in the order in which they should start; empty if none may start.

    Mark the returned identities as `running` before the next call, so that they count towards the quotas. Identities
    that an earlier driver left unfinished must be reset to `waiting`; they go first.

    Owners share the cluster by weight over the whole run, using start-time fair queueing replayed from the ledger.
    Each identity advances its owner's virtual time by cost / weight, and the owner with the lowest virtual time is
    next. An owner that returns after a pause starts at the current virtual time, so it cannot save up credit.

    Args:
        records: the ledger records of all identities of the run, including those of `rows`.
        now: the current time in Unix seconds.
    """
    waiting: defaultdict[str, list[ManifestRow]] = defaultdict(list)
    for row in rows:
        if records[row.id].state == ledger.WAITING:
            waiting[row.owner].append(row)
    for queue in waiting.values():
        queue.sort(key=lambda row: _order_within_owner(row, records[row.id], fleet, now), reverse=True)
    running = Counter(record.owner for record in records.values() if is_training(record))
    cost = _cost_estimator(records.values())
    virtual_time: defaultdict[str, float] = defaultdict(float)  # the start tag of each owner's next identity
    start_times = list[float]()  # in real time
    clock = [0.0]  # the highest start tag until each of those times

    def virtual_start(record: Record) -> float:
        return max(virtual_time[record.owner], clock[bisect_left(start_times, record.arrived)])

    def charge(record: Record) -> float:
        start_tag = virtual_start(record)
        virtual_time[record.owner] = start_tag + cost(record) / fleet.weights.get(record.owner, 1.0)
        return start_tag

    past = [(record.began, record) for record in records.values() if record.began and record.state != ledger.WAITING]
    for when, record in sorted(past, key=lambda entry: entry[0]):
        clock.append(max(clock[-1], charge(record)))
        start_times.append(when)

    def owner_order(owner: str) -> tuple[float, float]:
        first = records[waiting[owner][-1].id]
        return virtual_start(first), first.arrived

    wave: list[ManifestRow] = []
    while len(wave) < size:
        ready = [name for name, queue in waiting.items() if queue and running[name] < fleet.quotas.get(name, math.inf)]
        if not ready:
            break
        owner = min(ready, key=owner_order)
        wave.append(waiting[owner].pop())
        charge(records[wave[-1].id])
        running[owner] += 1
    return wave


def _order_within_owner(row: ManifestRow, record: Record, fleet: Fleet, now: float) -> tuple[bool, float, float]:
    """Return the key that orders one tenant's waiting identities; the smallest key starts first.

    Resumed identities come first, followed by those whose deadline is near. The rest are ordered by arrival time, where
    each level of priority counts as `fleet.ageing_s` seconds of extra waiting.
    """
    deadline = math.inf if row.deadline is None else row.deadline
    near = deadline - fleet.deadline_lead_s <= now
    return record.began is None, deadline if near else math.inf, record.arrived - row.priority * fleet.ageing_s


def _cost_estimator(records: Collection[Record]) -> Callable[[Record], float]:
    """Return a function that gives an identity's cost in GPU-seconds (worker-seconds in a run without GPUs).

    For an identity that has ended, this is the measured cost. For any other identity, it is the mean cost of the same
    owner's finished identities. If the owner has none, the average of the other owners' means is used.
    """
    done: defaultdict[str, list[float]] = defaultdict(list)
    for record in records:
        if record.state == ledger.DONE and record.device_seconds:
            done[record.owner].append(record.device_seconds)
    owner_means = {owner: fmean(seconds) for owner, seconds in done.items()}
    overall_mean = fmean(owner_means.values()) if owner_means else 1.0

    def cost(record: Record) -> float:
        unfinished = record.state in (ledger.WAITING, ledger.RUNNING)
        return owner_means.get(record.owner, overall_mean) if unfinished else record.device_seconds

    return cost
