"""Simulates how often a pilot recommends a cheaper variant that equals the default, or that loses one margin.

python benchmarks/pilot_power.py
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np

from magicid.evaluation import results
from magicid.evaluation._comparison import comparability, differences
from magicid.evaluation._comparison.compared import Comparison
from magicid.evaluation._comparison.margins import DEFAULT_MARGINS
from magicid.evaluation._comparison.measures import METRICS, direction
from magicid.evaluation._comparison.sides import PersonCost, Side
from magicid.operations._pilot import recommendation
from magicid.schema import MetricRow
from magicid.utils.markdown import table

RESULTS = Path(__file__).parents[1] / "docs" / "results"
CLIPS = 12
TRIALS = 1000
VARIANTS = 5
SIMULATED = ("likeness", "motion", "jitter", "prompt")  # The stored pairs have no colours.
ABLATIONS = ("no_face_loss", "no_colour_loss", "no_motion_guidance", "no_pairs")
SOURCES = {
    "No preference pairs": [(("dev-parts", "hpo", 0), ("dev-parts", "no_pairs", 0))],
    "A shorter SFT": [(("sft-lengths", "hpo_after_150", 0), ("sft-lengths", "hpo_after_50", 0))],
    "Four ablations, pooled": [(("dev-parts", "hpo", 0), ("dev-parts", method, 0)) for method in ABLATIONS],
    "Another seed, with an older recipe": [(("test-captions", "hpo", 0), ("test-captions", "hpo", 1))],
}
"""The stored pairs that supply the variances. Each side is a file, a method and a training seed."""


@dataclass(frozen=True)
class Spread:
    """A measure's baseline, and the standard deviations of its differences between people and between their clips."""

    baseline: float
    people: float
    clips: float


@cache
def stored_rows(file: str) -> list[MetricRow]:
    """Read a file of docs/results."""
    return results.of_usual_length(results.read([str(RESULTS / f"{file}.parquet")]))


def stored_side(file: str, method: str, train_seed: int = 0) -> Side:
    """Return the first `CLIPS` clips per person of a method's last step."""
    rows = results.last_steps(
        [row for row in stored_rows(file) if (row.method, row.train_seed) == (method, train_seed)]
    )
    seeds = sorted({row.seed for row in rows})[:CLIPS]
    return Side(method, [row for row in rows if row.seed in seeds])


@cache
def spread(source: str, measure: str) -> Spread:
    """Estimate a measure's variances from the stored pairs of a source."""
    estimates = []
    for baseline, side in SOURCES[source]:
        pairs = comparability.pairs(stored_side(*baseline), stored_side(*side))
        _, values = differences.paired_values(pairs, measure)
        before, after = np.array(list(values.values())).transpose(2, 0, 1)
        change = after - before
        estimates.append([before.mean(), change.mean(axis=1).var(ddof=1), change.var(axis=1, ddof=1).mean()])
    mean, between, within = np.mean(estimates, axis=0)
    return Spread(mean, np.sqrt(max(0, between - within / CLIPS)), np.sqrt(within))


def recommended_share(source: str, losing: str = "", people: int = 5, trials: int = TRIALS) -> float:
    """Return the share of pilots that recommend a cheaper variant. It loses the margin of the measure `losing`."""
    rng = np.random.default_rng(0)
    default = Side("default", [], cost=PersonCost(2.0, "hours"))
    cheaper = replace(default, name="cheaper", cost=PersonCost(1.0, "hours"))
    recommended = 0
    for _ in range(trials):
        found = {}
        for measure in SIMULATED:
            stored = spread(source, measure)
            margin = DEFAULT_MARGINS[measure]
            loss = direction(measure) * margin.absolute(stored.baseline) if measure == losing else 0.0
            means = rng.normal(stored.baseline - loss, stored.people, (people, 1))
            clips = rng.normal(means, stored.clips, (people, CLIPS)).tolist()
            values = {str(person): [(stored.baseline, value) for value in own] for person, own in enumerate(clips)}
            found[measure] = differences.of_values(values, measure, METRICS[measure][0], VARIANTS, margin)
        recommended += recommendation.choose(Comparison([default, cheaper], {cheaper.name: found}, [])) is cheaper
    return recommended / trials


def main() -> None:
    """Print the last table of docs/reference/comparison.md."""
    lines = []
    for source in SOURCES:
        likeness = spread(source, "likeness")
        deviation = np.hypot(likeness.people, likeness.clips / np.sqrt(CLIPS))
        equal = [f"{recommended_share(source, people=people):.0%}" for people in (5, 10)]
        harmful = max(recommended_share(source, losing) for losing in SIMULATED)
        lines.append([source, f"{deviation:.3f}", *equal, f"{harmful:.1%}"])
    headers = [
        "Variances from",
        "Deviation of likeness",
        "Equal, 5 people",
        "Equal, 10 people",
        "Loses a margin, 5 people",
    ]
    print(table(headers, lines))


if __name__ == "__main__":
    main()
