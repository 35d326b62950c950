"""The fault-injection trials of `chaos/`. `tests/head/test_faults.py` injects several faults into a single run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.ray_jobs.chaos import places, scenarios, table, trial
from tests.ray_jobs.chaos.results import Reference
from tests.ray_jobs.chaos.trial import Outcome
from tests.soak_size import sized

pytestmark = [pytest.mark.timeout(2 * trial.ONE_START_S), pytest.mark.xdist_group("ray")]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Reference:
    return scenarios.undisturbed(tmp_path_factory.mktemp("undisturbed"))


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "seed"), sized(full=scenarios.TRIALS, small=[("store", 1)]))
def test_a_fault_does_not_change_the_results(kind: str, seed: int, reference: Reference, tmp_path: Path) -> None:
    if kind == "disk full" and not places.can_mount():
        print("skipped: a small disk cannot be mounted here")
        pytest.skip("a small disk cannot be mounted here")
    outcome = scenarios.run_trial(kind, seed, reference, tmp_path)
    assert outcome.problems == []
    assert outcome.adapters == len(reference.adapters) == 2
    assert outcome.again == 0


def test_a_trial_is_recognised_from_its_table_row() -> None:
    rows = [table.as_row(Outcome("cut off", 3, 0.25, "worker 1 for 20 s")), table.as_row(Outcome("head", 12, 0.5))]
    rows.append(table.as_row(Outcome("disk full", 1, 0.5, problems=["a|b"])))
    assert table.known(table.HEAD + "".join(rows)) == {("cut off", 3), ("head", 12), ("disk full", 1)}
    assert rows[0].endswith("| yes |\n")
    assert rows[2].endswith("| **no**: a/b |\n")
    assert all(row.count("|") == table.HEAD.splitlines()[0].count("|") for row in rows)
