"""Tests when the memory plan streams weights, and how much host memory it then requires.

Streamed weights stay in host memory and are copied to the GPU for every transformer pass. This is slow, but unlike
float8 it keeps the results. The `memory.stream_for_*` settings are the streamed shares of the weights. With a
`Replica`, the plan is for a serving process instead of a training job.
"""

from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from magicid import recipe as recipes
from magicid.cli import app
from magicid.errors import GpuMemoryError, MagicIDError
from magicid.operations import video
from magicid.operations.planning import _fitting, _requirements
from magicid.operations.planning._clip_limit import ClipLimit
from magicid.operations.planning._memory import Replica
from magicid.operations.planning.sizes import published_sizes
from magicid.runs.directory import Run
from ray_jobs.runtime import gpus as cluster_gpus
from ray_jobs.training import trainers
from serve.replica.gpu import fit_to_gpu
from serve.settings import ServeSettings

LARGE_RECIPES = ["wan-480p", "hunyuan-480p", "wan22-480p"]
TRAINING, GENERATION = "memory.stream_for_training", "memory.stream_for_generation"
FLOAT8 = "backbone.storage_dtype"
RTX_4090, RTX_5090 = "NVIDIA GeForce RTX 4090, 24564, 8.9", "NVIDIA GeForce RTX 5090, 32607, 12.0"


def fitted(name, gpu_gib, overrides=None, **options):
    recipe = recipes.load(name, overrides)
    return _fitting.require_fit(recipe, published_sizes(recipe), gpu_gib, explicit=set(overrides or ()), **options)


@pytest.mark.parametrize("replica", [None, Replica()])
@pytest.mark.parametrize("name", LARGE_RECIPES)
def test_the_large_recipes_fit_22_gib_with_the_same_results(name, replica):
    found = fitted(name, 22, replica=replica)
    assert (found.lossy, found.warnings()) == ({}, [])
    assert found.recipe.content_sha256 == recipes.load(name).content_sha256
    assert found.recipe.backbone.of_clips() == recipes.load(name).backbone.of_clips()
    assert "copying the streamed weights adds an estimated" in found.summary()


@pytest.mark.parametrize("gpu_gib", [22, 31.3])
def test_no_more_is_streamed_than_the_headroom_needs(gpu_gib):
    needs = fitted("wan-480p", gpu_gib).needs
    for process in (_fitting.TRAINER, _fitting.GENERATOR):
        # One percent of the weights is 0.27 GiB.
        assert _fitting.HEADROOM_GIB <= gpu_gib - needs[process].total < _fitting.HEADROOM_GIB + 0.3


@pytest.mark.parametrize("name", [name for name in recipes.shipped() if recipes.load(name).resources.worker_gpus])
def test_a_plan_that_needs_no_float8_without_streaming_does_not_stream(name):
    recipe = recipes.load(name)
    size = published_sizes(recipe)
    for gpu_gib in (22, 31.3, 39.5, 44.5, 79.1):
        for replica in (None, Replica()):
            resident = _fitting.fit(recipe, size, gpu_gib, explicit=[TRAINING, GENERATION, FLOAT8], replica=replica)
            assert not resident.fits or _fitting.fit(recipe, size, gpu_gib, replica=replica) == resident


def test_a_replica_streams_for_a_longer_video_but_not_for_a_larger_batch():
    assert GENERATION in fitted("wan22-5b", 22, replica=Replica(max_frames=121)).chosen
    assert GENERATION not in fitted("wan-480p", 44, replica=Replica(max_batch=8)).chosen


@pytest.mark.parametrize(("gpu_gib", "sft", "hpo"), [(23.5, 0.53, 0.72), (31.3, 0.24, 0.43)])
def test_each_stages_trainers_stream_only_their_own_share(monkeypatch, gpu_gib, sft, hpo):
    shares = []
    monkeypatch.setattr("ray.cluster_resources", lambda: {"CPU": 8, "GPU": 1})
    monkeypatch.setattr(
        trainers, "_train_in_slots", lambda recipe, *_: shares.append(recipe.memory.stream_for_training)
    )
    for stage in ("sft", "hpo"):
        trainers.train(fitted("wan-480p", gpu_gib).recipe, None, [SimpleNamespace(stage=stage)], print, print)
    assert shares == [pytest.approx(sft, abs=0.03), hpo]


def test_the_users_share_for_training_holds_for_sft_too():
    assert fitted("wan-480p", 22, {TRAINING: 0.9}).recipe._for_stage("sft").memory.stream_for_training == 0.9


def test_a_job_needs_host_memory_for_each_gpu_of_its_machine(install):
    install(RTX_4090, host_gib=62)
    assert _requirements.require_machine(recipes.load("wan-480p")) == []
    for gpus, host_gib in (([RTX_4090], 31), ([RTX_4090] * 2, 62)):
        install(*gpus, host_gib=host_gib)
        with pytest.raises(MagicIDError, match=r"37 GiB of host memory per GPU, but there are only 31\.0"):
            _requirements.require_machine(recipes.load("wan-480p"))
        output = CliRunner().invoke(app, ["plan", "--recipe", "wan-480p", "--gpu", "rtx4090"]).output
        assert output.startswith("The job does not fit this machine's RTX 4090.")


def test_a_new_run_streams_if_the_host_allows_it_and_a_float8_run_stays_one(install, tmp_path):
    def start(run):
        return cluster_gpus.fit_to_cluster(recipes.load("wan-480p"), run, (), print)

    run = Run(str(tmp_path / "float8"))
    install(RTX_5090, host_gib=28)
    stored, running = start(run)
    assert (running.backbone.storage_dtype, running.memory.stream_for_training) == ("float8", None)
    run.open(stored, "base")

    install(RTX_5090, host_gib=62)
    assert start(run)[0] == stored
    stored, running = start(Run(str(tmp_path / "new")))
    assert stored == recipes.load("wan-480p")
    assert min(running.memory.stream_for_training, running.memory.stream_for_generation) > 0


def test_replicas_share_the_host_memory_of_their_node(install):
    install(RTX_4090, RTX_4090, host_gib=62)
    recipe, _ = fit_to_gpu(ServeSettings(recipe="wan-480p", replica_gpus=1, max_replicas=1))
    assert recipe.memory.stream_for_generation
    assert video._fit_to_gpu(recipes.load("wan-480p"), 0, ()).memory.stream_for_generation
    for settings in ({"replica_gpus": 1, "max_replicas": 2}, {"replica_gpus": 2, "max_replicas": 1}):
        recipe, _ = fit_to_gpu(ServeSettings(recipe="wan-480p", **settings))
        assert (recipe.backbone.storage_dtype, recipe.memory.stream_for_generation) == ("float8", None)
    with pytest.raises(GpuMemoryError, match="host memory per GPU"):  # This model does not fit in float8.
        fit_to_gpu(ServeSettings(recipe="wan22-480p", replica_gpus=1, max_replicas=1))


def test_a_clips_time_limit_allows_for_the_copies(install):
    install(RTX_4090, host_gib=62)
    resident, streaming = (
        ClipLimit(recipes.load("wan-480p", {GENERATION: share}), "cuda").seconds() for share in (0, 1)
    )
    assert streaming - resident > 100 * 28 / 4, "100 passes copy 28 GB each, at the slowest reported 4 GB/s"
