"""A pytest plugin whose option `--retry-timing` repeats the failed tests once, if all are marked `process_timing`.

A test that waits for processes, threads, servers or browsers can fail on an overloaded machine, so CI and the long
targets give it a second attempt. Any other test fails for a reason, and a retry could only hide that reason.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Generator

import pytest

MARKER = "process_timing"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--retry-timing",
        action="store_true",
        help=f"repeat the failed tests once, one at a time, but only if all of them are marked {MARKER}",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{MARKER}: waits for processes, threads or servers, so CI retries it once")


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Run the second attempt in a new process after the first has printed its failures, and return its exit code."""
    is_xdist_worker = hasattr(config, "workerinput")
    if is_xdist_worker or not config.getoption("retry_timing"):
        return (yield)
    config.pluginmanager.register(failures := Failures())
    exit_code = yield
    if not failures.to_retry:
        return exit_code
    for name in failures.to_retry:
        print(f"retry: {name}", flush=True)
    # Empty `addopts` select the tests whatever their markers are, and cannot ask for a third attempt.
    options = ["-q", "--override-ini=addopts=", *(f"-p{plugin}" for plugin in config.option.plugins)]
    if config.option.basetemp:
        options.append(f"--basetemp={config.option.basetemp}")
    command = [sys.executable, "-m", "pytest", *options, *failures.to_retry]
    return subprocess.call(command, cwd=config.rootpath, env={**os.environ, "PYTEST_ADDOPTS": ""})


class Failures:
    """Lists the failed tests in `to_retry` if passing them at a second attempt would make the whole run a pass."""

    def __init__(self) -> None:
        self.reports: list[pytest.TestReport | pytest.CollectReport] = []
        self.to_retry: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            self.reports.append(report)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        ran_to_the_end = exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
        if ran_to_the_end and all(MARKER in getattr(report, "keywords", ()) for report in self.reports):
            # Tests that share a fixture stay together and in their order.
            names = dict.fromkeys(report.nodeid for report in self.reports)
            self.to_retry = sorted(names, key=lambda name: name.split("::")[0])
