"""Chooses the variant for the full run, and says beforehand what a pilot of this size can decide.

A pilot tries variants of a recipe on a few people, before the full run trains everyone. Each variant's results are a
`Side`, and the baseline is the unchanged recipe, `default`. A variant is no worse if each measure is shown to drop by
less than its margin, which is the largest acceptable drop.
"""

from __future__ import annotations

import math

from magicid.evaluation._comparison import statistics
from magicid.evaluation._comparison.compared import Advice, Comparison
from magicid.evaluation._comparison.differences import BETTER, CANNOT_TELL
from magicid.evaluation._comparison.margins import Margins
from magicid.evaluation._comparison.sides import Side

LIKENESS_DEVIATIONS = (0.03, 0.05)
"""The standard deviation of a person's difference after a mild and a drastic change (benchmarks/pilot_power.py)."""
_LEAST_SAVING = 0.02  # The estimates cannot resolve a smaller share of the cost.


def outlook(people: int, variants: int, margins: Margins) -> str:
    """Describe what this many people can decide, with `variants` variants beside the default."""
    if people < 2:
        return (
            "One person gives no interval, so this pilot can only recommend default. "
            f"Use at least {statistics.ENOUGH_PEOPLE} people."
        )
    likeness = margins["likeness"]
    chances = sorted(min(0.99, statistics.power(likeness.value, each, people)) for each in LIKENESS_DEVIATIONS)
    detected = statistics.detectable(people, (1 - statistics.level("likeness", variants)) / 2)
    gains = [detected * each for each in LIKENESS_DEVIATIONS]
    motion_deviation = margins["motion"].value / statistics.detectable(people, statistics.MARGIN_ERROR_RATE)
    sentences = [
        f"With {people} people, an equal variant has an estimated chance of {_range(chances, '.0%')} to be shown no "
        f"worse in likeness (margin {likeness}).",
        f"A gain needs about {_range(gains, '.2g')} to be shown." if max(gains) < 1 else "A gain can hardly be shown.",
        "These figures come from cartoons, and real people may vary more.",
        f"A variant must also pass the other measures: motion (margin {margins['motion']}) is usually decided if its "
        f"change varies between people by at most {motion_deviation:.0f}%.",
    ]
    if people < statistics.ENOUGH_PEOPLE:
        sentences.append(f"Use at least {statistics.ENOUGH_PEOPLE} people, or expect an inconclusive result.")
    return " ".join(sentences)


def _range(values: list[float], spec: str) -> str:
    return " to ".join(dict.fromkeys(format(value, spec) for value in values))


def choose(comparison: Comparison) -> Side:
    """Return a better variant, or else the cheapest that is no worse, or else the baseline.

    Among better variants, a gain in an earlier measure wins, and then the lower cost.
    """
    baseline, *others = comparison.sides

    def is_worthwhile(side: Side) -> bool:
        conclusion = comparison.conclusion(side)
        return conclusion.outcome == BETTER or (conclusion.is_acceptable and _saving(baseline, side) >= _LEAST_SAVING)

    def rank(side: Side) -> tuple[list[bool], float]:
        lacks_gain = [found.outcome != BETTER for found in comparison.differences[side.name].values()]
        return lacks_gain, side.cost.amount if side.cost else math.inf

    return min(filter(is_worthwhile, others), key=rank, default=baseline)


def advise(comparison: Comparison, chosen: Side, recipe_file: str, command: str) -> Advice:
    """Explain the result of `choose`. `command` starts the full run with `recipe_file`."""
    baseline, *others = comparison.sides
    if chosen is baseline:
        sentences = ["No variant was shown to be better, or to be cheaper and no worse. No setting changes."]
    else:
        sentences = [f"It {comparison.conclusion(chosen).reason}.", f"It sets {', '.join(chosen.changes)}."]
    sentences.append(_describe_cost(baseline, chosen))
    for side in others:
        conclusion = comparison.conclusion(side)
        if conclusion.outcome == CANNOT_TELL:
            sentences.append(f"Inconclusive: {side.name} {conclusion.reason}.")
        elif conclusion.is_acceptable and chosen is not baseline and side is not chosen:
            sentences.append(f"{side.name} is also no worse. Before you combine the two, try them as one --variant.")
    fields = {"variant": chosen.name, "changes": chosen.changes, "recipe": recipe_file, "command": command}
    headline = f"Recommendation: {'keep' if chosen is baseline else 'use'} {chosen.name}"
    return Advice(headline, sentences, {"Next, with your full manifest": command}, fields)


def _saving(baseline: Side, side: Side) -> float:
    """Return the share of the baseline's cost that a side saves, or 0 if it is unknown."""
    if baseline.cost and side.cost and baseline.cost.unit == side.cost.unit:
        return 1 - side.cost.amount / baseline.cost.amount
    return 0.0


def _describe_cost(baseline: Side, chosen: Side) -> str:
    if not chosen.cost:
        return "The costs are unknown, because the model's size cannot be read."
    saving = round(_saving(baseline, chosen), 2)
    relative = f", {abs(saving):.0%} {'less' if saving > 0 else 'more'} than with {baseline.name}" if saving else ""
    excluded = " That leaves out loading, scoring and idle GPUs." if chosen.cost.unit == "H100-hours" else ""
    return f"Training and evaluating one person costs an estimated {chosen.cost}{relative}.{excluded}"
