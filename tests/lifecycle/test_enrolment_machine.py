"""Random sequences of enrolments, further versions, cancellations and deletions over HTTP, with faults.

The routes, the reconciler and the driver are the product's, and only the models and Ray are replaced. A training ends
as its client asked, whatever fails in between, and a deletion that was accepted leaves nothing behind. A person's data
is recognised by their random id, so that check does not depend on the product's declaration of files.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.lifecycle.enrolment_machine import Enrolments


@pytest.mark.process_timing
@pytest.mark.parametrize(
    "examples", [pytest.param(4, marks=pytest.mark.slow), pytest.param(60, marks=pytest.mark.soak)]
)
def test_trainings_end_as_requested_and_deletions_leave_nothing(examples: int) -> None:
    run_state_machine_as_test(
        seed(0)(Enrolments),
        settings=settings(
            max_examples=examples,
            stateful_step_count=8,
            deadline=None,
            suppress_health_check=list(HealthCheck),
            phases=[Phase.generate],
        ),
    )
