"""The routes that divide the pending people among reviewers. ada belongs to team-a, and bruno to team-b."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from magicid import storage
from magicid.adapters import _reservations
from magicid.adapters._reservations import Reservations
from magicid.runs import layout
from tests.reviews import decide
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import Bench, ok


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


def reserve(client, session, **fields):
    return [person["identity"] for person in ok(client.put(f"/v1/reviews/sessions/{session}", json=fields))["data"]]


def test_each_reviewer_gets_another_person_until_none_is_left(bench):
    publish(bench.run.location, "chidi", "team-a")
    assert reserve(bench.root, "first") == ["ada", "bruno"]
    assert reserve(bench.root, "second") == ["chidi"]
    assert reserve(bench.root, "third") == ["bruno"]  # The first reviewer has only downloaded him.
    fourth = ok(bench.root.put("/v1/reviews/sessions/fourth", json={}))
    assert (fourth["data"], fourth["with_others"], fourth["key_is_shared"]) == ([], True, True)
    assert reserve(bench.root, "first", start="bruno", skip=["ada"]) == []
    assert reserve(bench.root, "fourth", start="chidi") == ["ada"]
    assert bench.root.delete("/v1/reviews/sessions/second").status_code == 204
    assert reserve(bench.root, "first") == ["chidi"]
    assert layout.undeclared(storage.list_relative(bench.run.location)) == []


def test_a_tenant_neither_sees_nor_releases_the_people_of_another(bench):
    assert reserve(bench.a, "same-id") == ["ada"]
    other = ok(bench.b.put("/v1/reviews/sessions/same-id", json={"start": "ada", "skip": ["bruno"]}))
    assert (other["data"], other["with_others"], other["key_is_shared"]) == ([], False, False)
    assert reserve(bench.root, "same-id") == ["bruno"]


@pytest.mark.parametrize("shift_s", [400, -400])
def test_a_reservation_expires_even_if_its_clock_was_wrong(bench, monkeypatch, shift_s):
    reserve(bench.root, "crashed")
    monkeypatch.setattr(_reservations, "time", SimpleNamespace(time=lambda: time.time() + shift_s))
    assert reserve(bench.root, "later") == ["ada", "bruno"]
    assert len(storage.list_names(bench.run.path(_reservations.FOLDER))) == 2


def test_a_person_whom_another_process_has_just_decided_is_not_offered(bench):
    bench.endpoint.catalog.published.refresh_s = 3600
    ok(bench.root.get("/v1/reviews"))
    decide(bench.run.location, bench.endpoint.ada, "approved")
    assert reserve(bench.root, "first") == ["bruno"]


def test_only_one_of_two_simultaneous_reviewers_holds_a_person(tmp_path):
    reviewers = [Reservations(str(tmp_path), "root", session) for session in ("first", "second")]
    assert [each.hold(("ada", "0" * 12)) for each in reviewers] == [True, False]
    assert reviewers[0].hold(("ada", "0" * 12))
