"""How the job applies the node check, without Ray. `test_bad_nodes.py` runs it on separate hosts.

The check raises NodeError if a worker's node lacks the driver's magicid release, models or shared storage. `instant`
runs the real driver with stubs, and `at` maps a stage to a callback at its start.
"""

import os
import pickle
import subprocess
import sys
from concurrent.futures import Future
from types import SimpleNamespace

import pyarrow as pa
import pytest
from ray import cloudpickle

from magicid import recipe, storage
from magicid.errors import StorageError
from magicid.operations._node_check import NodeError, Requirements, SharedFolder
from magicid.runs import ledger
from magicid.runs.directory import Run
from ray_jobs import check as cluster_check
from ray_jobs.clips import stages
from ray_jobs.runtime import job_models, network
from ray_jobs.runtime.node_check import RELEASE_ONLY, NodeCheck
from ray_jobs.runtime.pool_actor import checked_actor
from ray_jobs.runtime.ray_data import retry_until_done
from ray_jobs.training import trainers
from ray_jobs.training.backend import arrow_storage, torch_config
from ray_jobs.training.turns import Training
from tests.ray_jobs import instant

RECIPE = recipe.load("demo")


def fail_check(*_):
    raise NodeError("node a has another model", "copy it")


@pytest.mark.slow
def test_a_worker_can_load_an_actor_and_a_trainers_settings_without_the_project():
    sent = checked_actor(stages.StageGroup, {"recipe": RECIPE}, RELEASE_ONLY), torch_config("gloo", RELEASE_ONLY)
    sent += arrow_storage("s3://bucket/run")
    script = "import pickle, sys; sys.modules.update(magicid=None, ray_jobs=None); pickle.load(sys.stdin.buffer)"
    worker = subprocess.run([sys.executable, "-c", script], input=cloudpickle.dumps(sent), capture_output=True)
    assert worker.returncode == 0, worker.stderr.decode()


def test_ray_trains_storage_reaches_the_run_after_pickling(tmp_path):
    filesystem, path = cloudpickle.loads(cloudpickle.dumps(arrow_storage(f"memory://{tmp_path}")))
    with filesystem.open_output_stream(f"{path}/state") as file:
        file.write(b"state")
    assert storage.read_bytes(f"memory://{tmp_path}/state") == b"state"


def test_every_model_of_a_run_is_checked_by_a_stage():
    check = NodeCheck(Requirements(RECIPE, job_models.of_run(RECIPE)))
    assert check.for_models([key for stage in stages.STAGES for key in stage.model_keys(RECIPE)]) == check
    (faces,) = check.for_models(stages.ScoreIdentity.model_keys(RECIPE)).requirements.models
    assert faces.key == "rewards.identity"
    assert job_models.of_evaluation(RECIPE) == check.for_models(["evaluation"]).requirements.models


def test_a_bad_node_stops_the_job_without_failing_a_person_and_the_job_resumes(tmp_path):
    people = instant.manifest(tmp_path, [instant.person("ada")])
    out = tmp_path / "run"
    with pytest.raises(NodeError):
        instant.start(people, out, at={"publish": fail_check})
    assert ledger.read(Run(str(out)))["ada"].state == ledger.RUNNING
    resumed = instant.start(people, out)
    assert (resumed.states(), resumed.trained) == ({"ada": ledger.DONE}, [])


def test_neither_a_pass_nor_the_other_trainers_continue_after_a_failed_check():
    with pytest.raises(NodeError):
        retry_until_done(lambda: [1], fail_check, "the pools cannot work")
    stopped = []
    trainer = Future()
    trainer.set_exception(NodeError("node a has another model", "copy it"))
    turns = SimpleNamespace(stop=SimpleNamespace(remote=stopped.extend))
    with pytest.raises(NodeError):
        trainers.check_exited_trainer(trainer, turns, [Training("ada", "sft", 1)])
    assert stopped == ["ada"]


def test_an_actors_error_names_its_node():
    actor = checked_actor(storage.read_bytes, {"location": "/missing"}, RELEASE_ONLY)()
    with pytest.raises(StorageError, match=f"/missing.*on node {network.this_node()}"):
        raise pickle.loads(actor(pa.table({"name": ["a"], "error": [b""]}))["error"][0].as_py())


@pytest.mark.parametrize(("is_everywhere", "expected"), [(True, StorageError), (False, NodeError)])
def test_an_outage_is_the_nodes_fault_only_if_the_driver_has_none(tmp_path, monkeypatch, is_everywhere, expected):
    def unreachable(*_):
        raise StorageError("the store is unreachable", "check the endpoint") from ConnectionError()

    check = NodeCheck(Requirements(RECIPE, folders=(SharedFolder.mark("--out", str(tmp_path)),)), "reader")
    monkeypatch.setattr("ray.get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "id"))
    monkeypatch.setattr(storage, "exists", unreachable)
    monkeypatch.setattr(NodeCheck, "_ask_driver", unreachable if is_everywhere else lambda *_: True)
    with pytest.raises(expected, match="the store is unreachable"):
        check.run()


def test_the_command_requests_no_resources_and_no_video_model_of_a_cpu_node(monkeypatch):
    def start_task(options, _, run):
        return SimpleNamespace(future=lambda: (options, {model.key for model in run.__self__.requirements.models}))

    monkeypatch.setattr(cluster_check, "start_task", start_task)
    check = NodeCheck(Requirements(recipe.load("wan-480p"), job_models.of_run(RECIPE)))
    for gpus in (0, 1):
        options, keys = cluster_check._start_on({"NodeID": "a" * 56, "Resources": {"GPU": gpus}}, check)
        assert (options.pop("scheduling_strategy").soft, options) == (False, {"num_cpus": 0})
        assert ("rewards.identity" in keys, "backbone.path" in keys) == (True, bool(gpus))


@pytest.mark.parametrize(("environment", "expected"), [({}, "lo"), ({"GLOO_SOCKET_IFNAME": "ib0"}, "ib0")])
def test_gloo_uses_the_interface_of_rays_address_unless_one_is_set(monkeypatch, environment, expected):
    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.setattr(os, "environ", dict(environment))
    network.use_node_interface()
    assert os.environ["GLOO_SOCKET_IFNAME"] == expected
