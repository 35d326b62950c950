"""Finds the people to whom a command applies, and rejects those whose state does not allow it."""

from __future__ import annotations

from collections.abc import Sequence

from magicid import storage
from magicid.errors import IdentityError
from magicid.runs import ledger, lifecycle
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from magicid.utils import ids

CANCEL = "cancel"
RETRY = "retry"
RETRAIN = "retrain"
# The states in which an identity accepts each command.
VALID_STATES = {
    CANCEL: lifecycle.TRANSITIONS[lifecycle.Cancelled][0],
    RETRY: lifecycle.TRANSITIONS[lifecycle.Retried][0],
    RETRAIN: (ledger.DONE, ledger.FAILED, ledger.CANCELLED),
}
_PAST_TENSE = {CANCEL: "cancelled", RETRY: "retried", RETRAIN: "retrained"}
_MAX_LISTED = 10  # the most ids that an error lists


def accepts(record: Record, action: str) -> bool:
    """Return whether an identity accepts a command now. A further training need not wait for an evaluation."""
    return record.state in VALID_STATES[action] or (action == RETRAIN and record.has_published)


def find_targets(run: Run, action: str, identity_ids: Sequence[str]) -> list[Record]:
    """Return the records that `send` returns, without queueing anything. Raises like it."""
    records = ledger.read(run)
    identity_ids = [ids.known_as(name, records) for name in identity_ids]
    unknown = [name for name in identity_ids if name not in records]
    if unknown:
        name = storage.public_name(run.location)
        raise IdentityError(f"{name} has no identity {_format_names(unknown)}", "check the ids with `magicid status`")
    targets = [records[name] for name in dict.fromkeys(identity_ids)]
    ineligible = [record for record in targets if not accepts(record, action)]
    if ineligible:
        states = _format_names([f"{record.identity_id} ({record.state})" for record in ineligible])
        raise IdentityError(
            f"there is nothing to {action}: {states}",
            "a finished adapter is removed with `magicid adapters delete`"
            if action == CANCEL and any(record.state == ledger.DONE for record in ineligible)
            else f"only {' or '.join(VALID_STATES[action])} identities can be {_PAST_TENSE[action]}",
        )
    return targets


def _format_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more
