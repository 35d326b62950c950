"""The sample of mutants is reproducible, each mutant gets the tests that reach it, and no test deletes elsewhere."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutation import omissions, reach, sample, scope
from tests.mutation.changes import changed_lines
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
    for name in (scope.ON_RANKS, *scope.ON_DECLARATIONS):
        file, _, test = name.partition("::")
        assert test in Path(file).read_text()


def test_the_changes_may_be_caught_by_the_tests_of_every_folder_that_can_share_a_process(monkeypatch):
    monkeypatch.chdir(ROOT)
    by_folder = scope.of_changes({}).test_files_by_folder()
    assert "tests/test_docs.py" in by_folder["tests"]
    assert "tests/serve/api/test_usage.py" in by_folder["tests/serve/api"]
    assert by_folder.keys().isdisjoint(["tests/simulated_gpu", "tests/mutation"])


def test_only_the_added_and_edited_lines_of_the_packages_are_mutated(tmp_path, monkeypatch):
    def commit(files):
        for name, text in files.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)
        subprocess.run(["git", "add", "--all"], check=True)
        author = ["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
        subprocess.run(["git", *author, "commit", "--quiet", "--message=Change"], check=True)

    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "--quiet"], check=True)
    commit({"serve/api/limits.py": SOURCE, "magicid/old.py": "A = 1\n", "magicid/cut.py": "B = 2\nC = 3\n"})
    Path("magicid/old.py").rename("magicid/moved.py")
    edited = SOURCE.replace("= 3", "= 4").replace("value > LIMIT", "value >= LIMIT")
    commit({"serve/api/limits.py": edited, "magicid/cut.py": "B = 2\n", "ray_jobs/new.py": "D = 4\nE = 5\n"})
    commit({"tests/test_new.py": "F = 6\n", "serve/page.js": "G = 7\n"})

    lines = changed_lines("HEAD~2", "HEAD")
    assert lines == {"ray_jobs/new.py": [1, 2], "serve/api/limits.py": [1, 7]}
    changes = scope.of_changes(lines)
    assert changes.areas == {"ray_jobs/new.py": "ray_jobs", "serve/api/limits.py": "serve"}
    assert {mutant.line for mutant in mutants_of("serve/api/limits.py") if changes.contains(mutant)} == {1, 7}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("x = f('é', a=(1), b=g(c=2))", ["x = f('é',  b=g(c=2))", "x = f('é', a=(1), )", "x = f('é', a=(1), b=g())"]),
        ("x = f(\n    a=a,\n    **b,\n)", ["x = f(\n    \n    **b,\n)", "x = f(\n    a=a,\n    \n)"]),
        ("if x:\n    save(\n        x\n    )\ny = load()", ["if x:\n    pass\ny = load()"]),
        ("async def f():\n    await save()", ["async def f():\n    pass"]),
        ("x: Annotated[int, Field(ge=1)] = f'{g(a=1)}'", []),
    ],
)
def test_a_mutant_omits_one_keyword_argument_or_one_call(tmp_path, source, expected):
    (file := tmp_path / "calls.py").write_text(source)
    assert [mutant.source() for mutant in mutants_of(str(file)) if mutant.operator in omissions.OPERATORS] == expected


def test_the_measurement_resumes_and_omits_a_test_that_ends_its_process(tmp_path, monkeypatch):
    file = tmp_path / "reach.json"
    selections = []

    def run_tests(_folder, _files, is_selected, *_):
        selections.append([name for name in ("measured", "hangs", "last") if is_selected(name)])
        if is_selected("hangs"):
            return "hangs"
        reach.write_json(file, {"is_complete": True, "tests": json.loads(file.read_text())["tests"] | {"last": {}}})

    def measure(deadline):
        return reach.measure(tmp_path, file, ["test_limits.py"], ["limits.py"], deadline)

    monkeypatch.setattr(reach, "run_tests", run_tests)
    reach.write_json(file, {"is_complete": False, "tests": {"measured": {}}})
    assert measure(-math.inf) is None
    assert measure(math.inf) == measure(-math.inf) == {"measured": {}, "hangs": reach.FAILED, "last": {}}
    assert selections == [["hangs", "last"], ["last"]]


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


def test_a_constant_and_a_signature_also_get_the_working_tests_of_declarations(mutants):
    working, failing, _ = scope.ON_DECLARATIONS
    tests = {working: {"seconds": 1, "lines": {}}, failing: reach.FAILED}
    chosen = {mutant.line: reach.tests_for(mutant, tests) for mutant in mutants}
    assert (chosen[1], chosen[4], chosen[7]) == ([working], [working], [])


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


def test_a_test_that_fails_only_once_does_not_catch_a_mutant(mutants, monkeypatch):
    failures = iter(["test_limits.py::flaky"])
    monkeypatch.setattr(sample, "first_failure", lambda *_: next(failures, None))
    mutant = next(mutant for mutant in mutants if mutant.line == 7)
    assert sample.try_mutant(mutant, recorded(flaky=(0.1, [7])), 60)["caught_by"] is None


def test_every_test_has_the_time_to_set_up_its_files_shared_fixture(monkeypatch):
    monkeypatch.setattr(sample, "run_tests", lambda _folder, _files, _is_selected, limit_s: limit_s)
    tests = recorded(first=(40, [7]), second=(0.1, [7])) | {"test_other.py::long": {"seconds": 500}}
    assert 40 < sample.first_failure(["test_limits.py::second"], tests) < 500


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
