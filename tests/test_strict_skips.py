"""The plugin `tests/strict_skips.py` turns an unexpected skip into a failure, in CI and the Makefile's long targets.

Each test runs a second pytest on generated files. `--retry-timing` repeats failed tests once if they are marked
`process_timing`.
"""

from __future__ import annotations

import pytest

from tests.nested_pytest import run_pytest


@pytest.mark.parametrize(
    ("code", "is_expected"),
    [
        ("@pytest.mark.skip(reason='one GPU')\ndef test_ranks(): pass", False),
        ("def test_page(): pytest.skip(NO_BROWSER)", False),
        ("pytest.importorskip('no_such_module')", False),
        ("def test_kernel(): pytest.skip('this attention backend needs a GPU')", True),
    ],
    ids=["a marker", "a missing program", "a whole module", "no GPU"],
)
def test_an_unexpected_skip_fails(code, is_expected, tmp_path):
    (tmp_path / "test_passes.py").write_text("def test_passes(): pass")
    (tmp_path / "test_skips.py").write_text(f"import pytest\nfrom tests.programs import NO_BROWSER\n{code}")
    result = run_pytest(tmp_path, "-p", "tests.strict_skips")
    assert (result.returncode == 0) == is_expected
    assert ("Unexpected skip" in result.stdout) != is_expected


@pytest.mark.parametrize(("second_attempt", "passes"), [("pass", True), ("assert 0", False), ("pytest.skip()", False)])
def test_a_timing_test_must_pass_its_second_attempt(second_attempt, passes, tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -m 'not process_timing'")
    (tmp_path / "test_late.py").write_text(
        "import os, pytest\n@pytest.mark.process_timing\ndef test_late():\n"
        f"    assert os.path.exists('tried'), os.mkdir('tried')\n    {second_attempt}"
    )
    result = run_pytest(tmp_path, "-p", "tests.strict_skips", "--retry-timing", "-m", "process_timing")
    assert "retry: test_late.py" in result.stdout
    assert (result.returncode == 0) == passes
