"""CI retries the tests that depend on process timing, and no others."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SUITE = """
import subprocess, sys, threading
import pytest

class Server:
    def start(self):
        self.thread = threading.Thread(target=print)

@pytest.fixture
def server():
    return Server()

def start_child():
    return subprocess.Popen([sys.executable, "-c", ""])

def test_with_a_fixture(server):
    assert False

@pytest.mark.parametrize("text", ["a b@c"])
def test_with_a_helper(text):
    assert start_child().wait() == 1

@pytest.mark.xdist_group("ray")
def test_with_ray():
    assert False

@pytest.mark.process_timing
def test_with_the_marker():
    assert False

def test_arithmetic():
    assert 1 + 1 == 3
"""
TIMING_TESTS = ["test_with_a_fixture", "test_with_a_helper[a b@c]", "test_with_ray", "test_with_the_marker"]


def run_pytest(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.timing", "-p", "xdist", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    (tmp_path / "test_suite.py").write_text(SUITE)
    return tmp_path


def test_failed_timing_tests_are_listed_and_can_be_run_again(suite: Path) -> None:
    first = run_pytest(suite, "--retry-list=retry.txt", "-n", "1", "--dist", "loadgroup", "-k", "not arithmetic")
    assert first.returncode == 1, first.stdout + first.stderr
    assert (suite / "retry.txt").read_text().splitlines() == [f"test_suite.py::{name}" for name in TIMING_TESTS]
    assert "4 failed in" in run_pytest(suite, "@retry.txt").stdout


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["-k", "not arithmetic", "-x"],
        ["-k", "not arithmetic", "--continue-on-collection-errors", "-o", "python_files=*.py"],
    ],
    ids=["another test fails", "the run stops early", "a file cannot be imported"],
)
def test_nothing_is_retried_if_a_retry_could_hide_a_failure(suite: Path, arguments: list[str]) -> None:
    (suite / "broken.py").write_text("import no_such_module")
    (suite / "retry.txt").write_text("left by an earlier run")
    assert run_pytest(suite, "--retry-list=retry.txt", *arguments).returncode == 1
    assert not (suite / "retry.txt").exists()
