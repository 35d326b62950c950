"""Tests the reason that the progress display gives for a waiting stage. Ray is replaced by direct calls.

`reporting(load)` wraps an actor's model loading, so calling the result simulates an actor's start. An empty reason
means that the stage is working. `stage.items` has the age in seconds of each finished item when the driver learns of
it.
"""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray

from ray_jobs.runtime import worker_activity
from ray_jobs.runtime.worker_activity import LOADING, NO_GPU, NO_TIMESTAMP, STARTING, Activity, WorkerEvents


class Stage:
    """A stage that needs one GPU, on a cluster that has none free."""

    def __init__(self):
        self.now = 0.0
        self.items = []
        self._reasons = []
        self.ray = Mock(exceptions=ray.exceptions, get=Mock(side_effect=lambda request: request))
        self.ray.wait = lambda requests, timeout: (requests, [])
        self.ray.available_resources.return_value = {}
        self.ray.nodes.return_value = []
        self.ray.get_runtime_context().get_node_id.return_value = "node"
        events = WorkerEvents()
        channel = Mock(actor=lambda: Mock(add=Mock(remote=events.add), take=Mock(remote=events.take)))
        self.activity = Activity(channel, 1, self._reasons.append, lambda _, age_s: self.items.append(age_s))

    def reason(self):
        self.activity.poll()
        return self._reasons[-1]


@pytest.fixture
def stage(monkeypatch):
    stage = Stage()
    monkeypatch.setattr(worker_activity, "ray", stage.ray)
    monkeypatch.setattr(worker_activity, "time", SimpleNamespace(monotonic=lambda: stage.now))
    monkeypatch.setattr(worker_activity, "POLL_S", 600)
    monkeypatch.setattr(worker_activity, "_destination", None)
    with stage.activity.watching():
        yield stage


def test_a_pool_waits_for_a_gpu_a_worker_and_its_model_and_again_after_a_lost_node(stage):
    load = worker_activity.reporting(stage.reason)
    assert stage.reason() == NO_GPU
    stage.ray.available_resources.return_value = {"GPU": 1}
    assert stage.reason() == STARTING
    stage.ray.available_resources.return_value = {}
    assert stage.reason() == STARTING
    assert load() == LOADING
    assert stage.reason() == ""
    worker_activity.item_finished()
    stage.now += 100
    stage.ray.nodes.return_value = [{"NodeID": "node", "Alive": False}]
    assert stage.reason() == NO_GPU
    assert stage.items == [100]


def test_the_driver_logs_each_outage_of_the_time_stamp_authority_once(stage, caplog):
    worker_activity.reporting(lambda: None)()
    for outage in ("first", "second"):
        worker_activity.waiting_for_timestamp(outage)
        worker_activity.waiting_for_timestamp("another worker")
        assert stage.reason() == NO_TIMESTAMP
        worker_activity.item_finished()
        assert stage.reason() == ""
    assert caplog.messages == ["first", "second"]


def test_a_ready_scorer_on_a_cpu_does_not_hide_the_wait_for_a_gpu(stage):
    stage.ray.get_gpu_ids.return_value = []
    worker_activity.reporting(lambda: None)()
    assert stage.reason() == NO_GPU


@pytest.mark.parametrize(
    ("free_gpus", "started", "busy", "reason"),
    [(0, 0, 0, NO_GPU), (1, 0, 0, STARTING), (0, 1, 0, LOADING), (0, 1, 1, NO_GPU), (1, 1, 1, "waiting for a worker")],
)
def test_a_queued_training_says_what_it_waits_for(stage, free_gpus, started, busy, reason):
    stage.ray.available_resources.return_value = {"GPU": free_gpus}
    worker_activity.count_trainers(started, busy)
    assert stage.reason() == reason


def test_the_stage_survives_the_loss_of_its_events(stage):
    worker_activity.reporting(lambda: None)()
    stage.ray.get.side_effect = ray.exceptions.RayActorError
    stage.activity.poll()
    stage.ray.get.side_effect = lambda request: request
    worker_activity.item_finished()
    assert stage.reason() == ""
