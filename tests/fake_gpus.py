"""A stand-in for `nvidia-smi`, by which magicid finds a machine's GPUs."""

import os

import psutil
import pytest


def set_host_memory(monkeypatch, gib, busy_gib=0):
    """Give this machine so much RAM, without a container's limit. Other programs hold `busy_gib` of it."""
    memory = psutil.virtual_memory()._replace(total=int(gib * 2**30), available=int((gib - busy_gib) * 2**30))
    monkeypatch.setattr("psutil.virtual_memory", lambda: memory)
    monkeypatch.setattr("magicid.utils._process_limits._control_groups", lambda controller: ())


@pytest.fixture
def fake_gpus(tmp_path, monkeypatch):
    """Return a function that makes nvidia-smi print its arguments, each as `name, MiB, compute capability`.

    A line may continue with `, used MiB, driver`.
    """
    folder = tmp_path / "fake-bin"
    folder.mkdir()
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")

    def install(*lines: str):
        tool = folder / "nvidia-smi"
        tool.write_text(f'#!/bin/sh\necho "$@" > "{folder}/arguments"\n' + "".join(f"echo '{x}'\n" for x in lines))
        tool.chmod(0o755)
        return folder / "arguments"

    return install
