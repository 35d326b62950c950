"""The fault-injection trials of `chaos.py`. `tests/head/test_faults.py` injects several faults into a single run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.ray_jobs import chaos
from tests.ray_jobs.chaos import Outcome, Reference

pytestmark = [pytest.mark.timeout(2 * chaos.ONE_START_S), pytest.mark.xdist_group("ray")]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Reference:
    return chaos.undisturbed(tmp_path_factory.mktemp("undisturbed"))


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "seed"), chaos.TRIALS)
def test_a_fault_does_not_change_the_results(kind: str, seed: int, reference: Reference, tmp_path: Path) -> None:
    if kind == "disk full" and not chaos.can_mount():
        print("skipped: a small disk cannot be mounted here")
        pytest.skip("a small disk cannot be mounted here")
    outcome = chaos.run_trial(kind, seed, reference, tmp_path)
    assert outcome.problems == []
    assert outcome.adapters == len(reference.adapters) == 2
    assert outcome.again == 0


def test_a_trial_is_recognised_from_its_table_row() -> None:
    rows = [chaos.as_row(Outcome("cut off", 3, 0.25, "worker 1 for 20 s")), chaos.as_row(Outcome("head", 12, 0.5))]
    rows.append(chaos.as_row(Outcome("disk full", 1, 0.5, problems=["a|b"])))
    assert chaos.known(chaos.HEAD + "".join(rows)) == {("cut off", 3), ("head", 12), ("disk full", 1)}
    assert rows[0].endswith("| yes |\n")
    assert rows[2].endswith("| **no**: a/b |\n")
    assert all(row.count("|") == chaos.HEAD.splitlines()[0].count("|") for row in rows)
