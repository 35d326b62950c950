"""The problems that keep an adapter from being ready, in a run's verdict and in the laboratory's."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum

from magicid.evaluation.colour_check import PartColours
from magicid.evaluation.verified import VerifiedShare
from magicid.recipe import Evaluation


class State(IntEnum):
    """The outcome of a verdict. The worst comes first."""

    FAILED = 0
    FLAGGED = 1
    NOT_MEASURED = 2
    UNFINISHED = 3
    READY = 4

    @property
    def code(self) -> str:
        """The name for programs."""
        return self.name.lower()

    @property
    def label(self) -> str:
        """The name for readers."""
        return self.code.replace("_", " ")


PROBLEM_STATES = {
    "training_failed": State.FAILED,
    "few_verified": State.FLAGGED,
    "skin_colour": State.FLAGGED,
    "hair_colour": State.FLAGGED,
    "training_warning": State.FLAGGED,
    "not_served": State.FLAGGED,
    "no_consent": State.FLAGGED,
    "no_clips": State.NOT_MEASURED,
    "clips_failed": State.NOT_MEASURED,
    "no_threshold": State.NOT_MEASURED,
    "unreadable": State.NOT_MEASURED,
    "unfinished": State.UNFINISHED,
}


@dataclass(frozen=True)
class Problem:
    """One reason why a version is not ready, and the operator's next step. `code` is a key of `PROBLEM_STATES`."""

    code: str
    problem: str
    action: str

    @property
    def state(self) -> State:
        """The best state that a version with this problem can have."""
        return PROBLEM_STATES[self.code]


def state_of(problems: Iterable[Problem]) -> State:
    """Return the state of the worst problem, or READY if there is none."""
    return min((problem.state for problem in problems), default=State.READY)


def evaluation_problems(
    settings: Evaluation, share: VerifiedShare | None, colours: Sequence[PartColours], *, has_clips: bool
) -> list[Problem]:
    """Return why the held-out clips do not confirm a finished adapter, or nothing if they do."""
    look = "judge a few videos from `magicid generate` yourself"
    if not has_clips:
        action = f"{look}; a job measures them if it has evaluation.clips and evaluation.identity"
        return [Problem("no_clips", "this version has no held-out clips", action)]
    flags = [Problem(f"{each.part}_colour", *each.warning) for each in colours if each.warning]
    if settings.same_person is None:
        action = "judge the clips yourself, or set evaluation.verified in the run's recipe.toml"
        return [*flags, Problem("no_threshold", "the threshold of evaluation.identity is unknown", action)]
    needed = settings.ready_share
    if share and share.share < needed and share.failed <= share.clips:
        problem = f"fewer than {needed:.0%} of the clips are verified as the person"
        return [Problem("few_verified", problem, "add sharper, more varied photos, and train again"), *flags]
    if share is None or share.verified / (share.clips + share.failed) < needed:
        problem = f"{'too many' if share else 'all'} held-out clips failed"
        return [*flags, Problem("clips_failed", problem, f"see the clips' errors in the job's log, and {look}")]
    return flags
