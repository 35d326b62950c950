"""A stand-in for `nvidia-smi`, by which magicid finds a machine's GPUs."""

import os

import pytest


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
