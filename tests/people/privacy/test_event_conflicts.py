"""The rule by which migrations and restores merge two histories of one person."""

import json
from itertools import product

import pytest

from magicid.people.privacy._event_conflicts import merge

STATUSES = {"g": "granted", "w": "withdrawn", "u": "unconfirmed"}


def history(text, place=""):
    """Return events with these statuses' initials. Those of one place are equal, and differ from all others."""
    return {
        number: json.dumps({"status": STATUSES[letter], "sequence": number, "reference": place}).encode()
        for number, letter in enumerate(text, 1)
    }


def in_force(events):
    return json.loads(events[max(events)])["status"]


def test_a_run_that_is_merely_ahead_keeps_its_grant():
    assert merge(history("gw"), history("gwg"), are_blocks=False) == history("gwg")


def test_no_history_reverses_a_withdrawal_that_it_has_not_seen():
    texts = ["".join(letters) for length in (1, 2, 3) for letters in product(STATUSES, repeat=length)]
    for common, one, other in product(["", "g", "gw"], texts, texts):
        first = history(common + one, "first") | history(common)
        second = history(common + other, "second") | history(common)
        merged = merge(first, second, are_blocks=False)
        assert merged == merge(second, first, are_blocks=False)
        if "w" in (one[-1], other[-1]):
            assert in_force(merged) == "withdrawn", (common, one, other)
        if set(one + other) == {"g"}:
            assert in_force(merged) == "granted"

        granted = merged | {max(merged) + 1: history("g", "later")[1]}
        for outdated in (first, second):  # Backups keep both for a long time.
            assert merge(merged, outdated, are_blocks=False) == merged, (common, one, other)
            assert merge(granted, outdated, are_blocks=False) == granted, (common, one, other)


@pytest.mark.parametrize(("first", "second"), list(product([1, 2, 3], repeat=2)))
def test_blocks_keep_their_odd_numbers(first, second):
    merged = merge(history("w" * first, "first"), history("w" * second, "second"), are_blocks=True)
    assert max(merged) % 2 == 1


def test_a_block_without_the_deleted_persons_details_is_the_same_block():
    named = {1: b'{"identity_id": "ada", "reference": "ticket", "actor": "operator"}'}
    anonymous = {1: b'{"actor": "operator"}', 2: b'{"actor": "admin:root"}'}
    assert merge(named, anonymous, are_blocks=True) == anonymous


@pytest.mark.parametrize(
    ("first", "second", "merged"),
    [
        ("w", "g", "w"),
        ("u", "g", "u"),
        ("w", "u", "uw"),
        ("w", "gg", "ggw"),
        ("uw", "gg", "uw"),
        ("u", "gw", "gwuw"),
    ],
)
def test_contested_denials_are_repeated_without_a_gap_unless_one_history_ends_with_all_of_them(first, second, merged):
    events = merge(history(first, "first"), history(second, "second"), are_blocks=False)
    statuses = {number: json.loads(event)["status"] for number, event in events.items()}
    assert statuses == {number: STATUSES[letter] for number, letter in enumerate(merged, 1)}


@pytest.mark.parametrize("damaged", [b"{", b"[1]", b"7"])
def test_a_damaged_event_outranks_an_unconfirmed_consent(damaged):
    assert merge({1: damaged}, history("u"), are_blocks=False) == history("u") | {2: damaged}


@pytest.mark.parametrize(
    ("count", "numbers"), [(1, [1, 3]), (2, [1, 2, 3]), (3, [1, 2, 3, 5, 7]), (4, [1, 2, 3, 4, 5, 7])]
)
def test_a_contested_block_is_repeated_at_the_next_odd_number(count, numbers):
    assert sorted(merge(history("w" * count, "first"), history("w" * count, "second"), are_blocks=True)) == numbers


@pytest.mark.parametrize(("own", "status"), [("wg", "withdrawn"), ("wgg", "withdrawn"), ("wgwg", "granted")])
def test_a_grant_that_both_histories_have_after_a_conflict_has_not_seen_the_withdrawal(own, status):
    first = history(own, "first") | {2: history("gg")[2]}
    second = history("gg", "second") | {2: history("gg")[2]}
    assert in_force(merge(first, second, are_blocks=False)) == status
