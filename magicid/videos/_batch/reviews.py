"""Adds the verdict and the reviewer's decision of each adapter version to a batch's results.

The results have one row per requested video. The verdict is the automatic evaluation of whether a version is ready for
use. The decision is made by a reviewer, and is pending, approved or rejected.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from magicid.adapters import _decisions
from magicid.evaluation.verdict import Assessor, State, Verdict
from magicid.runs import ledger
from magicid.runs.directory import Run
from magicid.utils._threads import in_parallel
from magicid.videos._delivery.results import Result

_Version = tuple[str, str]  # An identity's id and one of its versions.


class VersionReviews:
    """Reads what is known about the versions in a batch's rows. Its methods can raise StorageError."""

    def __init__(self, run: str) -> None:
        self._run = Run(run)
        self._verdicts: dict[_Version, Verdict] = {}

    def mark(self, results: Sequence[Result]) -> list[Result]:
        """Return the results with the current verdicts and decisions."""
        versions = {version for result in results for version in _versions_of(result)}
        self._assess(versions)
        people = sorted({person for person, _ in versions})
        policy = _decisions.read_policy(self._run.location)
        decisions = dict(
            zip(people, in_parallel(lambda name: _decisions.read(self._run.location, name, policy), people))
        )
        return [
            replace(
                result,
                verdicts=[self._verdicts[version].state.code for version in _versions_of(result)],
                decisions=[decisions[person].state_of(version) for person, version in _versions_of(result)],
                test_clip_quality=self._test_clip_quality(result),
            )
            for result in results
        ]

    def list_warnings(self, marked: Sequence[Result]) -> list[str]:
        """Return a line for each version in the results of `mark` that is rejected, or pending and not ready."""
        decisions = {
            version: decision
            for result in marked
            if result.status in ("pending", "completed")
            for version, decision in zip(_versions_of(result), result.decisions)
        }
        warnings = []
        for (person, version), decision in sorted(decisions.items()):
            verdict = self._verdicts[person, version]
            if decision == _decisions.REJECTED:
                warnings.append(
                    f"{person}@{version} was rejected{verdict.mode_label}: "
                    "its delivered videos stay, and the results mark them"
                )
            elif decision == _decisions.PENDING and verdict.state != State.READY:
                problem = f"{person} is {verdict.state.label}{verdict.mode_label}: {verdict.problems[0].problem}"
                warnings.append(f"{problem} — look at the person's videos before you use them")
        return warnings

    def _test_clip_quality(self, result: Result) -> str | None:
        """Return the mode of a row's verdicts. All versions of a run that have test clips share it."""
        return next(filter(None, (self._verdicts[version].quality for version in _versions_of(result))), None)

    def _assess(self, versions: Iterable[_Version]) -> None:
        """Read the verdicts that are unknown, or that a running training may have changed."""
        known = self._verdicts
        needed = [version for version in versions if version not in known or known[version].state == State.UNFINISHED]
        if needed:
            assessor = Assessor(self._run, ledger.read(self._run))
            known.update(zip(needed, in_parallel(lambda version: assessor.assess(*version), needed)))


def _versions_of(result: Result) -> list[_Version]:
    return list(zip(result.people, result.versions))
