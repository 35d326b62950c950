"""Tests a progress bar's estimate of the time left against the true end of simulated work.

`screen.now` is the simulated clock in seconds, and a `row` is one bar. `row.time_item(worker, 0)` reports that this
worker has just finished an item, while `row.update(n)` reports only the total count.
"""

import heapq
import random
from collections import Counter
from itertools import pairwise

import pytest

from tests.ray_jobs.monitoring.screen import Screen

# Each worker's start and its time per item, both in units of a typical item's time.
POOLS = {
    "one worker": [(5, 1)],
    "in lockstep": [(100, 1)] * 8,
    "staggered": [(2 + number / 15, 1) for number in range(15)],
    "growing": [(1, 1)] * 2 + [(10, 1)] * 10,
    "mixed GPUs": [(1, 0.7)] * 3 + [(1, 1.4)] * 3,
}


def simulate(pool, items, seconds, spread=0.05):
    """Return (time, worker) for each finished item, in order. A free worker takes the next item."""
    generator = random.Random(0)
    free = sorted((start * seconds, worker) for worker, (start, _) in enumerate(pool))
    finished = []
    for _ in range(items):
        at, worker = free[0]
        finished.append((at + pool[worker][1] * seconds * generator.uniform(1 - spread, 1 + spread), worker))
        heapq.heapreplace(free, finished[-1])
    return sorted(finished)


@pytest.mark.parametrize("seconds", [1, 30, 287, 1200])
@pytest.mark.parametrize("items_per_worker", [6, 30])
@pytest.mark.parametrize("pool", POOLS.values(), ids=POOLS)
def test_the_time_left_is_within_30_percent_once_every_worker_has_finished_two_items(pool, items_per_worker, seconds):
    """In the stage's last moments, an item's own variation of 5% exceeds any share of the remaining time."""
    finished = simulate(pool, items_per_worker * len(pool) + 1, seconds)
    screen = Screen()
    row = screen.display.begin("videos", len(finished))
    counts = Counter()
    checked = 0
    for (at, worker), (following, _) in pairwise(finished):
        screen.now = at
        row.time_item(str(worker), 0)
        counts[worker] += 1
        if len(counts) == len(pool) and min(counts.values()) >= 2:
            for screen.now in (at, (at + following) / 2):
                truth = finished[-1][0] - screen.now
                assert (row.seconds_left() or 0) == pytest.approx(truth, rel=0.3, abs=0.1 * seconds)
                checked += 1
    assert checked >= 10


@pytest.mark.parametrize("seconds", [1, 30, 1200])
def test_a_resumed_training_counts_neither_its_start_nor_its_checkpoint(seconds):
    screen = Screen()
    row = screen.display.begin("hpo", 1000)
    for step in (501, 502):
        screen.now = 600 + (step - 500) * seconds
        row.update(step)
    assert row.seconds_left() == pytest.approx(498 * seconds)


def test_counts_alone_suffice_for_a_long_batch_in_blocks():
    finished = simulate([(0.5 + number / 45, 1) for number in range(15)], 500, 3 * 287, spread=0.02)
    screen = Screen()
    row = screen.display.begin("videos", 1500, is_visible=False)
    for blocks, (screen.now, _) in enumerate(finished[:-30], 1):
        row.update(3 * blocks)
        if blocks >= 30:
            assert row.seconds_left() == pytest.approx(finished[-1][0] - screen.now, rel=0.3)


def test_a_lost_worker_stops_counting_and_a_stall_is_reported():
    screen = Screen()
    row = screen.display.begin("videos", 100)
    for minute in range(1, 9):
        screen.now = 60 * minute
        for worker in "ab" if minute <= 2 else "a":
            row.time_item(worker, 0)
    assert row.seconds_left() == pytest.approx(90 * 60)
    screen.now += 600
    assert row.bar().status == "no progress for 10 min"


def test_a_new_pool_counts_stored_clips_once_and_does_not_take_their_pace():
    screen = Screen()
    row = screen.display.begin("clips", 20)
    for screen.now in (300, 600, 900):
        row.time_item("lost", 0)
    row.forget_workers()
    for screen.now in (1000, 1001, 1002, 1302):
        row.time_item("new", 0)
    assert row.seconds_left() == pytest.approx(16 * 300)


def test_a_result_that_overtakes_its_workers_report_does_not_shorten_the_estimate():
    screen = Screen()
    row = screen.display.begin("videos", 5)
    for screen.now in (300, 600):
        row.time_item("worker", 0)
    screen.now = 900
    row.update(3)
    assert row.seconds_left() == pytest.approx(600)
