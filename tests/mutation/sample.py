"""Tries a seeded sample of mutants in the copy that `python -m tests.mutation` has made, and prints the survivors."""

import argparse
import json
import math
import time
from collections import Counter
from itertools import accumulate
from pathlib import Path

from tests.mutation import reach, scope
from tests.mutation.forked_pytest import COLLECTION, run_tests
from tests.mutation.mutants import Mutant, draw, mutants_of

FOLDER = Path.cwd().parent
FIRST_BATCH_S = 1.5
UNFINISHED = 75  # the exit code after --minutes


def stored(name, compute):
    """Return the result of `compute()`, which only the first run calls."""
    file = FOLDER / f"{name}.json"
    if not file.exists():
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps(compute()))
    return json.loads(file.read_text())


def stop_unfinished():
    print("The time is over. Repeat the command to resume.")
    raise SystemExit(UNFINISHED)


def first_failure(names, tests):
    limit_s = math.ceil(20 + 5 * max(tests[name]["seconds"] for name in names))
    return run_tests(FOLDER, sorted({reach.file_of(name) for name in names}), set(names).__contains__, limit_s)


def try_mutant(mutant, tests, max_seconds):
    """Return the test that catches a mutant or None, and the number of its tests that did not fit into `max_seconds`.

    The tests run in growing batches, because most mutants fail one of the first, and collecting all files is slow.
    """
    reaching = reach.tests_for(mutant, tests)
    ends_s = dict(zip(reaching, accumulate(tests[name]["seconds"] for name in reaching)))
    waiting = [name for name in reaching if ends_s[name] <= max_seconds]
    untried = len(reaching) - len(waiting)
    while waiting:
        batch = [name for name in waiting if ends_s[name] <= FIRST_BATCH_S + 4 * ends_s[waiting[0]]]
        with mutant.applied():
            failed = first_failure(batch, tests)
        if failed is None:
            del waiting[: len(batch)]
            continue
        test = batch[0] if failed == COLLECTION else failed
        if first_failure([test], tests) is None:
            return {"caught_by": failed, "untried": untried}
        print(f"{test} also fails without the mutant, so it does not count.")
        waiting.remove(test)
    return {"caught_by": None, "untried": untried}


def report(results, seed):
    areas = scope.modules()
    for number, (mutant, result) in enumerate(results.items(), start=1):
        if not result["caught_by"]:
            untried = f" ({result['untried']} further tests did not run)" if result["untried"] else ""
            print(f"\nMutant {number} survived{untried}:\n{mutant.diff()}")
    tried = Counter(areas[mutant.path] for mutant in results)
    caught = Counter(areas[mutant.path] for mutant, result in results.items() if result["caught_by"])
    print(f"\nSeed {seed}: the tests caught {caught.total()} of {tried.total()} mutants.")
    print(", ".join(f"{area} {caught[area]} of {tried[area]}" for area in scope.AREAS))


def main():
    parser = argparse.ArgumentParser("python -m tests.mutation", description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--size", type=int, default=120, help="the number of mutants")
    parser.add_argument("--minutes", type=float, default=math.inf, help="stop after this time; the next run resumes")
    parser.add_argument("--test-seconds", type=float, default=120, help="the most test time for one mutant")
    options = parser.parse_args()
    assert FOLDER.name.startswith("mutants-"), "this is not a temporary copy: run `make mutants`"
    deadline = time.monotonic() + 60 * options.minutes

    if not (tests := reach.measure(FOLDER, deadline)):
        stop_unfinished()
    mutants = stored("mutants", lambda: [mutant for path in scope.modules() for mutant in mutants_of(path)])
    results = {}
    for mutant in draw([Mutant(*fields) for fields in mutants], options.seed, options.size):
        if time.monotonic() > deadline:
            stop_unfinished()
        name = f"results-{options.test_seconds:g}/" + "-".join(map(str, mutant)).replace("/", ".")
        results[mutant] = stored(name, lambda mutant=mutant: try_mutant(mutant, tests, options.test_seconds))
        print(len(results), f"{mutant.path}:{mutant.line}", results[mutant]["caught_by"] or "SURVIVED")
    report(results, options.seed)


if __name__ == "__main__":
    main()
