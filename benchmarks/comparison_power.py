"""Simulates the false winners of `magicid compare`, and the differences that it detects.

python benchmarks/comparison_power.py
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import numpy as np

from magicid.evaluation._comparison import compared, sides, statistics
from magicid.evaluation.report.comparison import sign
from magicid.utils.markdown import table

ABLATIONS = Path(__file__).parents[1] / "docs" / "results" / "dev-parts.parquet"
METHODS = ("hpo", "no_face_loss", "no_colour_loss", "no_motion_guidance", "no_pairs")
CLIPS = 12
TRIALS = 4000
CLIP_SHARE = 0.25  # The share of a person's variance that comes from the noise of their clips.


def noise(rng: np.random.Generator, people: int) -> np.ndarray:
    """Draw values (people, CLIPS) whose mean per person is standard normal."""
    own = rng.normal(0, np.sqrt(1 - CLIP_SHARE), (people, 1))
    return own + rng.normal(0, np.sqrt(CLIP_SHARE * CLIPS), (people, CLIPS))


def false_winners(trials: int = TRIALS, people: int = 5, variants: int = 4) -> float:
    """Return the share of comparisons with any winner, in the worst case: independent measures and no clip noise."""
    rng = np.random.default_rng(0)
    wrong = np.zeros(trials, bool)
    for trial in range(trials):
        for measure in statistics.ERROR_RATES:
            baseline, *others = rng.normal(size=(1 + variants, people, 1))
            found = (statistics.interval(other - baseline, statistics.level(measure, variants)) for other in others)
            wrong[trial] |= any(map(sign, found))
    return float(wrong.mean())


@cache
def detectable(people: int, level: float) -> float:
    """Return the difference that is found with the chance `statistics.POWER`, in people's standard deviations."""
    rng = np.random.default_rng(0)
    lows = np.array([statistics.interval(noise(rng, people).tolist(), level).low for _ in range(TRIALS)])
    return -float(np.quantile(lows, 1 - statistics.POWER))  # A true difference shifts every interval by itself.


def main() -> None:
    """Print the table of docs/reference/comparison.md."""
    ablations = compared.compare(sides.read([f"{ABLATIONS}@{method}" for method in METHODS])).differences.values()
    designs = [(people, variants) for variants in (1, 4) for people in (5, 10)]
    lines = []
    for measure in statistics.ERROR_RATES:
        found = [ablation[measure] for ablation in ablations]
        if not found[0].interval:  # These clips have no colours.
            continue
        spread = np.sqrt(np.mean([np.var(list(each.by_person.values()), ddof=1) for each in found]))
        sizes = [spread * detectable(people, statistics.level(measure, variants)) for people, variants in designs]
        lines.append([measure, *(f"{value:.2f}" for value in (found[0].baseline, spread, *sizes))])
    headers = [f"{people} people, {variants} variant{'s' * (variants > 1)}" for people, variants in designs]
    print(table(["Measure", "Baseline", "Standard deviation", *headers], lines))
    print(f"Comparisons with a false winner: {false_winners():.1%} of {TRIALS}")


if __name__ == "__main__":
    main()
