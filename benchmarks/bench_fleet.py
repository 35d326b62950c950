"""Simulates how long a run takes on a number of GPUs, and how long people who enrol at random times wait.

    python -m benchmarks.bench_fleet [--people 800] [--gpus 64] [--spot 12] [--recipe hunyuan-480p]
    python -m benchmarks.bench_fleet --arrivals 3
    python -m benchmarks.bench_fleet --alone --recipe wan-480p

Add --no-spread to any of them to simulate `fleet.spread = false`. With --save alone, the program stores the waiting
times for `make docs`, which would take too long to simulate them itself.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
from dataclasses import asdict, dataclass
from itertools import accumulate
from pathlib import Path

from benchmarks.simulated_run import simulate, simulate_arrivals
from benchmarks.simulated_times import transformer_plan
from magicid import recipe
from magicid.operations.planning import plan
from magicid.recipe import Recipe

BATCHES = [(800, 64, 0.0), (200, 64, 0.0), (200, 64, 12.0), *((20, gpus, 0.0) for gpus in (8, 4, 3, 2, 1))]
"""People, GPUs, and the mean hours until a machine is lost (0 means never)."""
ENROLMENTS = 200
ARRIVAL_CASES = [  # recipe, GPUs and load
    ("wan-480p", 64, 0.1), ("wan-480p", 64, 0.55), ("wan-480p", 8, 0.27), ("wan-480p", 8, 0.5), ("wan22-5b", 8, 0.5),
]  # fmt: skip
SAVED_WAITS = Path(__file__).with_name("waiting_times.json")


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


def waits(recipe_name: str, gpus: int, load: float, seed: int = 1, *, spread: bool = True) -> Waits:
    """Simulate `ENROLMENTS` enrolments (a Poisson process) that, by `magicid plan`, need `load` of the GPUs' time."""
    settings = recipe.load(recipe_name, {"fleet.spread": spread})
    chance = random.Random(seed)
    gap_s = 3600 * transformer_plan(settings).hours_on(1, 100) / 100 / gpus / load
    arrivals = accumulate((chance.expovariate(1 / gap_s) for _ in range(ENROLMENTS - 1)), initial=0.0)
    outcome = simulate_arrivals(settings, list(arrivals), gpus)
    hours = outcome.to_adapter
    alone = simulate(settings, 1, gpus).first
    return Waits(alone, statistics.median(hours), statistics.quantiles(hours, n=20)[-1], outcome.busy)


def save_waits() -> None:
    """Simulate each of `ARRIVAL_CASES` with and without `fleet.spread`, and write `SAVED_WAITS`."""
    cases = {str(case): [asdict(waits(*case, spread=spread)) for spread in (True, False)] for case in ARRIVAL_CASES}
    SAVED_WAITS.write_text(json.dumps(cases, indent=2) + "\n")


def saved_waits(recipe_name: str, gpus: int, load: float) -> list[Waits]:
    """Return the stored results for one of `ARRIVAL_CASES`, with and without `fleet.spread`."""
    return [Waits(**fields) for fields in json.loads(SAVED_WAITS.read_text())[str((recipe_name, gpus, load))]]


def print_waits(sequences: int, *, spread: bool = True) -> None:
    """Print the waiting times of `ARRIVAL_CASES` for the first sequence of arrivals, and the ratio for all of them."""
    for name, gpus, load in ARRIVAL_CASES:
        results = [waits(name, gpus, load, seed, spread=spread) for seed in range(1, sequences + 1)]
        first = results[0]
        slow = ", ".join(f"{result.p95:.2f}" for result in results)
        ratios = ", ".join(f"{result.ratio:.2f}" for result in results)
        print(
            f"{name}, {gpus} GPUs, {first.busy:.0%} busy: alone {first.alone:.2f} h, median {first.median:.2f} h, "
            f"95th percentile by seed: {slow} h; ratio: {ratios}",
            flush=True,
        )


def print_alone(settings: Recipe) -> None:
    """Print the minutes until one person's adapter is published on an idle cluster."""
    for gpus in (1, 2, 4, 8, 16, 64):
        minutes = [60 * simulate_arrivals(settings, [0.0], gpus, seed=seed).first for seed in range(20)]
        print(
            f"{gpus:2d} GPUs: {minutes[0]:.1f} min with the default seed; "
            f"{len(minutes)} seeds: mean {statistics.fmean(minutes):.1f}, {min(minutes):.1f} to {max(minutes):.1f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--people", type=int, nargs="*", help="default: the table of docs/benchmarks.md")
    parser.add_argument("--gpus", type=int, nargs="*", default=[64])
    parser.add_argument("--spot", type=float, default=0.0, help="hours until a machine is lost, on average")
    parser.add_argument("--recipe", default="hunyuan-480p")
    parser.add_argument("--arrivals", type=int, metavar="N", help="instead, simulate N random sequences of enrolments")
    parser.add_argument("--alone", action="store_true", help="instead, simulate one person on idle clusters")
    parser.add_argument("--no-spread", dest="spread", action="store_false", help="lend no idle GPUs")
    parser.add_argument("--save", action="store_true", help="instead, store the manual's waiting times")
    options = parser.parse_args()
    if options.save:
        save_waits()
        return
    settings = recipe.load(options.recipe, {"fleet.spread": options.spread})
    if options.alone:
        print_alone(settings)
        return
    if options.arrivals:
        print_waits(options.arrivals, spread=options.spread)
        return
    requested = [(people, gpus, options.spot) for people in options.people or () for gpus in options.gpus]
    for people, gpus, spot in requested or BATCHES:
        outcome = simulate(settings, people, gpus, 3600 * spot)
        lower_bound = plan.plan(settings).hours_on(gpus, people)
        print(
            f"{people:4d} people on {gpus:2d} GPUs"
            + (f", each machine lost after {spot:g} h" if spot else "")
            + f": {outcome.hours:.1f} h (magicid plan: {lower_bound:.1f} at least), GPUs busy {outcome.busy:.0%}, "
            f"first adapters after {outcome.first:.1f} h, a wave begins every {outcome.between:.1f} h",
            flush=True,
        )


if __name__ == "__main__":
    main()
