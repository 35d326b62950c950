"""What a process may use in a container, under Slurm and under WSL2, and the device that it gets."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from magicid.errors import MagicIDError
from magicid.utils import _process_limits, devices, machine
from magicid.utils.machine import torch_cuda_version
from tests.fake_gpus import fake_gpus  # noqa: F401

GIB = 1 << 30
# `host(line)` makes a fake nvidia-smi print a GPU's name, MiB, compute capability, used MiB and driver version.
RTX_4090 = "NVIDIA GeForce RTX 4090, 24564, 8.9, 900, "
WSL = "6.6.87.2-microsoft-standard-WSL2"


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch, fake_gpus):  # noqa: F811
    """Simulate Linux with an affinity of 64 CPUs, 512 GiB and a torch without a GPU. Yield `fake_gpus`."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=512 * GIB))
    monkeypatch.setattr("platform.release", lambda: "6.8.0")
    monkeypatch.setattr(_process_limits, "_OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(_process_limits, "_GROUP_ROOT", tmp_path)
    monkeypatch.setattr(machine, "_DEVICE_FILES", str(tmp_path / "nvidia*"))
    monkeypatch.setattr(machine, "torch_cuda_version", lambda: "13.2")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM_", "PYTORCH_"))}
    with mock.patch.dict(os.environ, kept, clear=True):
        yield fake_gpus


# Each case has the cgroup files ("own" stands for /proc/self/cgroup), the environment, and the expected CPUs and GiB.
LIMITS = {
    "none": ({"own": "0::/", "cpu.max": "max 100000", "memory.max": "max"}, {}, (64, 512)),
    "container": ({"own": "0::/", "cpu.max": "250000 100000", "memory.max": 16 * GIB}, {}, (2, 16)),
    "half a CPU": ({"own": "0::/", "cpu.max": "50000 100000"}, {}, (1, 512)),
    "parent group": ({"own": "0::/job/step", "job/step/memory.max": "max", "job/memory.max": 32 * GIB}, {}, (64, 32)),
    "version 1": (
        {
            "own": "4:memory:/docker/1\n3:cpu,cpuacct:/docker/1",
            "cpu/cpu.cfs_quota_us": 400000,
            "cpu/cpu.cfs_period_us": 100000,
            "memory/memory.limit_in_bytes": 8 * GIB,
        },
        {},
        (4, 8),
    ),
    "Slurm": ({}, {"SLURM_CPUS_ON_NODE": "8", "SLURM_MEM_PER_CPU": "2048"}, (8, 16)),
    "Slurm, per GPU": ({}, {"SLURM_GPUS_ON_NODE": "2", "SLURM_MEM_PER_GPU": "1024"}, (64, 2)),
    "Slurm, all memory": ({}, {"SLURM_MEM_PER_NODE": "0"}, (64, 512)),
}


@pytest.mark.parametrize(("files", "variables", "expected"), LIMITS.values(), ids=LIMITS)
def test_the_lowest_limit_counts(tmp_path, files, variables, expected):
    for name, value in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    os.environ.update(variables)
    assert (machine.cpus(), machine.memory_bytes() / GIB) == expected


def test_the_cuda_version_is_that_of_the_installed_torch():
    assert torch_cuda_version() == (torch.version.cuda or "")
    assert [machine.minimum_driver(cuda) for cuda in ("12.8", "13.2")] == [525, 580]


def test_a_process_does_not_take_its_own_memory_for_another_programs(host, monkeypatch):
    host(RTX_4090 + "580.95.05")
    # Of 24 GiB, the driver reserves 0.5 GiB, and 900 MiB are in use.
    assert machine.local_gpus()[0].free_gib == 22.6
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert machine.local_gpus()[0].free_gib == 23.5


@pytest.mark.parametrize("name", ["auto", "cuda:0"])
def test_an_old_driver_is_an_error_unless_the_user_asks_for_the_cpu(host, name):
    host(RTX_4090 + "570.86.10")
    with pytest.raises(MagicIDError, match=r"driver is 570\.86\.10.* needs 580"):
        devices.device_name(name)
    assert devices.device_name("cpu") == "cpu"
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    assert devices.device_name() == "cpu"


def test_an_old_driver_that_works_is_accepted(host, monkeypatch):
    host(RTX_4090 + "570.86.10")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert devices.cuda_error() is None


def test_wsl_has_a_gpu_without_device_files_or_nvidia_smi_on_the_path(host, monkeypatch):
    monkeypatch.setattr(machine, "_WSL_NVIDIA_SMI", str(host(RTX_4090 + "581.29").with_name("nvidia-smi")))
    monkeypatch.setattr("shutil.which", lambda _: None)
    monkeypatch.setattr("platform.release", lambda: WSL)
    with pytest.raises(MagicIDError, match="torch cannot use CUDA"):
        devices.device_name()
    assert ".wslconfig" in machine.more_memory_advice()


def test_a_cpu_build_of_torch_warns_beside_a_gpu(host, monkeypatch, caplog):
    host(RTX_4090 + "580.95.05")
    monkeypatch.setattr(machine, "torch_cuda_version", lambda: "")
    assert devices.device_name() == "cpu"
    assert "so the CPU is used" in caplog.text


@pytest.mark.parametrize("exception", ["", "PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", WSL, "NVIDIA A10-24Q"])
def test_segments_expand_where_that_is_supported_and_the_user_has_not_decided(host, monkeypatch, exception):
    applied = []
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", applied.append, raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    host(f"{exception if exception.startswith('NVIDIA') else 'NVIDIA A100-SXM4-80GB'}, 24564, 8.6")
    if exception == WSL:
        monkeypatch.setattr("platform.release", lambda: WSL)
    elif exception.startswith("PYTORCH"):
        os.environ[exception] = "max_split_size_mb:128"
    assert devices.device_name() == "cuda"
    assert applied == ([] if exception else ["expandable_segments:True"])
    assert ("expandable" in os.environ.get("PYTORCH_CUDA_ALLOC_CONF", "")) == (not exception)
