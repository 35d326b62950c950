"""A pytest plugin that orders the queue from which the workers take tests, and prints the time of the longest files."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest

GROUP_POSITIONS = {
    # Tests that start Ray come first, with one group on each worker. On two cores, a cluster of several nodes slows any
    # other cluster, so such tests belong to the group "ray", where they run one after another.
    "ray": -2,
    "ray-2": -1,
    # DeepSpeed leaves its process group in the worker, after which no test could create its own.
    "deepspeed": 1,
}
SHOWN_FILES, SHOWN_FROM_S = 40, 5


@pytest.hookimpl(trylast=True)  # Deselected tests must not count.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep each file on one worker, so that its fixtures run once, and start with the files that take longest.

    A file's length is estimated by its number of slow tests. Quick files then fill the time until both workers finish.
    """
    for item in items:
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(_file(item.nodeid)))
    slow_tests = Counter(_group(item) for item in items if any(map(item.get_closest_marker, ("slow", "distributed"))))
    items.sort(key=lambda item: (GROUP_POSITIONS.get(_group(item), 0), -slow_tests[_group(item)]))


def pytest_terminal_summary(terminalreporter) -> None:
    """Print each long file's wall-clock time, which includes its fixtures and the processes that it waits for."""
    seconds = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[_file(report.nodeid)] += report.duration
    longest = [f"{time:5.0f} s {file}" for file, time in seconds.most_common(SHOWN_FILES) if time >= SHOWN_FROM_S]
    if longest:
        terminalreporter.section(f"slowest files, of {seconds.total():.0f} s on all workers")
        terminalreporter.write_line("\n".join(longest))


def _file(test_id: str) -> str:
    return test_id.split("::")[0]


def _group(item: pytest.Item) -> str:
    return item.get_closest_marker("xdist_group").args[0]
