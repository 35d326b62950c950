"""Tries a seeded sample of mutants in the copy that `python -m tests.mutation` has made, and prints the survivors."""

import hashlib
import json
import math
import time
from collections import Counter
from itertools import accumulate
from pathlib import Path

from tests.mutation import options, reach, scope
from tests.mutation.forked_pytest import COLLECTION, run_tests
from tests.mutation.mutants import Mutant, draw, mutants_of

FOLDER = Path.cwd().parent
FIRST_BATCH_S = 1.5
UNFINISHED = 75  # the exit code after --minutes


def stored(file, compute):
    """Return the result of `compute()`, which only the first run calls."""
    if not file.exists():
        reach.write_json(file, compute())
    return json.loads(file.read_text())


def stop_unfinished():
    print("The time is over. Repeat the command to resume.")
    raise SystemExit(UNFINISHED)


def first_failure(names, tests):
    files = {reach.file_of(name) for name in names}
    # A shared fixture's setup time is recorded under the first test that uses it. Any selected test may now run that
    # setup, so the limit follows the slowest test in these files.
    longest_s = max(test["seconds"] for name, test in tests.items() if reach.file_of(name) in files)
    return run_tests(FOLDER, sorted(files), set(names).__contains__, math.ceil(20 + 5 * longest_s))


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
        with mutant.applied():
            fails_again = failed == COLLECTION or first_failure([test], tests) is not None
        if fails_again and first_failure([test], tests) is None:
            return {"caught_by": failed, "untried": untried}
        print(f"{test} does not count: run alone, it passes with the mutant or also fails without it.")
        waiting.remove(test)
    return {"caught_by": None, "untried": untried}


def report(results, seed, areas, tests):
    for number, (mutant, result) in enumerate(results.items(), start=1):
        if not result["caught_by"]:
            remark = f" ({result['untried']} further tests did not run)" if result["untried"] else ""
            if not reach.tests_for(mutant, tests):
                remark = " (no test reaches it without Ray or another process)"
            print(f"\nMutant {number} survived{remark}:\n{mutant.diff()}")
    if failing := [name for name, test in tests.items() if test.get("has_failed")]:
        print("\nThese tests fail without a mutant, so they were not used:", *failing, sep="\n")
    tried = Counter(areas[mutant.path] for mutant in results)
    caught = Counter(areas[mutant.path] for mutant, result in results.items() if result["caught_by"])
    print(f"\nSeed {seed}: the tests caught {caught.total()} of {tried.total()} mutants.")
    print(", ".join(f"{area} {caught[area]} of {tried[area]}" for area in dict.fromkeys(areas.values())))


def list_mutants(sampled, results_folder, deadline):
    mutants = []
    for path in sampled.areas:
        if time.monotonic() > deadline:
            stop_unfinished()
        file = results_folder / "mutants" / f"{path}.json"
        listed = stored(file, lambda path=path: list(filter(sampled.contains, mutants_of(path))))
        mutants += [Mutant(*fields) for fields in listed]
    return mutants


def measure_tests(sampled, sample_paths, results_folder, deadline):
    """Return each test's duration, and its lines in `sample_paths`. Each folder of tests runs in its own process."""
    tests = {}
    for test_folder, files in sampled.test_files_by_folder().items():
        file = results_folder / "reach" / test_folder / f"{digest(files)}.json"
        measured = reach.measure(FOLDER, file, files, list(sampled.areas), deadline)
        if measured is None:
            stop_unfinished()
        for name, test in measured.items():  # The lines of all modules would fill gigabytes.
            tests[name] = test | {"lines": {path: test["lines"][path] for path in sample_paths & test["lines"].keys()}}
    return tests


def digest(value):
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]


def main():
    chosen = options.parse()
    assert FOLDER.name.startswith("mutants-"), "this is not a temporary copy: run `make mutants`"
    deadline = time.monotonic() + 60 * chosen.minutes
    if chosen.since:
        results_folder = FOLDER / f"since-{chosen.since}"
        sampled = scope.of_changes(json.loads(results_folder.with_suffix(".json").read_text()))
    else:
        results_folder = FOLDER / "areas"
        sampled = scope.of_areas()
    if missing := [name for name in chosen.tests if not Path(name).exists()]:
        raise SystemExit(f"The commit has no {missing[0]}. Name test files or folders, relative to the checkout.")
    sampled = sampled._replace(tests=chosen.tests or sampled.tests)

    mutants = list_mutants(sampled, results_folder, deadline)
    sample = draw(mutants, chosen.seed, chosen.size)
    if not sample:
        raise SystemExit("The changed lines have no mutants. Name an earlier commit.")
    print(f"The sample has {len(sample)} of {len(mutants)} mutants.")
    tests = measure_tests(sampled, {mutant.path for mutant in sample}, results_folder, deadline)
    results = {}
    for mutant in sample:
        if time.monotonic() > deadline:
            stop_unfinished()
        file = results_folder / "results" / f"{digest([mutant, sampled.tests, chosen.test_seconds])}.json"
        results[mutant] = stored(file, lambda mutant=mutant: try_mutant(mutant, tests, chosen.test_seconds))
        print(len(results), f"{mutant.path}:{mutant.line}", results[mutant]["caught_by"] or "SURVIVED")
    report(results, chosen.seed, sampled.areas, tests)


if __name__ == "__main__":
    main()
