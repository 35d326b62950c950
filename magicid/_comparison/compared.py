"""Decides for each side and measure whether it is better or worse than the baseline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

from magicid._comparison import comparability, statistics
from magicid._comparison.sides import Side
from magicid.errors import MagicIDError
from magicid.evaluation import results
from magicid.evaluation._published import STOP_NOTE
from magicid.evaluation._row_selection import seeds_after_a_stop
from magicid.evaluation.cells import cell, measured, number
from magicid.evaluation.intervals import Interval
from magicid.evaluation.names import MEASURES
from magicid.evaluation.retention import PROMPT_METRICS
from magicid.people import permission
from magicid.report.comparison import sign
from magicid.runs.layout import people_of
from magicid.schema import MetricRow

METRICS: dict[str, Sequence[str]] = {
    "likeness": ("face_sim",), "motion": ("dynamic_magnitude",), "jitter": ("warp_error",), "prompt": PROMPT_METRICS,
}  # fmt: skip
"""Each measure uses the first of its columns that both sides have."""
HEADERS = ("result", "baseline", "difference [interval]", "gained")
EXPLANATION = (
    "More likeness, motion and prompt following and less jitter count as better. "
    'The column "gained" counts the people who improved. The intervals are over people, and '
    'are so wide that at most one comparison in ten has any false winner. "Cannot tell" does not mean equal.'
)


@dataclass(frozen=True)
class Difference:
    """One side minus the baseline in one measure, in the unit of the column `metric`.

    Attributes:
        outcome: "better", "worse", "cannot tell", or, without an interval, "not measured" or "not comparable".
        baseline: The baseline's mean over the paired clips, with equal weight for each person.
        gained: The number of people whose own mean is better than in the baseline.
    """

    outcome: str
    metric: str | None = None
    interval: Interval | None = None
    level: float | None = None
    baseline: float | None = None
    gained: int = 0
    by_person: dict[str, float] = field(default_factory=dict)

    @property
    def digits(self) -> int:
        """The number of decimals to show."""
        return MEASURES[self.metric].digits if self.metric else 0

    @property
    def cells(self) -> tuple[str, str, str, str]:
        """The texts under `HEADERS`."""
        gained = f"{self.gained} of {len(self.by_person)}" if self.by_person else "–"
        return self.outcome, number(self.baseline, self.digits), cell(self.interval, self.digits, sign="+"), gained


@dataclass(frozen=True)
class Comparison:
    """The sides with the rows that counted, the baseline first, and the others' differences by name and measure."""

    sides: list[Side]
    differences: dict[str, dict[str, Difference]]
    notes: list[str]

    def outcome(self, side: str, measure: str) -> str:
        """Return `Difference.outcome` for a side's name and a key of `METRICS`."""
        return self.differences[side][measure].outcome


def compare(sides: Sequence[Side]) -> Comparison:
    """Compare each side with the first. People who were deleted from any run, or withdrew consent there, are omitted.

    Raises:
        MagicIDError: There is only one side, two have the same name, or none shares a clip with the first.
        StorageError: The consent state cannot be read.
    """
    if len({side.name for side in sides}) < max(2, len(sides)):
        problem = "a comparison needs at least two sides, each with its own name"
        raise MagicIDError(problem, "give the baseline and then the others, as LOCATION or LOCATION=NAME")
    denied = denied_people(sides)
    sides = [side.without(denied) for side in sides]
    skipped = {seed for side in sides if side.run for seed in seeds_after_a_stop(side.rows)}
    baseline, *others = sides = [
        replace(side, rows=[row for row in side.rows if row.seed not in skipped]) for side in sides
    ]
    if not any(comparability.pairs(baseline, side) for side in others):
        examples = "; ".join(map(_example, sides))
        raise MagicIDError(
            f"no side has a clip with the same person, prompt and seed as the baseline: {examples}",
            "evaluate all sides on the same people, prompts and seeds",
        )
    differences, by_side = {}, {side.name: list(comparability.notes_on(side)) for side in sides}
    for side in others:
        differences[side.name], obstacles = _differences(baseline, side, len(others))
        by_side[side.name] += [*comparability.notes_between(baseline, side), *obstacles]
    distinct = dict.fromkeys(note for own in by_side.values() for note in own)
    notes = [f"{', '.join(name for name in by_side if note in by_side[name])}: {note}." for note in distinct]
    notes += [STOP_NOTE] if skipped else []
    notes += [f"People omitted, because they withdrew consent or were deleted: {len(denied)}."] if denied else []
    return Comparison(list(sides), differences, notes)


def denied_people(sides: Sequence[Side]) -> set[str]:
    """Return the sides' people whose data one of the runs may not use. Raises StorageError."""
    consents = [permission.read(location) for location in {side.run.location for side in sides if side.run}]
    everyone = {name for side in sides for name in side.people}
    return {
        name
        for name in everyone
        if any(consent.denial_reason(person) is not None for consent in consents for person in people_of(name))
    }


def _example(side: Side) -> str:
    clips = (f"{row.identity_id}, {row.prompt!r}, seed {row.seed}" for row in side.rows)
    return f"{side.name} has {next(clips, 'no measured clips')}"


def _differences(baseline: Side, side: Side, variants: int) -> tuple[dict[str, Difference], list[str]]:
    """Return a side's differences by measure, and a note for each measure that is not comparable."""
    before, after = ([_for_pairing(row) for row in each.rows] for each in (baseline, side))
    differences, notes = dict.fromkeys(METRICS, Difference("not measured")), []
    for measure, metrics in METRICS.items():
        if (metric := next(iter(measured(after, measured(before, metrics))), None)) is None:
            continue
        if obstacle := comparability.obstacle(baseline, side, metric):
            differences[measure] = Difference("not comparable", metric)
            notes.append(f"{measure} is not comparable, because {obstacle}")
        elif matches := results.matched([before, after], [metric]):
            differences[measure] = _difference(matches, measure, metric, statistics.level(measure, variants))
    return differences, notes


def _for_pairing(row: MetricRow) -> MetricRow:
    """Let a row pair across training seeds and clip lengths, and keep a side from gaining by losing the face."""
    return replace(row, train_seed=0, frames=0, face_sim=0.0 if row.face_detect_rate == 0 else row.face_sim)


def _difference(matches: list[tuple[str, int, list[float]]], measure: str, metric: str, level: float) -> Difference:
    baselines: dict[str, list[float]] = {}
    changes: dict[str, list[float]] = {}
    for person, _, (before, after) in sorted(matches):
        baselines.setdefault(person, []).append(before)
        changes.setdefault(person, []).append(after - before)
    interval, direction = statistics.interval(list(changes.values()), level), -1 if measure == "jitter" else 1
    outcome = {1: "better", 0: "cannot tell", -1: "worse"}[direction * sign(interval)]
    by_person = {person: fmean(own) for person, own in changes.items()}
    gained = sum(direction * change > 0 for change in by_person.values())
    return Difference(outcome, metric, interval, level, fmean(map(fmean, baselines.values())), gained, by_person)
