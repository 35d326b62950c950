"""Describes to a tenant which of a person's versions is in use, and what must happen next."""

from __future__ import annotations

from pydantic import BaseModel, Field

from magicid.adapters._decisions import State
from magicid.adapters._standing import NextStep, Standing

_ACTIONS: dict[NextStep, str] = {
    "train": "train the person",
    "set_alias": "name a version, or ask the operator to choose one",
    "wait": "wait for the finished version",
    "review": "wait for a reviewer's approval",
    "retrain": "train the person again with other photos, or ask the operator to try other settings",
}


class VersionStanding(BaseModel):
    """Which of a person's versions the reviewers' decisions put in use. Videos also need the person's consent."""

    in_use: str | None = Field(description="The version that a model name without `@` uses, or null if none is usable.")
    awaiting: str | None = Field(description="The version that awaits a reviewer's decision, or null.")
    decision: State | None = Field(
        description="The decision about the promoted version or, if that was rejected, about its replacement."
    )
    problem: str | None = Field(description="Why `in_use` is null.")
    action: str | None = Field(description="What must happen next, or null if the videos wait for nothing.")


def describe_standing(standing: Standing) -> VersionStanding:
    """Build the response, which names no command or storage location."""
    return VersionStanding(
        in_use=standing.in_use,
        awaiting=standing.awaiting,
        decision=standing.decision,
        problem=standing.problem or None,
        action=_ACTIONS[standing.next_step] if standing.next_step else None,
    )
