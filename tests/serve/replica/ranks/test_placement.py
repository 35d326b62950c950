"""`replica_gpus` becomes one placement group, or is rejected before anything starts."""

from __future__ import annotations

import pytest

from magicid.errors import MagicIDError
from serve import local
from serve.app import app
from serve.replica.ranks.placement import replica_resources
from serve.settings import ServeSettings


@pytest.mark.parametrize("gpus", [0, 0.5, 1])
def test_up_to_one_gpu_needs_no_placement_group(gpus):
    options = replica_resources(ServeSettings(replica_gpus=gpus))
    assert options == {"ray_actor_options": {"num_cpus": 0.5, "num_gpus": gpus}}


def test_several_gpus_are_reserved_on_one_node():
    assert replica_resources(ServeSettings(replica_gpus=4, replica_cpus=8)) == {
        "ray_actor_options": {"num_cpus": 8, "num_gpus": 1},
        "placement_group_bundles": [{"CPU": 8, "GPU": 1}, {"GPU": 1}, {"GPU": 1}, {"GPU": 1}],
        "placement_group_strategy": "STRICT_PACK",
    }


@pytest.mark.parametrize(
    ("recipe", "gpus", "reason"),
    [
        ("hunyuan-480p", 2, "only the Wan models"),
        ("wan-480p", 3, "40 attention heads cannot be divided among 3 GPUs"),
        ("wan-480p", 1.5, "whole number"),
    ],
)
def test_a_split_that_cannot_work_is_rejected_with_the_reason(recipe, gpus, reason):
    with pytest.raises(MagicIDError, match=f"replica_gpus: .*{reason}"):
        app({"recipe": recipe, "replica_gpus": gpus})


def test_a_local_server_rejects_more_gpus_than_the_machine_has_even_if_it_scales_to_zero(monkeypatch):
    monkeypatch.setattr("ray.cluster_resources", lambda: {"CPU": 8, "GPU": 2})
    local.check_resources(ServeSettings(replica_gpus=2))
    with pytest.raises(MagicIDError, match="replica_gpus=4 exceeds this machine's 2 GPUs"):
        local.check_resources(ServeSettings(replica_gpus=4))
