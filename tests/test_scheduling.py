"""The order of the test queue, and the times in the summary."""

from __future__ import annotations

import re

import pytest

from tests.nested_pytest import run_pytest

MARKERS = {
    "a": ['xdist_group("deepspeed")'],
    "b": ["quick"] * 3,
    "c": ["slow", "quick"],
    "d": ["slow", "distributed"],
    "e": ['xdist_group("ray-2")'],
    "f": ['xdist_group("ray")'],
}
EACH_PHASE_TAKES_A_SECOND = "def pytest_runtest_makereport(call): call.duration = 1.0"


@pytest.mark.slow
def test_long_files_start_first_stay_on_one_worker_and_are_timed(tmp_path):
    for name, markers in MARKERS.items():
        tests = [f"@pytest.mark.{marker}\ndef test_{number}(): pass" for number, marker in enumerate(markers)]
        (tmp_path / f"test_{name}.py").write_text("\n".join(["import pytest", *tests]))
    (tmp_path / "conftest.py").write_text(EACH_PHASE_TAKES_A_SECOND)

    queue = run_pytest(tmp_path, "-p", "tests.scheduling", "--collect-only", "-q").stdout
    assert "".join(re.findall(r"^test_(\w)\.py::", queue, re.M)) == "feddccbbba"

    output = run_pytest(tmp_path, "-p", "tests.scheduling", "-v", "-n", "2", "--dist", "loadgroup").stdout
    assert len(set(re.findall(r"(gw\d).* PASSED test_(\w)", output))) == len(MARKERS)
    assert re.search(r"slowest files, of 30 s on all workers =+\n +9 s test_b.py\n", output)
