"""Tests our pytest plugin `tests/named_files.py` with the project's default selection, in a second pytest."""

import re
import tomllib

import pytest

from tests.nested_pytest import ROOT, run_pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("arguments", "selected"),
    [
        ([], "first/quick second/quick"),
        (["second", "first/test_first.py"], "first/quick first/slow second/quick"),
        (["first/test_first.py::test_slow"], "first/slow"),
        (["-n", "1", "first/test_first.py"], "first/quick first/slow"),
        (["-m", "not slow", "first/test_first.py"], "first/distributed first/quick"),
    ],
)
def test_a_named_file_runs_its_slow_tests_unless_markers_are_given(tmp_path, arguments, selected):
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    markers = "\n ".join([*options["markers"], "quick"])
    (tmp_path / "pytest.ini").write_text(f"[pytest]\naddopts = {options['addopts']}\nmarkers = {markers}\n")
    tests = [f"@pytest.mark.{marker}\ndef test_{marker}(): pass" for marker in ("quick", "slow", "distributed")]
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"test_{name}.py").write_text("\n".join(["import pytest", *tests]))
    output = run_pytest(tmp_path, "-p", "tests.named_files", "-rp", *arguments).stdout
    passed = re.findall(r"^PASSED (\w+)/.*::test_(\w+)", output, re.M)
    assert sorted(map("/".join, passed)) == selected.split(), output


def test_the_projects_tests_use_the_plugin(request):
    assert request.config.pluginmanager.has_plugin("tests.named_files")
