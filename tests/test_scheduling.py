"""Tests our pytest plugin `tests/scheduling.py`, by running a second pytest on generated test files."""

from __future__ import annotations

import re

import pytest

from tests.nested_pytest import run_pytest

pytestmark = pytest.mark.slow

# Each generated file has one empty test for each of its markers.
MARKERS_BY_FILE = {
    "deepspeed": ['xdist_group("deepspeed")'],
    "no_slow_test": ["quick"] * 3,
    "one_slow_test": ["slow", "quick"],
    "two_slow_tests": ["slow", "distributed"],
    "with_another_ray": ['xdist_group("ray-2")'],
    "with_ray": ['xdist_group("ray")'],
}
EACH_PHASE_TAKES_A_SECOND = "def pytest_runtest_makereport(call): call.duration = 1.0"


@pytest.fixture(scope="module")
def suite(tmp_path_factory):
    folder = tmp_path_factory.mktemp("suite")
    for name, markers in MARKERS_BY_FILE.items():
        tests = [f"@pytest.mark.{marker}\ndef test_{number}(): pass" for number, marker in enumerate(markers)]
        (folder / f"test_{name}.py").write_text("\n".join(["import pytest", *tests]))
    (folder / "conftest.py").write_text(EACH_PHASE_TAKES_A_SECOND)
    return folder


@pytest.fixture(scope="module")
def output_of_two_workers(suite):
    return run_pytest(suite, "-p", "tests.scheduling", "-v", "-n", "2", "--dist", "loadgroup").stdout


def test_ray_and_slow_files_are_queued_first_and_deepspeed_last(suite):
    queue = run_pytest(suite, "-p", "tests.scheduling", "--collect-only", "-q").stdout
    file_order = ["with_ray", "with_another_ray", "two_slow_tests", "one_slow_test", "no_slow_test", "deepspeed"]
    file_of_each_test = [name for name in file_order for _ in MARKERS_BY_FILE[name]]
    assert re.findall(r"^test_(\w+)\.py::", queue, re.M) == file_of_each_test


def test_each_file_runs_on_one_worker(output_of_two_workers):
    workers_and_files = set(re.findall(r"(gw\d).* PASSED test_(\w+)", output_of_two_workers))
    assert sorted(name for _, name in workers_and_files) == sorted(MARKERS_BY_FILE)


def test_the_summary_starts_with_the_longest_file(output_of_two_workers):
    # Each test takes 3 s for its setup, call and teardown. The longest file has three of the ten tests.
    assert re.search(r"slowest files, of 30 s on all workers =+\n +9 s test_no_slow_test.py\n", output_of_two_workers)
