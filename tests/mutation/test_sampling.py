"""The sample of mutants is reproducible, each mutant gets the tests that reach it, and no test deletes elsewhere."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutation import reach, sample, scope
from tests.mutation.mutants import draw, mutants_of

ROOT = Path(__file__).parents[2]
SOURCE = """\
LIMIT: int | None = 3


def exceeds(value: int | float, *, other: int | None = None) -> bool | None:
    if other:
        return False
    return value > LIMIT
"""


@pytest.fixture
def mutants(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("limits.py").write_text(SOURCE)
    return list(mutants_of("limits.py"))


def recorded(**seconds_and_lines):
    return {
        f"test_limits.py::{name}": {"seconds": seconds, "lines": {"limits.py": lines}}
        for name, (seconds, lines) in seconds_and_lines.items()
    }


def test_the_scope_names_only_files_that_exist(monkeypatch):
    monkeypatch.chdir(ROOT)
    assert set(scope.modules().values()) == set(scope.AREAS)
    assert [name for name in scope.TESTS if not Path(name).exists()] == []
    file, _, test = scope.ON_RANKS.partition("::")
    assert test in Path(file).read_text()


def test_a_sample_follows_its_seed_and_has_no_annotations_or_syntax_errors(mutants):
    everything = draw(mutants, 7, 1000)
    assert draw(mutants, 7, 5) == everything[:5] != draw(mutants, 8, 5)
    assert {mutant.line for mutant in everything} == {1, 4, 5, 6, 7}
    assert all(mutant.source().count(" | ") == 4 for mutant in everything)
    assert len(mutants) - len(everything) == 10, "of the operators, only `/` can replace the signature's `*`"


def test_a_mutant_gets_the_tests_of_its_statement_and_a_constant_those_of_its_module(mutants):
    tests = recorded(slow=(9, [5, 7]), early=(2, [5, 6]), quick=(1, [5, 7]), unrelated=(1, []))
    names = {mutant.line: [test.partition("::")[2] for test in reach.tests_for(mutant, tests)] for mutant in mutants}
    assert (names[7], names[6], names[1]) == (["quick", "slow"], ["early"], ["quick", "early", "slow"])


@pytest.mark.parametrize(("max_seconds", "caught_by", "untried"), [(60, "test_limits.py::exact", 0), (5, None, 1)])
def test_only_a_test_that_passes_without_the_mutant_catches_it(mutants, monkeypatch, max_seconds, caught_by, untried):
    def first_failure(names, _):
        failing = ["broken"] if Path("limits.py").read_text() == SOURCE else ["broken", "exact"]
        return next((name for name in names if name.partition("::")[2] in failing), None)

    monkeypatch.setattr(sample, "first_failure", first_failure)
    tests = recorded(broken=(0.1, [7]), weak=(0.2, [7]), exact=(9, [7]))
    mutant = next(mutant for mutant in mutants if mutant.line == 7)
    assert sample.try_mutant(mutant, tests, max_seconds) == {"caught_by": caught_by, "untried": untried}
    assert Path("limits.py").read_text() == SOURCE


REMOVALS = """
import contextlib, os, pathlib, shutil
from tests.mutation.forked_pytest import forbid_removals_outside

os.chdir("copy")
forbid_removals_outside(pathlib.Path.cwd())
shutil.rmtree("own")
for remove in (os.remove, shutil.rmtree, lambda path: os.rename(path, "moved"), lambda path: os.rename("file", path)):
    for path in ("..", "../other", "../other/file", "link/file", os.path.abspath("../other/file")):
        with contextlib.suppress(OSError):
            remove(path)
"""


def test_a_mutant_can_remove_only_files_of_the_temporary_folder(tmp_path):
    for name in ("copy/file", "copy/own/file", "other/file"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "copy/link").symlink_to(tmp_path / "other")
    subprocess.run([sys.executable, "-c", REMOVALS], cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}, check=True)
    assert sorted(path.name for path in (tmp_path / "copy").iterdir()) == ["file", "link"]
    assert (tmp_path / "other/file").read_text() == "other/file"
