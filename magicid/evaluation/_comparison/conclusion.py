"""Decides whether one side of a comparison, such as a run with other settings, can replace the baseline.

The result combines the differences in all measures, such as likeness (face similarity) and motion, with the numbers of
failed trainings and of adapters that are ready for use. A margin is the largest acceptable loss in a measure.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from magicid.evaluation._comparison import comparability, statistics
from magicid.evaluation._comparison.differences import BETTER, CANNOT_TELL, NO_WORSE, WORSE, Difference
from magicid.evaluation._comparison.sides import Side


@dataclass(frozen=True)
class Conclusion:
    """Whether a side can replace the baseline.

    Attributes:
        outcome: "better" (in one measure, and otherwise no worse), "no worse", "worse" or "cannot tell".
        reason: The rest of a sentence that begins with the side's name.
        more_people: About how many more people would settle "cannot tell", or None if that is unknown or too many.
    """

    outcome: str
    reason: str
    more_people: int | None = None

    @property
    def is_acceptable(self) -> bool:
        """Whether the side is shown to be at least no worse."""
        return self.outcome in (BETTER, NO_WORSE)


def conclude(baseline: Side, side: Side, differences: Mapping[str, Difference]) -> Conclusion:
    """Return a side's result. Likeness is required; other measures that cannot be compared are named and skipped."""

    def measures_with(outcome: str) -> list[str]:
        return [measure for measure, found in differences.items() if found.outcome == outcome]

    faults = [f"is worse in {_joined(worse)}"] if (worse := measures_with(WORSE)) else []
    if faults := faults + _lost_people(baseline, side):
        return Conclusion(WORSE, ", and ".join(faults))
    if not differences["likeness"].interval:
        return Conclusion(CANNOT_TELL, f"cannot be judged, because its likeness is {differences['likeness'].outcome}")
    if undecided := measures_with(CANNOT_TELL):
        return _open_result({measure: differences[measure] for measure in undecided})
    skipped = [measure for measure, found in differences.items() if not found.interval]
    caveat = f", but {_joined(skipped)} could not be compared" if skipped else ""
    if better := measures_with(BETTER):
        return Conclusion(BETTER, f"is better in {_joined(better)}, and otherwise no worse{caveat}")
    return Conclusion(NO_WORSE, f"is no worse in {_joined(measures_with(NO_WORSE))}{caveat}")


def _lost_people(baseline: Side, side: Side) -> list[str]:
    """Describe the side's further failures or, without any, its lower number of ready people."""
    failures = len(comparability.failed_people(baseline, side)) - len(comparability.failed_people(side, baseline))
    if failures > 0:
        return [f"fails {_more_people(failures)} than {baseline.name}"]
    if baseline.ready is None or side.ready is None:
        return []
    shared = baseline.tried & side.tried
    before, after = (len(ready & shared) for ready in (baseline.ready, side.ready))
    return [f"has fewer people ready ({after} instead of {before})"] if after < before else []


def _open_result(undecided: Mapping[str, Difference]) -> Conclusion:
    """Estimate the people who would settle these measures, if the means and deviations stayed as they are."""
    reason = f"may lose more than the margin in {_joined(list(undecided))}"
    to_accept = []
    to_reject = []
    for found in undecided.values():
        people = len(found.by_person)
        if not (test := found.margin_test):
            more = statistics.ENOUGH_PEOPLE - people
            return Conclusion(CANNOT_TELL, f"{reason}; one person gives no bound, so add at least {more} more", more)
        needed = statistics.people_needed(abs(test.slack), test.deviation, people)
        if test.slack > 0:
            to_accept.append(needed)
        else:
            to_reject.append(needed)
    # One measure is enough to reject a side, but accepting it takes all of them.
    more = min(to_reject) if to_reject else max(to_accept)
    if more > statistics.MOST_ADDED_PEOPLE:
        return Conclusion(CANNOT_TELL, f"{reason}; even {_more_people(statistics.MOST_ADDED_PEOPLE)} may not settle it")
    expectation = ", probably against it" if to_reject else ""
    return Conclusion(CANNOT_TELL, f"{reason}; about {_more_people(more)} would settle it{expectation}", more)


def _more_people(count: int) -> str:
    return f"{count} more {'person' if count == 1 else 'people'}"


def _joined(words: list[str]) -> str:
    return f"{', '.join(words[:-1])} and {words[-1]}" if len(words) > 1 else words[0]
