"""Tests the rule by which running stages share the GPUs, and the size of the cluster that it assumes."""

from contextlib import ExitStack

import pytest

from magicid import recipe
from magicid.errors import MagicIDError
from ray_jobs.runtime import capacity, ray_data
from ray_jobs.runtime.gpu_shares import DELIVERY_S, GpuShares, PoolSize


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


def test_a_later_stage_gets_the_gpus_that_the_earlier_ones_cannot_use(cleanup):
    shares = GpuShares()
    shared = [60]
    urgent = cleanup.enter_context(shares.stage(lambda: None))
    with shares.stage(lambda: shared[0]) as first:
        second = cleanup.enter_context(shares.stage(lambda: shared[0]))
        assert (urgent(30), first(200), second(200), first(200)) == (None, 60, 1, 59)
        assert (first(25), second(200)) == (59, 35)
        shared[0] = 50
        assert (first(25), second(200)) == (49, 25)
    assert second(200) == 50
    shared[0] = None
    assert second(200) is None


def test_a_stages_own_limit_leaves_the_rest_to_the_later_ones(cleanup):
    shares = GpuShares()
    evaluation = cleanup.enter_context(shares.stage(lambda: 60, lambda _: 32))
    wave = cleanup.enter_context(shares.stage(lambda: 60))
    assert (evaluation(500), wave(500)) == (32, 28)


def test_a_pool_follows_its_limit_but_grows_only_while_the_work_repays_loading():
    limits = iter([10, 30, 20, None, None, 5, None])
    size = PoolSize(100, lambda _: next(limits))
    assert [size.update(unfinished) for unfinished in (400, 390, 380, 370, 20, 18, 18)] == [10, 30, 20, 100, 100, 5, 6]


def test_the_stated_maximum_counts_until_work_has_waited_in_vain_and_again_when_a_gpu_joins(cleanup):
    shares = GpuShares(64)
    assert shares.planned_gpus(0, 0) == 64
    limit = cleanup.enter_context(shares.stage(lambda: None))
    limit(24)
    assert [shares.planned_gpus(24, now) for now in (0, 1, 10_000)] == [64] * 3, "no work waits"
    limit(25)
    assert [shares.planned_gpus(24, 10_000 + seconds) for seconds in (0, DELIVERY_S - 1, DELIVERY_S)] == [64, 64, 24]
    limit(10)
    assert shares.planned_gpus(16, 20_000) == 24, "idle nodes that were released can return"
    assert shares.planned_gpus(32, 20_001) == 64


@pytest.mark.parametrize(("stated", "present", "planned"), [(0, 0, 0), (0, 8, 8), (8, 24, 24)])
def test_the_present_gpus_always_count(stated, present, planned):
    assert GpuShares(stated).planned_gpus(present, 0) == planned


@pytest.mark.parametrize(("stated", "window", "expected"), [("", 0, 16), ("64", 0, 64), ("4", 0, 4), ("4", 40, 20)])
def test_a_pass_requests_the_stated_maximum_at_once(monkeypatch, stated, window, expected):
    monkeypatch.setenv("MAGICID_MAX_GPUS", stated)
    assert ray_data.expected_gpus(recipe.load("wan-480p", {"fleet.window": window}).fleet) == expected


@pytest.mark.parametrize(
    ("present", "is_fixed", "expected"),
    [({"CPU": 6}, True, 6), ({}, True, 0), ({"CPU": 6}, False, 96), ({"CPU": 99}, False, 99)],
)
def test_a_cluster_that_may_grow_counts_on_eight_cpus_for_each_expected_gpu(monkeypatch, present, is_fixed, expected):
    monkeypatch.setenv("MAGICID_MAX_GPUS", "12")
    monkeypatch.setattr("ray.cluster_resources", lambda: present)
    monkeypatch.setattr(ray_data, "is_own_instance", lambda: is_fixed)
    assert ray_data.usable_cpus(recipe.Fleet()) == expected


@pytest.mark.parametrize("stated", ["many", "-1", "1.5"])
def test_a_maximum_that_is_no_whole_number_is_rejected(monkeypatch, stated):
    monkeypatch.setenv("MAGICID_MAX_GPUS", stated)
    with pytest.raises(MagicIDError, match=f"MAGICID_MAX_GPUS is '{stated}'"):
        capacity.max_gpus()
