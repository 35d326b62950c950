"""The queries of the index of people return what a plain filter of its rows returns."""

from itertools import product

import pytest

from serve.records.index_rows import DENIED, IndexRow, IndexStore, Selection

ROWS = [
    IndexRow("Ada", "team-a", "pending", True, "1"),
    IndexRow("a_b", "team-b", "approved", False, "2"),
    IndexRow("anna", "team-b", "pending", False, "3"),
    IndexRow("axb", "team-c", "pending", True, "4"),
    IndexRow("bruno", "team-b", "pending", True, "5"),
    IndexRow("bruno", "team-c", "rejected", True, "5"),
    IndexRow("chidi", "team-b", DENIED, False, "6"),
    IndexRow("zoe", "team-a", "rejected", False, "7"),
]


@pytest.fixture
def store(database):
    store = IndexStore(database)
    store.replace([], ROWS)
    return store


def read_pages(store, wanted, limit):
    found = []
    while page := store.find(wanted, found[-1][:2] if found else ("", ""), limit):
        assert len(page) <= limit
        found += page
        assert len(found) <= len(ROWS), "a page repeats a person"
    return [candidate.identity_id for candidate in found]


def is_selected(row, wanted):
    name = row.identity_id.lower()
    has_owner = wanted.owners is None or row.owner in wanted.owners
    has_state = wanted.decisions is None or (
        row.decision in wanted.decisions and wanted.is_measured in (None, row.is_measured)
    )
    return has_owner and has_state and name.startswith(wanted.prefix) and wanted.text in name


@pytest.mark.parametrize("owners", [None, ["team-b"], ["team-a", "team-c"], []], ids=str)
def test_pages_hold_exactly_the_selected_people_in_order(store, owners):
    states = [(None, None), (["pending"], True), (["pending"], False), (["approved", "rejected"], None)]
    searches = [{}, {"prefix": "a"}, {"prefix": "anna"}, {"text": "_"}, {"text": "da"}]
    for (decisions, is_measured), search, limit in product(states, searches, (1, 3)):
        wanted = Selection(owners, decisions=decisions, is_measured=is_measured, **search)
        expected = {row.identity_id for row in ROWS if is_selected(row, wanted)}
        assert read_pages(store, wanted, limit) == sorted(expected, key=str.lower if wanted.prefix else None), wanted


@pytest.mark.parametrize(("prefix", "expected"), [("", ["Ada", "anna", "chidi", "zoe"]), ("a", ["Ada", "anna"])])
def test_a_page_includes_granted_people_of_other_owners(store, prefix, expected):
    wanted = Selection(["team-a"], grants=["ANNA", "chidi", "zoe", "unknown"], prefix=prefix)
    assert read_pages(store, wanted, 1) == read_pages(store, wanted, 9) == expected


def test_states_returns_each_fingerprint_and_whether_the_person_is_denied(store):
    states = {"a_b": ("2", False), "chidi": ("6", True), "zoe": ("7", False)}
    assert store.states([*states, "unknown"]) == states
    assert len(store.states()) == 7


def test_a_summary_counts_people_with_one_row_and_lists_the_others_as_undecided(store):
    assert store.summarize("team-b") == ({("team-b", "approved"): 1, ("team-b", "pending"): 2}, [])
    everyone = store.summarize(None)
    assert (everyone.counts.total(), everyone.undecided) == (5, ["bruno"])
