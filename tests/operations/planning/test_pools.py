"""The sizes of a job's pools on wide clusters, in the job, the plan and the simulation."""

from unittest import mock

import pytest

from benchmarks.simulated_run import simulate
from magicid import recipe
from magicid.operations.planning import _large_waves, _pools, plan
from magicid.operations.planning._budget import budget
from magicid.people.manifests import ManifestRow
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Clip
from ray_jobs import video_pool
from ray_jobs.clips import passes
from ray_jobs.people import checks
from ray_jobs.runtime import ray_data, supervisor

FAST = recipe.load("wan-480p-fast")


class PoolsRequested(BaseException):
    """Ends a stage at its request, without being retried."""


@pytest.fixture
def requested_pools(monkeypatch):
    """Return a function that calls a stage on a cluster with these resources, and returns its pools."""

    def request(blocks, pools, *_):
        raise PoolsRequested(pools)

    def call(stage, *, gpus, cpus, can_grow=False):
        monkeypatch.setattr("ray.cluster_resources", lambda: {"GPU": gpus, "CPU": cpus})
        monkeypatch.setattr(ray_data, "is_own_instance", lambda: not can_grow)
        with pytest.raises(PoolsRequested) as raised:
            stage()
        return raised.value.args[0]

    monkeypatch.setattr(ray_data, "process_blocks", request)
    monkeypatch.setattr(passes, "process_blocks", request)
    return call


@pytest.mark.parametrize(
    ("people", "cpus", "can_grow", "overrides", "expected"),
    [
        (248, 512, False, {}, 128),
        (2480, 5120, True, {}, 1280),
        (20, 512, False, {}, 20),
        (248, 512, False, {"resources.identity.max_size": 5}, 5),
        (248, 512, False, {"resources.identity.max_size": 200}, 200),
        (4, 2, False, {}, 1),
        (100, 0, True, {"fleet.window": 80}, 80),
    ],
)
def test_the_photo_check_follows_the_cpus(requested_pools, tmp_path, people, cpus, can_grow, overrides, expected):
    rows = [ManifestRow(f"p{number}", ["1.png"]) for number in range(people)]
    results = checks.check_photos(FAST.with_overrides(overrides), Run(str(tmp_path)), "job", rows)
    (pool,) = requested_pools(lambda: list(results), gpus=cpus // 8, cpus=cpus, can_grow=can_grow)
    assert (pool.actors, pool.cpus) == (expected, 2)


@pytest.mark.parametrize(("gpus", "cpus", "first_scorers"), [(64, 512, 16), (640, 5120, 160), (64, 160, 4), (1, 8, 1)])
def test_a_pass_starts_cpu_scorers_only_on_cpus_that_no_generator_needs(
    requested_pools, tmp_path, gpus, cpus, first_scorers
):
    clips = [Clip(f"{number:024x}", TRAINED_CLIP, "ada", "sft", "", "", 0) for number in range(3200)]
    generators, scorers = requested_pools(
        lambda: passes.generate_and_score(FAST, Run(str(tmp_path)), "job", clips, print), gpus=gpus, cpus=cpus
    )
    assert (generators.actors, scorers.actors, scorers.max_actors) == (gpus, first_scorers, 200)


def test_the_plan_counts_a_scorer_even_if_the_generator_leaves_too_few_cpus_for_one():
    settings = FAST.with_overrides({"resources.generator.cpus": _pools.CPUS_PER_GPU})
    assert _pools.cpu_scorers(settings, blocks=100, gpus=1) == 1


@pytest.mark.parametrize(("gpus", "step"), [(2, 8), (640, 320)])
def test_a_busy_pool_grows_in_proportion_to_the_cluster(monkeypatch, gpus, step):
    context = mock.Mock()
    monkeypatch.setattr("ray.cluster_resources", lambda: {"GPU": gpus})
    monkeypatch.setattr(ray_data.DataContext, "get_current", lambda: context)
    monkeypatch.setattr(ray_data, "logging", mock.MagicMock())
    ray_data._configure_ray_data()
    assert context.autoscaling_config.actor_pool_max_upscaling_delta == step


@pytest.mark.parametrize("videos", [640, 1001, 2001, 20_000])
def test_a_batch_has_a_block_for_each_of_640_gpus(videos):
    assert len(video_pool._split_into_blocks(range(videos), 640)) >= 640


def test_the_drivers_and_the_supervisors_work_follows_the_cluster():
    assert [_pools.short_tasks(gpus) for gpus in (0, 64, 640)] == [32, 32, 320]
    assert [supervisor.ping_interval_s(processes) for processes in (1, 64, 640)] == [0.5, 0.5, 5]


@pytest.mark.parametrize(
    ("share", "workers", "gpus", "expected"), [(1, 1, 0, 1), (1, 1, 6, 6), (1, 1, 64, 8), (1, 4, 6, 1), (0.4, 1, 3, 6)]
)
def test_a_stage_trains_as_many_people_at_once_as_the_gpus_have_room_for(share, workers, gpus, expected):
    assert _pools.trainers(recipe.Resources(slots=0, worker_gpus=share, workers_per_slot=workers), 8, gpus) == expected


def test_the_plan_and_the_simulation_follow_the_limit_of_photo_checkers():
    limited = FAST.with_overrides({"resources.identity.max_size": 1})
    added_hours = (16 - 1) * 10 * 7.5 / 3600  # One checker masks the ten photos of each of 16 people in turn.
    with mock.patch.object(_pools, "CPUS_PER_GPU", 16):
        planned = [budget(plan.plan(settings), 16, 16).hours for settings in (FAST, limited)]
        simulated = [simulate(settings, 16, 16).hours for settings in (FAST, limited)]
    assert [after - before for before, after in (planned, simulated)] == pytest.approx([added_hours] * 2, rel=0.05)


def test_the_plan_and_the_simulation_count_the_scoring_of_each_persons_base_clips():
    """A single scorer is slower than the GPUs, so each further clip that it measures adds its twelve seconds."""

    def hours(clips):
        settings = FAST.with_overrides({"evaluation.clips": clips, "evaluation.sft_identities": 1})
        with mock.patch.object(_pools, "cpu_scorers", return_value=1):
            return budget(plan.plan(settings), 16, 16).hours, simulate(settings, 16, 16).hours

    added_hours = 16 * (4 + 4) * 12 / 3600
    assert [after - before for before, after in zip(hours(8), hours(12))] == pytest.approx([added_hours] * 2, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wan-480p", "wan-480p-fast"])
def test_16_of_500_people_have_a_verdict_before_a_quarter_of_the_bill_for_little_extra_cost(name):
    planned = plan.plan(recipe.load(name), share=None)
    total = budget(planned, 500, 64)
    simulated = simulate(planned.recipe, 500, 64)
    assert total.first_verdicts == 16
    assert total.first_verdicts_hours < total.hours / 4
    assert sorted(simulated.to_verdict)[15] < simulated.hours / 4
    assert total.first_verdicts_hours == pytest.approx(sorted(simulated.to_verdict)[15], rel=0.25)
    with mock.patch.object(_large_waves, "EARLY_VERDICTS", 4):
        assert total.hours <= 1.05 * budget(planned, 500, 64).hours
        assert simulated.hours <= 1.05 * simulate(planned.recipe, 500, 64).hours


@pytest.mark.parametrize(
    ("needed", "rounded"), [(0, 0), (0.1, 0.1), (0.25, 0.25), (0.3, 0.3333), (0.35, 0.5), (0.51, 1), (1, 1), (2, 2)]
)
def test_the_processes_that_fit_on_a_gpu_share_all_of_it(needed, rounded):
    assert _pools.even_share(needed) == rounded


@pytest.mark.parametrize(
    ("nodes", "max_gpus", "runs_ray_serve", "requested"),
    [
        (2, 0, False, 1),
        (0, 0, False, 1),
        (1, 16, False, 1),
        (1, 0, False, 0.63),
        (1, 8, False, 0.63),
        (2, 0, True, 0.63),
    ],
)
def test_a_request_is_rounded_up_except_on_a_single_node_and_beside_replicas(
    monkeypatch, nodes, max_gpus, runs_ray_serve, requested
):
    monkeypatch.setattr("ray.cluster_resources", lambda: {"GPU": 8 * nodes})
    monkeypatch.setattr(ray_data, "gpu_nodes", lambda: [{}] * nodes)
    monkeypatch.setattr(ray_data, "max_gpus", lambda: max_gpus)
    monkeypatch.setattr(ray_data, "runs_ray_serve", lambda: runs_ray_serve)
    assert ray_data.requested_gpus(0.63) == requested
