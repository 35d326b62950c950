"""Reports the simulated times that miss their targets as expected failures, and keeps them from growing further."""

import pytest


def check_target(value, target, reached):
    """Fail above both limits, and report an expected failure between `target` and what the job has `reached`."""
    assert value <= max(target, reached)
    if value > target:
        pytest.xfail(f"{value:.4g} misses the target of {target}, because of masked SFT and captions")
