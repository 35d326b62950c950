"""Simulates people who enrol one by one, and prints how long they wait for their adapters.

    python -m benchmarks.bench_arrivals [--seeds 5]

People arrive at random (a Poisson process) in the simulation of `bench_fleet.py`, which uses the job's own rules for
starting waves and evaluations. Each time is compared with that of one person alone on the same cluster.
"""

from __future__ import annotations

import argparse
import random
import statistics
from dataclasses import dataclass
from itertools import accumulate

from benchmarks.bench_fleet import simulate, simulate_arrivals
from magicid import recipe
from magicid.planning import plan

PEOPLE = 200
# recipe, GPUs and load
CASES = [
    ("wan-480p", 64, 0.1),
    ("wan-480p", 64, 0.5),
    ("wan-480p", 8, 0.25),
    ("wan-480p", 8, 0.5),
    ("wan22-5b", 8, 0.5),
]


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
    """Simulate `PEOPLE` enrolments at a rate that, by `magicid plan`, uses the fraction `load` of the GPUs' time."""
    settings = recipe.load(recipe_name)
    chance = random.Random(seed)
    gap_s = 3600 * plan.plan(settings).hours_on(1, 100) / 100 / gpus / load
    arrivals = accumulate((chance.expovariate(1 / gap_s) for _ in range(PEOPLE - 1)), initial=0.0)
    outcome = simulate_arrivals(settings, list(arrivals), gpus)
    hours = outcome.to_adapter
    alone = simulate(settings, 1, gpus).first
    return Waits(alone, statistics.median(hours), statistics.quantiles(hours, n=20)[-1], outcome.busy)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1, help="the number of random sequences of arrivals for each case")
    seeds = range(1, parser.parse_args().seeds + 1)
    for name, gpus, load in CASES:
        results = [waits(name, gpus, load, seed) for seed in seeds]
        first = results[0]
        ratios = ", ".join(f"{result.ratio:.2f}" for result in results)
        print(
            f"{name}, {gpus} GPUs, {first.busy:.0%} busy: alone {first.alone:.2f} h, median {first.median:.2f} h, "
            f"95th percentile {first.p95:.2f} h; ratio by seed: {ratios}",
            flush=True,
        )


if __name__ == "__main__":
    main()
