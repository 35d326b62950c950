"""A pytest plugin that turns an unexpected skip into a failure.

CI and the Makefile's long targets load it, because their result must mean that the tests ran.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

EXPECTED = (
    # The hardware decides these.
    "needs a GPU", "simulated GPU", "this onnxruntime has CUDA",
    # These packages are not locked.
    "backbone.attention = ", "VBench is not installed", "the extra `wandb` is not installed",
    # A model hub can be unreachable.
    "cannot be downloaded",
    # No package provides this program.
    "set KUBERAY_OPERATOR",
)  # fmt: skip
"""Parts of the reasons for which a machine may skip a test after `.ci/install-programs` and `make setup`."""

Report = pytest.TestReport | pytest.CollectReport


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, Report, Report]:
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not any(part in reason for part in EXPECTED):
            report.outcome = "failed"
            report.longrepr = f"Unexpected skip: {reason}. Remove its cause, or allow it in tests/strict_skips.py."
    return report


pytest_make_collect_report = pytest_runtest_makereport  # A whole module can skip itself.
