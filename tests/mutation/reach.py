"""Measures which lines each test runs, and chooses the tests for a mutant from that."""

import ast
import json
import time
from collections import Counter, defaultdict
from pathlib import Path

import coverage
import pytest

from tests.mutation import scope
from tests.mutation.forked_pytest import run_tests

TEST_LIMIT_S = 300


class Recorder:
    """A pytest plugin that adds each test's duration and lines to `tests`, and stores them in `file`."""

    def __init__(self, tests, file, deadline):
        self.tests = tests
        self.file = file
        self.deadline = deadline
        self.paths = list(scope.modules())
        self.coverage = coverage.Coverage(data_file=None, config_file=False, include=self.paths)
        self.contexts = [""]
        self.users = defaultdict(list)  # the tests to which the lines of each context count
        self.failed = set()

    def pytest_collection_finish(self):
        self.coverage.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        for context in (item.nodeid, *item.fixturenames):
            self.users[context].append(item.nodeid)
        self.tests[item.nodeid] = {"seconds": 0, "lines": defaultdict(set)}
        if time.monotonic() > self.deadline:
            item.session.shouldstop = "the time is over"
        return (yield from self._in_context(item.nodeid))

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        """Count the lines of a shared fixture for all of its tests, although only the first one runs them."""
        return (yield from self._in_context(fixturedef.argname)) if fixturedef.scope != "function" else (yield)

    def pytest_runtest_logreport(self, report):
        self.tests[report.nodeid]["seconds"] += report.duration
        if report.failed:
            self.failed.add(report.nodeid)

    def pytest_sessionfinish(self, session):
        self.coverage.stop()
        data = self.coverage.get_data()
        for path in self.paths:
            for line, contexts in data.contexts_by_lineno(str(Path(path).resolve())).items():
                for test in {test for context in contexts for test in self.users[context]} - self.failed:
                    self.tests[test]["lines"][path].add(line)
        is_complete = not session.shouldstop and session.exitstatus in (0, 1, pytest.ExitCode.NO_TESTS_COLLECTED)
        self.file.write_text(json.dumps({"is_complete": is_complete, "tests": self.tests}, default=sorted))

    def _in_context(self, context):
        self.contexts.append(context)
        self.coverage.switch_context(context)
        try:
            return (yield)
        finally:
            self.contexts.pop()
            self.coverage.switch_context(self.contexts[-1])


def measure(folder, deadline):
    """Return the duration and the lines of each test, or None if the deadline passed. The next call resumes."""
    file = folder / "reach.json"
    stored = json.loads(file.read_text()) if file.exists() else {"is_complete": False, "tests": {}}
    if not stored["is_complete"]:
        print("Measuring which lines each test runs.")
        known = set(stored["tests"])
        recorder = Recorder(stored["tests"], file, deadline)
        has_failed = run_tests(folder, scope.TESTS, lambda test: test not in known, TEST_LIMIT_S, [recorder], ())
        if has_failed and time.monotonic() < deadline:
            raise SystemExit(f"Tests fail without a mutant. See {folder / 'pytest.log'}, or repeat to omit them.")
        stored = json.loads(file.read_text())
    return stored["tests"] if stored["is_complete"] else None


def tests_for(mutant, tests):
    """Return the tests that reach a mutant. Quick tests, and those of files that run much of its module, come first."""
    lines = _lines_that_reach(mutant)
    reaching = [test for test in tests if lines.intersection(tests[test]["lines"].get(mutant.path, ()))]
    lines_of_file = defaultdict(set)
    for test in reaching:
        lines_of_file[file_of(test)].update(tests[test]["lines"][mutant.path])
    seconds_of_file = Counter()
    order = {}
    for test in sorted(reaching, key=lambda test: tests[test]["seconds"]):
        seconds_of_file[file_of(test)] += tests[test]["seconds"]
        order[test] = seconds_of_file[file_of(test)] / len(lines_of_file[file_of(test)]) ** 4
    on_ranks = [
        test for test in tests if test.startswith(scope.ON_RANKS) and mutant.path.startswith("magicid/training")
    ]
    return [test for test in sorted(reaching, key=order.get) if test not in on_ranks] + on_ranks


def file_of(test):
    return test.split("::")[0]


def _lines_that_reach(mutant):
    """Return the lines of the mutant's innermost statement. Any line of the module can depend on a constant."""
    source = Path(mutant.path).read_text()
    around = [
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.stmt)
        and min(part.lineno for part in [node, *getattr(node, "decorator_list", ())]) <= mutant.line <= node.end_lineno
    ]
    if not any(isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) for node in around):
        return set(range(1, source.count("\n") + 1))
    return set(range(around[-1].lineno, around[-1].end_lineno + 1))
