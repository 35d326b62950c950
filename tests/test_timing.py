"""CI retries the tests that are marked `process_timing`, and no others.

That marker is for tests that wait for processes or threads, and can therefore fail on an overloaded machine. These
tests run a second pytest on `SUITE`, with the option `--retry-timing` of the plugin `tests/timing.py`.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.nested_pytest import run_pytest

SUITE = """
import time
import pytest

@pytest.mark.process_timing
@pytest.mark.xdist_group("ray")
def test_in_a_group():
    assert False

@pytest.mark.process_timing
@pytest.mark.parametrize("text", ["a b@c"])
def test_with_a_parameter(text):
    assert False

def test_unmarked():
    time.sleep(0)
    assert False
"""
TIMING_TESTS = ["test_in_a_group", "test_with_a_parameter[a b@c]"]


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    (tmp_path / "test_suite.py").write_text(SUITE)
    return tmp_path


def test_failed_timing_tests_are_listed_and_run_once_more(suite: Path) -> None:
    result = run_pytest(suite, "--retry-timing", "-n", "1", "--dist", "loadgroup", "-k", "not unmarked")
    assert result.returncode == 1, result.stdout + result.stderr
    assert re.findall(r"^retry: test_suite.py::(.*)", result.stdout, re.M) == TIMING_TESTS
    assert result.stdout.count("2 failed in") == 2


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["-k", "not unmarked", "-x"],
        ["-k", "not unmarked", "--continue-on-collection-errors", "-o", "python_files=*.py"],
    ],
    ids=["another test fails", "the run stops early", "a file cannot be imported"],
)
def test_nothing_is_retried_if_a_retry_could_hide_a_failure(suite: Path, arguments: list[str]) -> None:
    (suite / "broken.py").write_text("import no_such_module")
    result = run_pytest(suite, "--retry-timing", *arguments)
    assert result.returncode == 1
    assert "retry: " not in result.stdout
