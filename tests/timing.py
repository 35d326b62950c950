"""A pytest plugin that lists the failed tests for a retry, if all of them are marked `process_timing`.

A test that waits for processes, threads, servers or browsers can fail on an overloaded machine, so `.ci/run` gives it a
second attempt. Any other test fails for a reason, and a retry could only hide that reason.
"""

from __future__ import annotations

from pathlib import Path

import pytest

MARKER = "process_timing"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--retry-list",
        type=Path,
        help=f"write the ids of the failed tests to this file, but only if all of them are marked {MARKER}",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{MARKER}: waits for processes, threads or servers, so CI retries it once")
    is_xdist_worker = hasattr(config, "workerinput")
    if (file := config.getoption("retry_list")) and not is_xdist_worker:
        config.pluginmanager.register(RetryList(file))


class RetryList:
    """Write the failed tests to a file if passing them at a second attempt would make the whole run a pass."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.failures: list[pytest.TestReport | pytest.CollectReport] = []
        file.unlink(missing_ok=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            self.failures.append(report)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        ran_to_the_end = exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
        if ran_to_the_end and all(MARKER in getattr(report, "keywords", ()) for report in self.failures):
            self.file.write_text("".join(sorted({f"{report.nodeid}\n" for report in self.failures})))
