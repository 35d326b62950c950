"""Compares sets of measured clips (sides) with the first set (the baseline), on matching people, prompts and seeds.

`magicid compare` uses this for runs, adapter versions and other tools' clips. A pilot, which trains variants of a
recipe on a few people, uses it for those variants.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from magicid.errors import MagicIDError
from magicid.evaluation._comparison import comparability
from magicid.evaluation._comparison.conclusion import Conclusion, conclude
from magicid.evaluation._comparison.differences import Difference, measure_differences
from magicid.evaluation._comparison.margins import DEFAULT_MARGINS, Margins
from magicid.evaluation._comparison.sides import Side
from magicid.evaluation._published import STOP_NOTE
from magicid.evaluation._row_selection import seeds_after_a_stop
from magicid.people.privacy import permission
from magicid.runs.layout import people_of

EXPLANATION = (
    "More likeness, motion and prompt following count as better, and so do less jitter and less error in the colours. "
    '"No worse" means that the one-sided 95% bound stays within the margin. "Better" needs the wider interval to '
    'exclude zero, so that at most one comparison in ten has a false winner. Both are over people, and "gained" counts '
    'those who improved. "Cannot tell" does not mean equal.'
)


@dataclass(frozen=True)
class Advice:
    """A pilot's answer, with which the output begins.

    Attributes:
        actions: The commands and settings to copy, by their labels.
        fields: The same answer as JSON values.
    """

    headline: str
    sentences: list[str]
    actions: dict[str, str]
    fields: dict[str, Any]


@dataclass(frozen=True)
class Comparison:
    """The sides with the rows that counted, the baseline first, and the others' differences by name and measure.

    Attributes:
        modes: A pilot's further comparison, of the baseline's adapters in the standard and the fast mode.
    """

    sides: list[Side]
    differences: dict[str, dict[str, Difference]]
    notes: list[str]
    advice: Advice | None = None
    modes: Comparison | None = None

    @property
    def parts(self) -> list[Comparison]:
        """This comparison, and that of the modes if there is one."""
        return [self, self.modes] if self.modes else [self]

    def outcome(self, side: str, measure: str) -> str:
        """Return `Difference.outcome` for a side's name and a measure."""
        return self.differences[side][measure].outcome

    def conclusion(self, side: Side) -> Conclusion:
        """Return the result over all measures of a side other than the baseline."""
        return conclude(self.sides[0], side, self.differences[side.name])


def compare(sides: Sequence[Side], margins: Margins = DEFAULT_MARGINS) -> Comparison:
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
    differences = {}
    by_side = {side.name: list(comparability.notes_on(side)) for side in sides}
    for side in others:
        differences[side.name], explanations = measure_differences(baseline, side, len(others), margins)
        by_side[side.name] += [*comparability.notes_between(baseline, side), *explanations]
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
