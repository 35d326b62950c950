"""Tests that a job tells faulty GPUs from bad work items, with its real decisions and a simulated actor pool.

`SimulatedPool` takes each GPU's kind, each item's kind, the maximum number of actors, and the items per block. It
resumes a stopped job until every item has an outcome, and `jobs` counts those starts. `runs` counts each item's
attempts, `computed` its successes, and `loads` each GPU's model loads. `quarantined` holds the GPUs that were ever
taken out of use, and `known` the items whose failures stopped a job.
"""

import random

import pytest

from magicid._faults import MAX_SUSPECT_GPUS
from tests.faults.simulated_pool import ATTEMPTS, BAD_ITEMS, FAULTY_GPUS, SimulatedPool


def mixture(seed):
    """Return a pool with at least one healthy GPU, and with fewer faulty ones than an item may be tried on."""
    dice = random.Random(seed)
    gpus = ["healthy"] * dice.randint(1, 5) + dice.choices(FAULTY_GPUS, k=dice.randrange(MAX_SUSPECT_GPUS))
    dice.shuffle(gpus)
    bad_share = dice.choice([0, 0.05, 0.3])
    items = [dice.choice(BAD_ITEMS) if dice.random() < bad_share else "good" for _ in range(dice.randint(1, 40))]
    return SimulatedPool(gpus, items, dice.choice([1, 2, 100]), dice.choice([1, 1, 4]), seed)


@pytest.mark.parametrize("first_seed", range(0, 600, 150))
def test_good_items_finish_once_with_bounded_work_and_no_healthy_gpu_is_quarantined(first_seed):
    for seed in range(first_seed, first_seed + 150):
        pool = mixture(seed).run()
        good = [item for item, kind in enumerate(pool.items) if kind == "good"]
        assert [item for item, outcome in sorted(pool.outcomes.items()) if outcome == "completed"] == good, seed
        assert pool.computed == dict.fromkeys(good, 1), seed
        assert all(pool.gpus[gpu] != "healthy" for gpu in pool.quarantined), seed
        assert max(pool.runs.values()) <= (ATTEMPTS + 3 * MAX_SUSPECT_GPUS) * pool.jobs, seed
        if len(good) == len(pool.items):  # Each faulty GPU spoils a few blocks at most, and stops nothing.
            faulty = sum(kind != "healthy" for kind in pool.gpus)
            assert pool.runs.total() <= len(good) + faulty * (2 + faulty) * 2 * pool.block_size, seed
            assert pool.jobs == 1, seed
        assert pool.jobs <= len(pool.items), seed


@pytest.mark.parametrize("fault", FAULTY_GPUS)
@pytest.mark.parametrize("rows", [4, 40])
def test_a_faulty_gpu_is_quarantined_and_the_others_load_once(fault, rows):
    for seed in range(20):
        pool = SimulatedPool([fault, "healthy", "healthy"], ["good"] * rows, seed=seed).run()
        assert (pool.loads[1], pool.loads[2], pool.jobs) == (1, 1, 1), seed
        assert pool.runs.total() <= rows + 2, seed
        assert pool.quarantined == {0} or rows == 4, seed


@pytest.mark.parametrize(("kind", "runs"), [("nan", 2), ("crashing", 2), ("hanging", 2), ("rejected", 1)])
def test_a_bad_item_runs_on_one_further_gpu_unless_it_was_rejected(kind, runs):
    pool = SimulatedPool(["healthy"] * 8, ["good"] * 30 + [kind] + ["good"] * 30).run()
    assert (pool.runs[30], pool.outcomes[30], pool.quarantined) == (runs, "failed", set())


def test_a_pool_of_one_actor_leaves_a_faulty_gpu():
    pool = SimulatedPool(["nan", "healthy"], ["good"] * 20, size=1).run()
    assert (pool.runs.total(), pool.loads, pool.quarantined) == (22, {0: 1, 1: 1}, {0})


def test_three_adjacent_rows_that_crash_the_only_gpu_stop_one_job():
    pool = SimulatedPool(["healthy"], ["good"] * 5 + ["crashing"] * 3 + ["good"] * 12).run()
    assert (pool.jobs, pool.computed.total(), pool.known) == (2, 17, {"5", "6", "7"})
