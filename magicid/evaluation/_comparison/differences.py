"""Decides for each measure whether a side is better than the baseline, no worse, or worse.

A side is a set of measured clips, such as one run's. A measure is a quality such as likeness (face similarity) or
motion. Each paired difference is tested against zero, and against the margin, which is the largest acceptable loss.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

from magicid.evaluation._comparison import comparability, statistics
from magicid.evaluation._comparison.margins import Margin, Margins
from magicid.evaluation._comparison.measures import DISPLAY, METRICS, direction, value_of
from magicid.evaluation._comparison.sides import Side
from magicid.evaluation.cells import cell, number
from magicid.evaluation.intervals import Interval
from magicid.evaluation.report.comparison import sign
from magicid.schema import MetricRow

BETTER = "better"
NO_WORSE = "no worse"
WORSE = "worse"
CANNOT_TELL = "cannot tell"
HEADERS = ("result", "baseline", "difference [interval]", "bound", "margin", "gained")

PairedValues = dict[str, list[tuple[float, float]]]
"""The baseline's and the side's value in each clip, by person."""


@dataclass(frozen=True)
class MarginTest:
    """The test of non-inferiority in one measure.

    Attributes:
        margin: The difference at which a loss becomes too large. Its sign is that of a loss.
        bound, best_case: The one-sided bounds of the difference, towards a loss and towards a gain.
        slack: The distance by which the mean stays within the margin. It is negative beyond the margin.
        deviation: The standard deviation of one person's difference.
    """

    margin: float
    bound: float
    best_case: float
    slack: float
    deviation: float

    @property
    def is_decided(self) -> bool:
        """Whether both bounds lie on the same side of the margin."""
        return abs(self.slack) >= abs(self.best_case - self.bound) / 2

    @property
    def is_no_worse(self) -> bool:
        """Whether the bound excludes losing more than the margin."""
        return self.is_decided and self.slack >= 0


@dataclass(frozen=True)
class Difference:
    """One side minus the baseline in one measure, in the unit of `metric`.

    Attributes:
        against_zero: The result without the margin: "better", "worse", "cannot tell", or, without an interval,
            "not measured" or "not comparable".
        baseline: The baseline's mean over the paired clips, with equal weight for each person.
        gained: The number of people whose own mean is better than in the baseline.
        margin_test: It is None with fewer than two people.
    """

    against_zero: str
    metric: str | None = None
    interval: Interval | None = None
    level: float | None = None
    baseline: float | None = None
    gained: int = 0
    by_person: dict[str, float] = field(default_factory=dict)
    margin_test: MarginTest | None = None

    @property
    def outcome(self) -> str:
        """The result of both tests. A certain loss that stays within the margin is "no worse"."""
        if self.against_zero == BETTER or not (self.margin_test and self.margin_test.is_decided):
            return self.against_zero
        return NO_WORSE if self.margin_test.is_no_worse else WORSE

    @property
    def digits(self) -> int:
        """The number of decimals to show."""
        return DISPLAY[self.metric].digits if self.metric else 0

    @property
    def cells(self) -> tuple[str, ...]:
        """The texts under `HEADERS`."""
        test = self.margin_test
        return (
            self.outcome,
            number(self.baseline, self.digits),
            cell(self.interval, self.digits, sign="+"),
            f"{test.bound:+.{self.digits}f}" if test else "–",
            f"{test.margin:+.{self.digits}f}" if test else "–",
            f"{self.gained} of {len(self.by_person)}" if self.by_person else "–",
        )


def measure_differences(
    baseline: Side, side: Side, variants: int, margins: Margins
) -> tuple[dict[str, Difference], list[str]]:
    """Return how `side` differs from the baseline in each measure, and the notes that explain the differences.

    `variants` is the total number of sides that are compared with this baseline.
    """
    differences = dict.fromkeys(METRICS, Difference("not measured"))
    notes = []
    pairs = comparability.pairs(baseline, side)
    for measure in METRICS:
        metric, values = paired_values(pairs, measure)
        if not values:
            continue
        if obstacle := comparability.obstacle(baseline, side, metric):
            differences[measure] = Difference("not comparable", metric)
            notes.append(f"{measure} is not comparable, because {obstacle}")
            continue
        losses = []
        if measure == "likeness" and (failed := comparability.failed_people(baseline, side)):
            losses = _lost_likeness(baseline, failed)
            notes.append("the people whom only it failed count as likeness 0 in the result and the bound")
        differences[measure] = of_values(values, measure, metric, variants, margins[measure], losses)
    if differences["jitter"].outcome == BETTER and _motion_may_explain(differences["jitter"], differences["motion"]):
        differences["jitter"] = replace(differences["jitter"], against_zero=CANNOT_TELL)
        notes.append("its lower jitter does not count as better, because less motion may explain it")
    return differences, notes


def paired_values(pairs: Sequence[Sequence[MetricRow]], measure: str) -> tuple[str, PairedValues]:
    """Return the first of a measure's metrics that both rows of a pair have, and its values. Both may be empty."""
    for metric in METRICS[measure]:
        values: PairedValues = {}
        for pair in pairs:
            before, after = (value_of(row, metric) for row in pair)
            if before is not None and after is not None:
                values.setdefault(pair[0].identity_id, []).append((before, after))
        if values:
            return metric, values
    return "", {}


def _lost_likeness(baseline: Side, people: Collection[str]) -> list[list[float]]:
    """Return the differences in each clip of these people, if their likeness fell to 0."""
    return [[-(row.face_sim or 0.0) for row in baseline.rows if row.identity_id == name] for name in sorted(people)]


def of_values(
    values: PairedValues, measure: str, metric: str, variants: int, margin: Margin, losses: Sequence[list[float]] = ()
) -> Difference:
    """Test the paired values. `losses` are those of failed people, without whom a side would look too good."""
    changes = {person: [after - before for before, after in own] for person, own in sorted(values.items())}
    with_losses = [*changes.values(), *losses]
    level = statistics.level(measure, variants)
    interval = statistics.interval(list(changes.values()), level)
    outcome = {1: BETTER, 0: CANNOT_TELL, -1: WORSE}[direction(measure) * sign(interval)]
    if outcome == BETTER and sign(statistics.interval(with_losses, level)) != sign(interval):
        outcome = CANNOT_TELL
    baseline = fmean(fmean(before for before, _ in own) for own in values.values())
    by_person = {person: fmean(own) for person, own in changes.items()}
    gained = sum(direction(measure) * change > 0 for change in by_person.values())
    margin_test = _test_margin(with_losses, measure, margin.absolute(baseline))
    return Difference(outcome, metric, interval, level, baseline, gained, by_person, margin_test)


def _test_margin(changes: Sequence[list[float]], measure: str, margin: float) -> MarginTest | None:
    bounds = statistics.interval(changes, 1 - 2 * statistics.MARGIN_ERROR_RATE)
    if bounds.low is None or bounds.high is None:
        return None
    gain = direction(measure)
    return MarginTest(
        margin=-gain * margin,
        bound=bounds.low if gain > 0 else bounds.high,
        best_case=bounds.high if gain > 0 else bounds.low,
        slack=gain * bounds.mean + margin,
        deviation=statistics.standard_deviation(changes),
    )


def _motion_may_explain(jitter: Difference, motion: Difference) -> bool:
    """Return whether the motion may be worse, or the jitter may have fallen only in proportion to it."""
    if motion.outcome not in (BETTER, NO_WORSE) or not (motion.interval and motion.baseline):
        return True
    explained = (jitter.baseline or 0.0) * motion.interval.mean / motion.baseline
    smallest_fall = jitter.interval.high if jitter.interval else None
    return smallest_fall is None or smallest_fall >= explained
