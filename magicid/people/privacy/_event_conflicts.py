"""Decides which events hold when two runs, or a run and its backup, have numbered a person's events differently.

Migrations and restores both use this rule: **a denial is reversed only by an event whose writer has seen it.** A
*history* holds the content of one person's consent or block files, by sequence number. No function reads storage.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from magicid.people.lists.consent import GRANTED, UNCONFIRMED
from magicid.people.privacy.consent_log import ERASED, is_block

History = Mapping[int, bytes]

_PERSONAL_FIELDS = ("identity_id", "reference")


def merge(first: History, second: History, *, are_blocks: bool) -> dict[int, bytes]:
    """Return the history that replaces both. Their order does not matter, and merging either again changes nothing.

    If the two have different events under one number, neither writer knew of the other's later events. The denials at
    those numbers are therefore repeated after all events, unless one history shows that this has already happened.
    """
    if are_blocks:
        first = _with_anonymous_events(first, second)
        second = _with_anonymous_events(second, first)
    conflicts = sorted(number for number in first.keys() & second.keys() if first[number] != second[number])
    if not conflicts:
        return {**first, **second}

    def strictness(number: int, event: bytes) -> tuple[int, bytes]:
        return int(is_block(number)) if are_blocks else _severity(event), event

    def denials(history: History) -> History:
        return {number: event for number, event in history.items() if strictness(number, event)[0]}

    for newer, older in sorted([(first, second), (second, first)], key=lambda pair: sorted(pair[0].items())):
        if _has_seen(newer, denials(newer), older, denials(older)):
            return {**older, **newer}

    merged = {**first, **second}
    repeated = []
    for number in conflicts:
        milder, stricter = sorted(strictness(number, history[number]) for history in (first, second))
        merged[number] = milder[1]
        if stricter[0]:
            repeated.append(stricter)
    repeated.sort()
    in_force = strictness(max(merged), merged[max(merged)])
    if repeated and in_force[0] > repeated[-1][0]:  # An unconfirmed consent must not replace a withdrawal.
        repeated.append(in_force)
    for _, event in repeated:
        last = max(merged)
        merged[last + 2 if are_blocks and is_block(last) else last + 1] = event
    return merged


def fields_of(data: bytes | None) -> dict[str, Any]:
    """Return the fields of a JSON file, or {} if it is missing or damaged."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(data or b""))
    return {}


def _has_seen(newer: History, newer_denials: History, older: History, older_denials: History) -> bool:
    """Return whether the last event of `newer` was written with knowledge of the denials in both histories."""
    if max(newer) < max(older) or not set(older_denials.values()) <= set(newer.values()):
        return False
    if max(older) in older_denials and max(newer) == max(older) and max(newer) not in newer_denials:
        return False
    # A common event after a conflict came from one side alone, so it may not have seen the other side's denial.
    last_common = max((number for number in older if newer.get(number) == older[number]), default=0)
    own_denials = [number for number, event in newer_denials.items() if older.get(number) != event]
    return not own_denials or max(own_denials) > last_common


def _with_anonymous_events(history: History, other: History) -> History:
    """Take over each event of `other` that differs only because a deletion has removed the person's details."""

    def is_anonymous_copy(event: bytes, copy: bytes | None) -> bool:
        fields = fields_of(event)
        anonymous = {name: value for name, value in fields.items() if name not in _PERSONAL_FIELDS}
        return copy is not None and anonymous == fields_of(copy) and (fields != anonymous or copy < event)

    return {
        number: other[number] if is_anonymous_copy(event, other.get(number)) else event
        for number, event in history.items()
    }


def _severity(event: bytes) -> int:
    """Return 0 for a consent event that allows the person, and the most for a withdrawal or a damaged file."""
    return {GRANTED: 0, ERASED: 0, UNCONFIRMED: 1}.get(str(fields_of(event).get("status")), 2)
