"""The job that generates a table of videos loses a node, meets a row that kills its process, or has no working GPU.

`run_batch(maker, n)` runs the real job for n rows, on a Ray cluster with one logical GPU per worker. `SleepingMaker`
replaces the model. It records each model "load", each video's "start" and each finished "clip", and finishes no video
while the file `hold` exists.
"""

import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import ray

from magicid.errors import MagicIDError
from ray_jobs.runtime import ray_data
from tests.faults.sleeping_batch import SleepingMaker, run_batch
from tests.hosts.driver import in_driver
from tests.ray_jobs.several_nodes.node_loss import lose_worker, wait_until

pytestmark = [
    pytest.mark.process_timing,
    pytest.mark.distributed,
    pytest.mark.xdist_group("ray"),
    pytest.mark.timeout(600),
]
ONE_ACTOR = {"resources.generator.max_size": 1}


def waiting_actors():
    """Count the pool's actors that have no GPU yet. Other actors are also pending for a moment while they start."""
    pending = (actor for actor in ray._private.state.actors().values() if actor["State"] == "PENDING_CREATION")
    return sum("GenerateVideos" in actor["ActorClassName"] for actor in pending)


@contextmanager
def without_automatic_collections():
    """Keep a reference cycle alive until the job collects it, as happens in a driver that only waits."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def shrink_to(cluster, gpus):
    cluster.grow_to(gpus)
    while ray.cluster_resources()["GPU"] > gpus:
        lose_worker(cluster, -1)


@in_driver
def test_a_living_actor_takes_over_a_lost_nodes_rows_and_no_other_loads_the_model(cluster, tmp_path, monkeypatch):
    shrink_to(cluster, 2)
    monkeypatch.setattr(ray_data, "BATCH_GPUS", 2)
    monkeypatch.setattr(ray_data, "GROWTH_STEP", 1)
    maker = SleepingMaker(tmp_path, clip_s=0.2)
    (hold := tmp_path / "hold").touch()
    with ThreadPoolExecutor() as threads, without_automatic_collections():
        running = threads.submit(run_batch, maker, 30)
        try:
            wait_until(lambda: len(maker.events("start")) == 2 and waiting_actors())
            assert waiting_actors() == 1
            lose_worker(cluster, 0)
        finally:
            hold.unlink()
        assert {video.status for video in running.result()} == {"completed"}
        wait_until(lambda: not waiting_actors() and ray.available_resources().get("GPU") == 1)
    assert maker.delivered_rows() == list(range(30))
    assert (len(maker.events("load")), len(maker.events("clip"))) == (2, 30)


@in_driver
def test_a_row_that_kills_every_process_fails_alone(cluster, tmp_path):
    shrink_to(cluster, 1)
    maker = SleepingMaker(tmp_path, clip_s=0.1, crashing_row=1)
    videos = run_batch(maker, 5, overrides={**ONE_ACTOR, "repository.attempts": 2})
    assert "given up after 2 tries" in videos[1].problem
    assert maker.delivered_rows() == [0, 2, 3, 4]


@in_driver
def test_the_job_stops_if_its_only_gpu_is_broken(cluster, tmp_path):
    shrink_to(cluster, 1)
    (node,) = (node["NodeID"] for node in ray.nodes() if node["Alive"] and "GPU" in node["Resources"])
    maker = SleepingMaker(tmp_path, clip_s=0, broken_gpu=(node, 0))
    with pytest.raises(MagicIDError, match=r"too few GPUs work.*GPU 0 of node node-.*ECC error"):
        run_batch(maker, 30, overrides=ONE_ACTOR)
    assert len(maker.events("start")) == 3
    wait_until(lambda: ray.available_resources().get("GPU") == 1)
