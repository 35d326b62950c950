"""Stores reviewers' approvals and rejections of adapter versions, and whether a run requires approval.

Each decision is a new file in `adapters/<identity>/` that never changes, so a restore can only add to them. Its name
holds the version and state, so one listing of the folder shows which versions may be used. The run's `approval.json`
holds the policy. `names.py` applies both. All functions that read or write can raise StorageError.

A reviewer is an admin or the owner, which is the tenant to which the person belongs. A preview is a version that was
published before its training ended.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from typing import Literal, cast

from pydantic import TypeAdapter, ValidationError

from magicid import storage
from magicid.adapters.versions import (
    PREVIEW,
    VERSION,
    AdapterRef,
    folder_of,
    list_adapter_files,
    read_manifest,
    release_of,
)
from magicid.errors import AdapterError, IdentityError, StorageError
from magicid.people.privacy import _linked_denials, permission
from magicid.runs import _links
from magicid.storage._quoting import as_argument
from magicid.storage._single_files import read_if_present

State = Literal["pending", "approved", "rejected"]
PENDING: State = "pending"
APPROVED: State = "approved"
REJECTED: State = "rejected"
POLICY_NAME = "approval.json"

STATES = (APPROVED, PENDING, REJECTED)  # The strictest is last.
_REASON_SEPARATOR = " | "
_FILE_NAME = re.compile(rf"decision-({VERSION.pattern})-(\d+)-({'|'.join(STATES)})-(owner|admin)\.json")


class NotApproved(AdapterError):
    """A version was rejected, or the run requires an approval that it lacks."""

    code = "not_approved"


class DecisionRefused(AdapterError):
    """The reviewer may not make this decision."""

    code = "decision_refused"


class DecisionChanged(AdapterError):
    """Another reviewer has made a decision that this reviewer has not seen."""

    code = "decision_changed"

    @classmethod
    def to(cls, state: State) -> DecisionChanged:
        """Build the error for a version that now has this state."""
        return cls(f"another reviewer has changed this version to {state}", "look at their decision first")


@dataclass(frozen=True)
class Policy:
    """What a run requires before a version is used.

    Attributes:
        required: Whether only approved versions are used. Otherwise only rejected ones are refused.
        owners_may_approve: Whether an owner's approval satisfies that requirement.
        changed_at: The ISO 8601 time of the last change, by which a restore finds the newest policy.
    """

    required: bool = False
    owners_may_approve: bool = False
    changed_at: str = ""

    @property
    def accepts_owners(self) -> bool:
        """Whether owners can approve. Without a requirement, their approval only replaces their own rejection."""
        return self.owners_may_approve or not self.required


_POLICY = TypeAdapter(Policy)


@dataclass(frozen=True)
class Decision:
    """One decision about a version, as its file's name describes it.

    Attributes:
        sequence: Its place among the version's decisions: one above the highest that its reviewer could read. That of a
            rejection is at least the Unix time in milliseconds. It therefore outranks all decisions that were made
            without seeing it, whether at the same moment or in a lost run that is restored.
        by_owner: Whether the person's owner made it. Otherwise a reviewer's key, an admin or the operator did.
    """

    version: str
    sequence: int
    state: State
    by_owner: bool

    @property
    def file_name(self) -> str:
        """The name of its file in the identity's adapter folder."""
        role = "owner" if self.by_owner else "admin"
        return f"decision-{self.version}-{self.sequence}-{self.state}-{role}.json"

    @property
    def binds_owner(self) -> bool:
        """Whether it is an admin's rejection, which no decision of the owner replaces."""
        return self.state == REJECTED and not self.by_owner

    @property
    def precedence(self) -> tuple[int, int, bool]:
        """The key that sorts the decision in force last. Of two simultaneous ones, the stricter counts."""
        return self.sequence, STATES.index(self.state), not self.by_owner


@dataclass(frozen=True)
class DecisionDetails:
    """The content of a decision's file. `decided_at` is an ISO 8601 time."""

    reviewer: str = ""
    decided_at: str = ""
    reason: str = ""


_DETAILS = TypeAdapter(DecisionDetails)


def parse_name(file_name: str) -> Decision | None:
    """Return the decision that a file of an identity's adapter folder records, or None for any other file."""
    found = _FILE_NAME.fullmatch(file_name)
    return Decision(found[1], int(found[2]), cast(State, found[3]), found[4] == "owner") if found else None


@dataclass(frozen=True)
class Decisions:
    """The decision in force for each of one identity's reviewed versions, with the run's policy.

    Attributes:
        history: All decisions about each of these versions, in the order in which they apply.
    """

    policy: Policy = Policy()
    latest: Mapping[str, Decision] = field(default_factory=dict)
    history: Mapping[str, Sequence[Decision]] = field(default_factory=dict)

    @classmethod
    def from_listing(cls, file_names: Iterable[str], policy: Policy) -> Decisions:
        """Find the decisions among the files of an identity's adapter folder."""
        latest: dict[str, Decision] = {}
        history: dict[str, list[Decision]] = {}
        for decision in sorted(filter(None, map(parse_name, file_names)), key=lambda decision: decision.precedence):
            history.setdefault(decision.version, []).append(decision)
            previous = latest.get(decision.version)
            if not (decision.by_owner and previous and previous.binds_owner):  # The owner may have raced an admin.
                latest[decision.version] = decision
        return cls(policy, latest, history)

    def state_of(self, version: str) -> State:
        """Return a version's state. An owner's approval counts only while the policy accepts it."""
        decision = self.latest.get(version)
        if decision is None or (decision.state == APPROVED and decision.by_owner and not self.policy.accepts_owners):
            return PENDING
        return decision.state

    def in_force(self, version: str) -> list[Decision]:
        """Return the decisions whose reasons still apply, oldest first.

        A further rejection leaves the earlier ones in force. Any other decision replaces them.
        """
        applying: list[Decision] = []
        for decision in self.history.get(version, ()):
            if decision.state == REJECTED:
                applying = [*(each for each in applying if each.state == REJECTED), decision]
            elif not (decision.by_owner and any(each.binds_owner for each in applying)):
                applying = [decision]
        return applying

    def allows(self, version: str, release: str) -> bool:
        """Return whether a version with this `release` may be used."""
        state = self.state_of(version)
        return (state == APPROVED and release != PREVIEW) if self.policy.required else state != REJECTED

    def describe_refusal(self, version: str, release: str) -> str:
        """Return why a version may not be used, as the words that follow its name."""
        if self.state_of(version) == REJECTED:
            return "was rejected by a reviewer"
        return "is only a preview, which cannot be approved" if release == PREVIEW else "has not been approved yet"

    def decision_error(self, version: str, release: str, state: State, *, by_owner: bool) -> DecisionRefused | None:
        """Return why a reviewer may not give a version this state, or None if they may."""
        if state == APPROVED and release == PREVIEW:
            return DecisionRefused(f"{version} is only a preview", "wait for the finished version, and approve that")
        if by_owner and version in self.latest and self.latest[version].binds_owner:
            return DecisionRefused(f"an admin has rejected {version}", "train again, or ask an admin to change that")
        if by_owner and state == APPROVED and not self.policy.accepts_owners:
            return DecisionRefused("the operator does not let owners approve versions", "ask an admin to approve it")
        return None


def read(run: str, identity_id: str, policy: Policy | None = None) -> Decisions:
    """Read an identity's decisions. The run's policy is read too, unless it is given."""
    return Decisions.from_listing(list_adapter_files(run, identity_id).get(identity_id, {}), policy or read_policy(run))


def read_details(run: str, identity_id: str, decision: Decision) -> DecisionDetails:
    """Read who made a decision, when and why. A damaged file has no details, but its name keeps it in force."""
    try:
        return _DETAILS.validate_json(read_if_present(location_of(run, identity_id, decision)) or b"")
    except ValidationError:
        return DecisionDetails()


def join_reasons(reasons: Iterable[str | None]) -> str:
    """Return the reasons of several decisions as one text, without empty and repeated ones."""
    parts = (part for reason in reasons if reason for part in reason.split(_REASON_SEPARATOR))
    return _REASON_SEPARATOR.join(dict.fromkeys(parts))


def location_of(run: str, identity_id: str, decision: Decision) -> str:
    """Return the location of a decision's file."""
    return storage.join(folder_of(run, identity_id), decision.file_name)


def check_usable(run: str, identity_id: str, version: str, release: str) -> None:
    """Raise NotApproved, with the operator's next action, unless a version may be used."""
    decisions = read(run, identity_id)
    if decisions.allows(version, release):
        return
    name = f"{identity_id}@{version}"
    run_argument = as_argument(run)
    if decisions.state_of(version) == REJECTED:
        action = f"retrain {identity_id}, or approve another version with `magicid review {run_argument}`"
    elif release == PREVIEW:
        action = "wait for the finished version, and approve that"
    else:
        action = f"approve it with `magicid review {run_argument}` or `magicid adapters approve {run_argument} {name}`"
    raise NotApproved(f"{name} {decisions.describe_refusal(version, release)}", action)


def check_may_decide(run: str, adapter: AdapterRef, state: State, *, by_owner: bool = False) -> Decisions:
    """Raise DecisionRefused if `decide` would, and otherwise return the identity's decisions."""
    decisions = read(run, adapter.identity_id)
    release = release_of(read_manifest(adapter.location))
    if refusal := decisions.decision_error(adapter.version, release, state, by_owner=by_owner):
        raise DecisionRefused(f"{adapter.identity_id}: {refusal.problem}", refusal.action)
    return decisions


def decide(
    run: str,
    adapter: AdapterRef,
    state: State,
    reviewer: str,
    reason: str = "",
    *,
    by_owner: bool = False,
    seen: int | None = None,
) -> Decision:
    """Record a decision about a version, in place of any earlier one.

    Args:
        seen: The number of the version's decisions that the reviewer has seen. If it has others, the only change that
            is recorded is the rejection of a version that is not rejected yet.

    Raises:
        DecisionRefused: It approves a preview, or the owner may not make it.
        DecisionChanged: The reviewer has not seen a decision, or a stricter one was made at the same moment.
        IdentityError: The person was deleted meanwhile.
    """
    _links.reject_standby(run)
    before = check_may_decide(run, adapter, state, by_owner=by_owner)
    history = before.history.get(adapter.version, ())
    is_new_rejection = state == REJECTED and before.state_of(adapter.version) != REJECTED
    if seen not in (None, len(history)) and not is_new_rejection:
        raise DecisionChanged.to(before.state_of(adapter.version))

    sequence = history[-1].sequence + 1 if history else 1
    if state == REJECTED:
        sequence = max(sequence, time.time_ns() // 10**6)
    decision = Decision(adapter.version, sequence, state, by_owner)
    is_written = write(run, adapter.identity_id, decision, DecisionDetails(reviewer, _now(), reason))
    if state == REJECTED:
        _mark_training_files(run, adapter)
    if permission.is_deleted(run, adapter.identity_id):  # The deletion may have missed the new files.
        storage.remove(location_of(run, adapter.identity_id, decision))
        storage.remove(storage.join(run, "training", adapter.identity_id))
        raise IdentityError(f"{adapter.identity_id} was deleted", "review another person")
    if state == REJECTED:
        _linked_denials.share_or_warn(run, adapter.identity_id)

    in_force = read(run, adapter.identity_id, before.policy).state_of(adapter.version)
    if in_force != state or (seen is not None and not is_written):
        raise DecisionChanged.to(in_force)
    return decision


def restore_lost_rejection(run: str, identity_id: str, version: str) -> None:
    """Reject a version that is about to return, if its rejection was removed with the person's whole adapter folder."""
    if storage.exists(_marker_of(run, identity_id, version)) and version not in read(run, identity_id).latest:
        details = DecisionDetails("magicid", _now(), "the files of an earlier rejection were removed")
        write(run, identity_id, Decision(version, time.time_ns() // 10**6, REJECTED, by_owner=False), details)


def _mark_training_files(run: str, adapter: AdapterRef) -> None:
    """Note a rejection in the person's training folder too, from which a job could publish the same weights again."""
    with suppress(StorageError):  # The rejection itself is already in force.
        if storage.list_names(storage.join(run, "training", adapter.identity_id)):
            storage.write_bytes(_marker_of(run, adapter.identity_id, adapter.version), b"")


def _marker_of(run: str, identity_id: str, version: str) -> str:
    return storage.join(run, "training", identity_id, f"{version}.rejected")


def write(run: str, identity_id: str, decision: Decision, details: DecisionDetails) -> bool:
    """Store a decision without any check. Return False if another reviewer has just stored the same one."""
    return storage.create_bytes(location_of(run, identity_id, decision), _DETAILS.dump_json(details, indent=2) + b"\n")


def read_policy(run: str) -> Policy:
    """Read a run's policy. A damaged file requires an admin's approval, because it may have done so before."""
    data = read_if_present(storage.join(run, POLICY_NAME))
    return Policy() if data is None else parse_policy(data) or Policy(required=True)


def parse_policy(data: bytes) -> Policy | None:
    """Parse the content of `approval.json`, or return None if it is damaged."""
    try:
        return _POLICY.validate_json(data) if "required" in json.loads(data) else None
    except ValueError, TypeError:
        return None


def write_policy(run: str, *, required: bool, owners_may_approve: bool) -> Policy:
    """Change a run's policy, and return it."""
    _links.reject_standby(run)
    policy = Policy(required, owners_may_approve, _now())
    storage.write_json(storage.join(run, POLICY_NAME), asdict(policy))
    return policy


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds")
