"""The problems that keep an adapter from being ready for use, and the state that each gives its verdict.

A verdict is the automatic judgement of one adapter. Training jobs and the experiments in `magicid.laboratory` share
these definitions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum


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
    "low_motion": State.FLAGGED,
    "low_prompt_score": State.FLAGGED,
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
    """One reason why a version is not ready, and the operator's next step.

    Attributes:
        code: A key of `PROBLEM_STATES`.
        cause: The code of a `training_warning`, or `hpo_colour` for a colour that HPO changed. It is empty otherwise,
            and for the warnings that releases up to 0.6.0 stored.
    """

    code: str
    problem: str
    action: str
    cause: str = ""

    @property
    def state(self) -> State:
        """The best state that a version with this problem can have."""
        return PROBLEM_STATES[self.code]


@dataclass(frozen=True)
class Hint:
    """A reason to look at the clips, which does not change the state.

    `code` is `skin_light`, `hair_light`, `wrong_traits`, `one_video` or `fast_motion`.
    """

    code: str
    problem: str
    action: str


def state_of(problems: Iterable[Problem]) -> State:
    """Return the state of the worst problem, or READY if there is none."""
    return min((problem.state for problem in problems), default=State.READY)
