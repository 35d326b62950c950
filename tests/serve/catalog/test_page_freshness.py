"""An API process starts a full pass, or reads a person again, exactly when its data may be too old."""

from types import SimpleNamespace
from unittest import mock

import pytest

from serve.catalog import pages
from serve.records.index_rows import Candidate, FullPass

REFRESH_S = 2.0
LARGE_RUN = 5000  # people, who get a full pass every 180 seconds


def person(fingerprint, versions=("version",)):
    return SimpleNamespace(fingerprint=fingerprint, versions=versions)


@pytest.fixture
def process(monkeypatch):
    """The pages of one process over a stand-in index. `now` is both its monotonic clock and the database's."""
    process = SimpleNamespace(now=1000.0, index=mock.Mock(), published=mock.Mock(refresh_s=REFRESH_S))
    process.index.store.clock = lambda: process.now
    process.index.store.last_pass.return_value = FullPass(process.now, LARGE_RUN, True)
    process.pages = pages.Pages(process.index, process.published)
    monkeypatch.setattr(pages, "time", SimpleNamespace(monotonic=lambda: process.now))
    return process


def count_passes(process, seconds):
    """Prepare a page at each of these seconds from now, and return the number of full passes after each."""
    start = process.now
    counts = []
    for second in seconds:
        process.now = start + second
        process.pages.prepare()
        process.pages._thread.submit(lambda: None).result()
        counts.append(process.index.compare_all.call_count)
    return counts


def test_a_small_run_is_compared_again_once_its_cache_has_expired(process):
    process.index.store.last_pass.return_value = FullPass(process.now, 3, True)
    assert count_passes(process, (0, 1.9, 2, 3.9, 4.5)) == [1, 1, 2, 2, 3]


def test_a_large_run_is_compared_only_after_the_dispatcher_has_missed_three_passes(process):
    assert count_passes(process, (0, 539, 541, 720, 721)) == [0, 0, 1, 1, 2]


def test_a_failed_pass_is_repeated_at_once(process):
    process.index.compare_all.side_effect = [OSError, None]
    assert count_passes(process, (541, 542, 543)) == [1, 2, 2]


@pytest.mark.parametrize(
    ("cached", "indexed", "is_read"),
    [(person("b"), "b", False), (person("b"), "a", True), (person("b"), "c", True), (person("b", ()), "b", True)],
)
def test_a_displayed_person_is_read_unless_the_cache_matches_the_index(process, cached, indexed, is_read):
    process.published.cached.return_value = cached
    process.index.store.states.return_value = {"ada": (indexed, False)}
    stored = process.published.person.return_value
    assert process.pages.for_display(["ada", "unindexed"], None) == [stored if is_read else cached, stored]


@pytest.mark.parametrize(
    ("indexed", "cached", "stored", "expected", "is_repaired"),
    [
        ("b", "b", "c", "b", False),
        ("", "b", "c", "b", False),  # The index could not read the person, so it has no fingerprint to compare.
        ("b", "a", "b", "b", False),
        ("b", "a", "a", "a", True),
        ("b", "c", "c", "c", True),
    ],
)
def test_a_candidate_who_differs_from_the_cache_is_read_again(process, indexed, cached, stored, expected, is_repaired):
    process.index.store.find.side_effect = [[Candidate("ada", "ada", indexed)], []]
    process.published.stored_person = lambda *_, force_refresh=False: person(stored if force_refresh else cached)
    assert list(process.pages.scan(None, None, ("", ""), 10)) == [person(expected)]
    assert process.index.note_change.call_args_list == [mock.call("ada")] * is_repaired
