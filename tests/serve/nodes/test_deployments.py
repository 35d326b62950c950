"""Every deployment has the node check, and those that always run prefer CPU nodes."""

import asyncio
import sys

import pytest
import yaml
from ray.serve._private.build_app import build_app

from magicid.version import VERSION
from serve.app import app
from serve.nodes import deployments, placement
from serve.nodes.roles import ROLES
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
        {"NodeID": "aa", "Resources": {"CPU": 2}, "Labels": {}},
        {"NodeID": "bb", "Resources": {"GPU": 1}, "Labels": {}},
        {"NodeID": "cc", "Resources": {"GPU": 1}, "Labels": {"ray.io/accelerator-type": "GeForce-RTX-5090"}},
    ]
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.nodes", lambda: nodes)
    selector = placement.on_cpu_node(1)["fallback_strategy"][0]["label_selector"]
    assert selector["ray.io/node-id"] == "!in(bb,cc)"
    assert {"GeForce-RTX-5090", "H100"} < set(selector["ray.io/accelerator-type"].split(","))
