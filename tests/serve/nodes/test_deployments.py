"""Every deployment has the node check, and those that always run prefer CPU nodes.

The node check holds a Ray Serve replica back until its node has the right magicid release, models and shared storage.
"""

import asyncio
import sys

import pytest
import yaml
from ray import cloudpickle
from ray.serve._private.build_app import build_app

from magicid.version import VERSION
from serve.app import app
from serve.nodes import deployments, placement
from serve.nodes.roles import ROLES
from serve.replica.ranks.placement import replica_resources
from serve.settings import ServeSettings
from tests.ray_jobs.job import ROOT


@pytest.fixture
def built(monkeypatch):
    monkeypatch.setattr("os.environ", {})  # `app` sets a variable.
    application = app({"enrolment": True, "moderation": "policy.toml"})
    found = build_app(application, name="magicid", make_deployment_handle=lambda *_: None).deployments
    return {deployment.name: deployment for deployment in found}


def test_every_deployment_names_a_release_that_has_no_node_check(built, monkeypatch):
    monkeypatch.setitem(sys.modules, "serve.nodes", None)
    monkeypatch.setattr("magicid.__version__", "0.4.0")
    assert built.keys() == ROLES.keys()
    for deployment in built.values():
        with pytest.raises(
            RuntimeError, match=f"node .* has magicid 0.4.0 instead of {VERSION}.*{deployments.OLD_RELEASE}"
        ):
            asyncio.run(deployment.func_or_class.__init__(None))


@pytest.mark.parametrize("name", ["Api", "Dispatcher", "Moderation"])
def test_the_permanent_deployments_prefer_the_cpu_group_but_run_anywhere(built, name):
    service = yaml.safe_load((ROOT / "cluster/kuberay/service.yaml").read_text())
    groups = service["spec"]["rayClusterConfig"]["workerGroupSpecs"]
    (cpu_group,) = (group["groupName"] for group in groups if "nvidia.com/gpu" not in str(group))
    assert built[name].ray_actor_options["label_selector"] == {"ray.io/node-group": cpu_group}
    assert built[name].ray_actor_options["fallback_strategy"][-1] == {"label_selector": {}}


def test_gpus_that_ray_does_not_list_are_avoided_if_the_cluster_has_them(monkeypatch):
    nodes = [
        {"Alive": True, "NodeID": "aa", "Resources": {"CPU": 2}, "Labels": {}},
        {"Alive": True, "NodeID": "bb", "Resources": {"GPU": 1}, "Labels": {}},
        {
            "Alive": True,
            "NodeID": "cc",
            "Resources": {"GPU": 1},
            "Labels": {"ray.io/accelerator-type": "GeForce-RTX-5090"},
        },
    ]
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.nodes", lambda: nodes)
    selector = placement.on_cpu_node(1)["fallback_strategy"][0]["label_selector"]
    assert selector["ray.io/node-id"] == "!in(bb,cc)"
    assert {"GeForce-RTX-5090", "H100"} < set(selector["ray.io/accelerator-type"].split(","))


def test_a_consumer_gpus_node_is_avoided_before_it_exists():
    from ray._private.accelerators.nvidia_gpu import NvidiaGPUAcceleratorManager

    avoided = placement.on_cpu_node(1)["fallback_strategy"][0]["label_selector"]["ray.io/accelerator-type"]
    for name in ("NVIDIA GeForce RTX 5090", "NVIDIA GeForce RTX 3090", "NVIDIA GH200 480GB", "NVIDIA RTX A6000"):
        assert NvidiaGPUAcceleratorManager._gpu_name_to_accelerator_type(name) in avoided[len("!in(") : -1].split(",")


@pytest.mark.parametrize(("cpu_nodes", "replicas", "is_spread"), [(2, 2, True), (1, 2, False), (2, 1, False)])
def test_replicas_get_separate_cpu_nodes_if_there_are_enough(monkeypatch, cpu_nodes, replicas, is_spread):
    resources = [{}, {"CPU": 8, "GPU": 1}, *[{"CPU": 2}] * cpu_nodes]
    nodes = [{"NodeID": "aa", "Resources": each, "Labels": {}} for each in resources]
    monkeypatch.setattr(placement, "_nodes", lambda: nodes)
    options = placement.spread_over_cpu_nodes(0.2, replicas)
    assert (options.get("max_replicas_per_node") == 1) == is_spread
    assert ({"label_selector": {}} not in options["ray_actor_options"]["fallback_strategy"]) == is_spread


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # Only Ray Serve awaits its destructor.
def test_the_pickled_api_class_checks_its_node_before_it_starts(built, monkeypatch):
    calls = []
    monkeypatch.setattr(deployments, "wait_for_check", lambda name, *_: calls.append((name, hasattr(api, "settings"))))
    api = object.__new__(cloudpickle.loads(cloudpickle.dumps(built["Api"].func_or_class)))
    asyncio.run(api.__init__({"recipe": "demo"}, None))
    assert (calls, api.settings.recipe) == ([("Api", False)], "demo")


def test_with_reserved_doors_the_api_waits_for_one_and_a_cpu_replica_avoids_them(monkeypatch):
    monkeypatch.setenv("MAGICID_DOOR_ONLY", "1")
    monkeypatch.setattr(placement, "_nodes", lambda: [{"Resources": {"CPU": 2}}] * 2)
    on_door = {"num_cpus": 0.2, "label_selector": {"ray.io/node-group": "door"}}
    assert placement.spread_over_cpu_nodes(0.2, 2) == {"num_replicas": 2, "ray_actor_options": on_door}
    replica = replica_resources(ServeSettings(replica_cpus=0.5))["ray_actor_options"]
    assert replica == {"num_cpus": 0.5, "num_gpus": 0, "label_selector": {"ray.io/node-group": "!door"}}
