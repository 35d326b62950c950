"""A GPU that Ray counts but torch cannot use stops a GPU recipe, and sends a CPU recipe to the CPU."""

from types import SimpleNamespace

import pytest
import ray

from magicid import recipe
from magicid.errors import MagicIDError
from magicid.runs.directory import Run
from ray_jobs.runtime import cluster, gpu_support, gpus


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a function that simulates a worker on a node with one GPU, given Ray's type for it and its device file."""

    def simulate(kind, device_file, *, is_own_instance=True):
        labels = {"ray.io/accelerator-type": kind} if kind else {}
        resources = {"CPU": 64, "GPU": 1} | ({f"accelerator_type:{kind}": 1} if kind else {})
        context = SimpleNamespace(
            get_actor_id=lambda: "an actor",
            get_node_labels=lambda: labels,
        )
        if device_file:
            (tmp_path / device_file).touch()
        monkeypatch.setattr(ray, "is_initialized", lambda: True)
        monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
        monkeypatch.setattr(ray, "get_gpu_ids", lambda: [0])
        monkeypatch.setattr(ray, "cluster_resources", lambda: resources)
        monkeypatch.setattr(ray, "nodes", lambda: [{"NodeID": "a", "Alive": True, "Resources": resources}])
        monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
        monkeypatch.setattr(gpu_support, "probe_nodes", lambda nodes, probe: [probe() for _ in nodes])
        for module in (gpus, gpu_support):
            monkeypatch.setattr(module, "is_own_instance", lambda: is_own_instance)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("magicid.utils.machine.local_gpus", list)
    monkeypatch.setattr("magicid.utils.machine._DEVICE_FILES", str(tmp_path / "nvidia*"))
    monkeypatch.setattr("magicid.utils._amd._AMD_DEVICE_FILE", str(tmp_path / "kfd"))
    return simulate


UNUSABLE = pytest.mark.parametrize(
    ("kind", "device_file", "problem"),
    [
        ("AMD-Instinct-MI300X-OAM", "kfd", "cannot use the AMD-Instinct-MI300X-OAM GPU"),
        ("", "kfd", "cannot use the AMD GPU"),
        ("M2", "", "cannot use the M2 GPU"),
        ("H100", "nvidia0", "CUDA"),
    ],
)


@UNUSABLE
def test_a_gpu_recipe_is_rejected_by_the_driver_and_by_a_worker(node, kind, device_file, problem, tmp_path):
    node(kind, device_file)
    with pytest.raises(MagicIDError, match=problem):
        gpus.fit_to_cluster(recipe.load("wan-480p"), Run(str(tmp_path / "run")), (), print)
    with pytest.raises(MagicIDError, match=f"on node 127.0.0.1: .*{problem}"):
        cluster.own_device()


@UNUSABLE
@pytest.mark.parametrize("is_own_instance", [True, False])
def test_the_demo_runs_on_the_cpu_and_says_why(node, kind, device_file, problem, is_own_instance, tmp_path):
    node(kind, device_file, is_own_instance=is_own_instance)
    lines = []
    _, fitted = gpus.fit_to_cluster(recipe.load("demo"), Run(str(tmp_path / "run")), (), lines.append)
    resources = cluster.with_shared_gpus(fitted, lines.append).resources
    assert resources.worker_gpus == resources.generator.gpus == 0
    assert "runs on the CPU" in lines[-1]
    assert problem in lines[-1]


def test_a_declared_gpu_without_a_device_is_accepted(node):
    node("", "")
    assert cluster.own_device() == "cpu"


def test_a_torch_that_supports_the_gpu_is_accepted(node, monkeypatch):
    node("AMD-Instinct-MI300X-OAM", "kfd")
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    assert gpu_support.worker_error() is gpu_support.cluster_error() is None


def test_a_job_on_a_small_machine_warns(node, monkeypatch, tmp_path):
    node("", "")
    monkeypatch.setattr("magicid.utils.machine.memory_bytes", lambda: 4 << 30)
    lines = []
    gpus.fit_to_cluster(recipe.load("demo"), Run(str(tmp_path / "run")), (), lines.append)
    assert "needs about 7 GiB, and may use 4.0 GiB" in lines[0]
