"""A pytest plugin that marks the tests that depend on process timing, and lists them for a retry when they fail.

A test that waits for processes, threads, servers or browsers can fail on an overloaded machine, so `.ci/run` gives it a
second attempt. Any other test fails for a reason, and a retry could only hide that reason.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

import pytest

MARKER = "process_timing"
TIMING_NAMES = {
    "Popen", "Process", "Pool", "ProcessPoolExecutor", "Thread", "Timer", "ThreadPoolExecutor",
    "kill", "killpg", "send_signal", "sleep", "monotonic", "sync_playwright",
}  # fmt: skip
"""Code that uses one of these names starts something concurrent, signals it or waits for it."""
TIMING_FILES = ("tests/ray_jobs/test_process_limits.py", "tests/ray_jobs/test_ray_start.py")
"""These tests wait only inside the product or inside scripts for child processes, where the names cannot be seen."""


def _names_in(code: CodeType) -> set[str]:
    """Return the global and attribute names that a function uses, including those of its nested functions."""
    nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return set(code.co_names).union(*map(_names_in, nested))


def _functions_of(value: object, package: str, used_names: set[str]) -> Iterator[object]:
    """Yield a function, the methods of a class or the used members of a module, if `package` defines it."""
    if inspect.ismodule(value):
        if value.__name__.partition(".")[0] == package:
            for name in used_names & vars(value).keys():
                if not inspect.ismodule(member := vars(value)[name]):
                    yield from _functions_of(member, package, used_names)
    elif inspect.isclass(value):
        for base in value.__mro__:
            if base.__module__.partition(".")[0] == package:
                yield from filter(inspect.isfunction, vars(base).values())
    elif inspect.isfunction(value) and (value.__module__ or "").partition(".")[0] == package:
        yield value


def depends_on_timing(functions: list[object], package: str) -> bool:
    """Return whether these functions, or the helpers in `package` that they refer to, use one of `TIMING_NAMES`."""
    pending, seen = [found for function in functions for found in _functions_of(function, package, set())], set()
    while pending:
        function = inspect.unwrap(pending.pop())
        if function in seen or not inspect.isfunction(function):
            continue
        seen.add(function)
        names = _names_in(function.__code__)
        if names & TIMING_NAMES:
            return True
        for name in names & function.__globals__.keys():
            pending += _functions_of(function.__globals__[name], package, names)
    return False


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test that starts Ray, or whose code, fixtures or helpers depend on timing."""
    if not isinstance(item, pytest.Function):
        return
    group = item.get_closest_marker("xdist_group")
    fixtures = [definitions[-1].func for definitions in item._fixtureinfo.name2fixturedefs.values()]
    package = item.module.__name__.partition(".")[0]
    starts_ray = group is not None and group.args in (("ray",), ("ray-2",))
    if starts_ray or item.nodeid.startswith(TIMING_FILES) or depends_on_timing([item.function, *fixtures], package):
        item.add_marker(MARKER)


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
