"""A job fits its recipe to the cluster's GPUs, and a resume keeps the choices that change results."""

import pytest

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError, MagicIDError
from magicid.operations.planning.detection import Gpu
from magicid.runs.directory import Run
from ray_jobs.runtime import gpus
from tests.fake_gpus import fake_gpus, set_host_memory  # noqa: F401

L4, A100, H100 = Gpu("NVIDIA L4", 22.0, 8.9), Gpu("NVIDIA A100-40GB", 39.5, 8.0), Gpu("NVIDIA H100", 79.1, 9.0)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start or resume one run on a cluster with these GPUs. Returns the recipe that runs and the reported lines."""

    def start_on(*found, **overrides):
        monkeypatch.setattr(gpus.ray, "nodes", lambda: [{"NodeID": "a", "Alive": True, "Resources": {"GPU": 1}}])
        monkeypatch.setattr(gpus.gpu_support, "probe_nodes", lambda *_: [gpus.Machine([gpu]) for gpu in found])
        run = Run(str(tmp_path))
        lines = []
        overrides = {key.replace("__", "."): value for key, value in overrides.items()}
        stored, running = gpus.fit_to_cluster(recipes.load("wan22-5b", overrides), run, overrides, lines.append)
        run.open(stored, "base")
        return running, lines

    return start_on


def test_the_smallest_gpu_decides_and_only_lossy_choices_are_stored(start, tmp_path):
    running, lines = start(H100, L4)
    assert running.memory.offload_activations
    assert "for a GPU with 22 GiB" in lines[0]
    stored = Run(str(tmp_path)).recipe()
    assert (stored.backbone.tile_vae, stored.memory) == (True, recipes.Memory())
    assert stored.content_sha256 == running.content_sha256


def test_a_run_whose_gpu_needed_checkpointing_resumes_with_the_same_command_on_a_larger_one(start):
    running, _ = start(L4, trainer__gradient_checkpointing=False, hpo__batch_size=4)
    assert running.trainer.gradient_checkpointing
    assert start(H100, trainer__gradient_checkpointing=False, hpo__batch_size=4)[0].trainer.gradient_checkpointing


def test_a_resume_on_a_larger_gpu_keeps_tiling_and_stops_offloading(start):
    start(L4)
    running, _ = start(H100)
    assert (running.backbone.tile_vae, running.memory.offload_activations) == (True, None)


def test_a_resume_on_a_smaller_gpu_never_changes_results(start):
    start(H100)
    running, _ = start(A100)
    assert (running.backbone.tile_vae, running.memory.offload_text_encoder) == (False, True)
    with pytest.raises(GpuMemoryError, match=r"backbone\.tile_vae=true in a new run directory"):
        start(L4)


def test_an_unfit_gpu_is_rejected_before_the_run_is_created(start, tmp_path):
    with pytest.raises(MagicIDError, match="bfloat16"):
        start(H100, Gpu("Tesla T4", 14.5, 7.5))
    with pytest.raises(GpuMemoryError):
        start(Gpu("NVIDIA RTX A4000", 15.5, 8.6))
    assert list(tmp_path.iterdir()) == []


def test_a_gpu_of_unknown_size_is_reported_and_can_be_given(start):
    assert "memory.gpu_gib" in start()[1][0]
    assert start(memory__gpu_gib=40)[0].memory.offload_text_encoder


@pytest.fixture
def local_machine(start, fake_gpus, monkeypatch):  # noqa: F811 (`fake_gpus` is an imported fixture)
    """Return a function that sets the Ray resources and the host memory of a machine with one RTX 4090."""

    def configure(resources, host_gib):
        monkeypatch.setattr(gpus.ray, "cluster_resources", lambda: resources)
        set_host_memory(monkeypatch, host_gib)

    monkeypatch.setattr(gpus, "is_own_instance", lambda: True)
    # nvidia-smi prints the name, the total MiB (23.5 GiB are usable), the compute capability and the used MiB.
    fake_gpus("NVIDIA GeForce RTX 4090, 24564, 8.9, 900")
    return configure


@pytest.mark.parametrize(
    ("resources", "problem"),
    [
        ({"CPU": 2}, "machine's 0 GPUs"),
        ({"CPU": 2, "GPU": 1}, "machine's 2 CPUs"),
        ({"CPU": 4, "GPU": 1}, "host memory"),
    ],
)
def test_a_local_job_fails_instead_of_waiting_for_a_larger_machine(start, local_machine, resources, problem):
    local_machine(resources, host_gib=8)
    with pytest.raises(MagicIDError, match=problem):
        start()


def test_a_local_job_subtracts_the_memory_of_other_programs(start, local_machine):
    local_machine({"CPU": 4, "GPU": 1}, host_gib=64)
    held, summary = start()[1]
    assert held.startswith("Other programs hold 0.9 of the 23.5 GiB")
    assert "for a GPU with 22.6 GiB" in summary


# The argument names an imported fixture, which ruff takes for a redefinition.
def test_a_batch_of_videos_takes_whole_gpus_and_needs_none_for_training(fake_gpus, monkeypatch):  # noqa: F811
    monkeypatch.setattr(gpus, "is_own_instance", lambda: True)
    monkeypatch.setattr(gpus.ray, "cluster_resources", lambda: {"CPU": 2, "GPU": 1})
    fake_gpus("NVIDIA GeForce RTX 4090, 24564, 8.9, 900")
    set_host_memory(monkeypatch, 32)
    trained = recipes.load("wan22-5b", {"resources.workers_per_slot": 2})
    fitted = gpus.fit_generator(trained, gpus.Replica(cache_bytes=0), (), print)
    assert (fitted.resources.generator.gpus, fitted.memory.offload_text_encoder) == (1, True)
