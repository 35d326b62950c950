"""A replica computes on the device that Ray assigned to it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from magicid.errors import MagicIDError
from serve.replica import deployment


@pytest.mark.parametrize(
    ("gpu_ids", "usable", "device"),
    [(["2"], True, "cuda"), (["2"], False, None), ([], True, "cpu"), ([], False, "cpu")],
)
def test_the_device_follows_rays_gpu_assignment(
    gpu_ids: list[str], usable: bool, device: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = SimpleNamespace(get_accelerator_ids=lambda: {"GPU": gpu_ids})
    monkeypatch.setattr(deployment.ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: usable)
    if device:
        assert deployment.assigned_device() == device
    else:
        with pytest.raises(MagicIDError, match="GPU 2, but torch cannot use CUDA — see whether `nvidia-smi` works"):
            deployment.assigned_device()
