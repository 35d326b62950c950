"""Tests that `IdleGpus`, which lends free GPUs to running work, releases them after a failure and lends none twice.

A token group is a set of GPUs that split one training, and it can be started (prepared) ahead of its stage. A pass
generates and scores a list of clips. `_allowance` is the most GPUs that may be borrowed, and an outcome with 0 tries
means that the training never started.
"""

import threading
from unittest.mock import Mock

import pytest

from magicid import recipe
from ray_jobs.scheduling import idle_gpus
from ray_jobs.scheduling.idle_gpus import IdleGpus
from ray_jobs.training.turns import TrainingOutcome


def test_only_a_failed_pass_releases_the_prepared_groups():
    idle = IdleGpus(None, None, None, None)
    groups = Mock()
    idle._prepared[threading.get_ident()] = groups
    with idle.releasing_on_error():
        pass
    groups.close.assert_not_called()
    with pytest.raises(OSError, match="outage"), idle.releasing_on_error():
        raise OSError("outage")
    groups.close.assert_called_once()


@pytest.mark.parametrize(("tries", "groups_started"), [(0, 1), (1, 2)])
def test_only_a_group_that_never_started_stops_further_groups(monkeypatch, tries, groups_started):
    idle = IdleGpus(recipe.load("wan-480p", {"sft.masked": False}), None, Mock(), lambda _: True)
    groups = Mock(gpus=2, train=lambda _, __, on_end, ___: on_end("ada", TrainingOutcome("failed", tries, 0.0)))
    idle._start = Mock(return_value=groups)
    idle._allowance = lambda _: 2
    monkeypatch.setattr(idle_gpus, "fit_on_nodes", lambda *_: True)
    for stage in ("sft", "hpo"):
        idle.train(stage, [Mock()], Mock(), Mock())
    assert idle._start.call_count == groups_started


def test_gpus_that_a_pass_is_about_to_take_are_not_lent_again(monkeypatch):
    slept = []
    monkeypatch.setattr(idle_gpus, "time", Mock(sleep=slept.append, monotonic=lambda: sum(slept)))
    monkeypatch.setattr("ray_jobs.runtime.placement.RELEASE_S", 0)
    monkeypatch.setattr(idle_gpus, "count_placeable", lambda _, groups: groups)
    # The first pass starts its four generators after two seconds.
    monkeypatch.setattr(idle_gpus.ray, "available_resources", lambda: {"GPU": 6 if sum(slept) < 2 else 2})
    idle = IdleGpus(recipe.load("wan-480p"), None, None, None)
    idle._allowance = lambda _: 4
    assert [idle.for_clips(people=1, clips=4) for _ in range(2)] == [4, 2]
