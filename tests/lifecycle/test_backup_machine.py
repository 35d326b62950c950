"""Tests that the endpoint's database and its run directory agree after any backup is restored.

The base class `Enrolments` enrols, trains and deletes people over HTTP in random order. This file adds backups, and
restores after the loss of a folder. `bench.a` is a tenant's HTTP client, and `reconcile` lets the endpoint's background
work advance. A person's `outcome` is the status that they must reach, and training needs three photos.
"""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule, run_state_machine_as_test

from magicid import adapters
from serve.backup import create, folders
from serve.backup.restore import restore
from tests.lifecycle.enrolment_machine import Enrolments
from tests.serve.enrolment_bench import ok


class Backups(Enrolments):
    def __init__(self) -> None:
        super().__init__()
        self.backups: list[folders.Backup] = []
        self.back_up()

    def teardown(self) -> None:
        """End every sequence with a restore, which the random choice of rules alone would often leave out."""
        try:
            self.restore(number=self.changes, lost=("", "run", "data")[len(self.people) % 3])
        finally:
            super().teardown()

    @rule()
    def back_up(self) -> None:
        self.backups.append(create.back_up(self.bench.endpoint.settings, str(self.folder / "backup")))

    @precondition(lambda self: self.people)
    @rule(number=st.integers(0, 2), lost=st.sampled_from(["", "run", "run/adapters", "run/ledger", "data"]))
    def restore(self, number: int, lost: str) -> None:
        """Restore any backup. The deleted stay deleted, and everyone else can be found and trained again."""
        bench = self.bench
        bench.endpoint.database.close()
        if lost:
            shutil.rmtree(self.folder / lost, ignore_errors=True)
        restore(bench.endpoint.settings, self.backups[number % len(self.backups)])
        bench.restart_dispatcher()
        self.reconcile()
        for person in self.people:
            if person.outcome == "deleted":
                assert (self.traces_of(person), bench.a.get(person.url).status_code) == ([], 404)
                continue
            found = ok(bench.a.get(person.url))
            assert found["status"] != "ready" or adapters.served_version(bench.run.location, person.identity)
            if len(found["photos"]) < 3:
                ok(bench.a.post(f"{person.url}/cancel"))
                for photo in range(3):
                    ok(bench.a.put(f"{person.url}/photos/{photo}.jpg", content=f"photo {photo}"))
            ok(bench.a.post(f"{person.url}/train"))
            person.outcome = "ready"
        bench.reconcile()


@pytest.mark.process_timing
@pytest.mark.parametrize(
    "examples", [pytest.param(4, marks=pytest.mark.slow), pytest.param(12, marks=pytest.mark.soak)]
)
def test_the_database_and_the_run_agree_after_any_restore(examples: int) -> None:
    options = settings(
        phases=[Phase.generate],
        max_examples=examples,
        stateful_step_count=8,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(0)(Backups), settings=options)
