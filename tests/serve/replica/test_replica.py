"""A replica computes on the device that Ray assigned to it, and compiles its model if a setting asks for that."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from magicid import recipe
from magicid.errors import MagicIDError
from serve.replica import deployment
from serve.replica.run_recipe import serving_recipe
from serve.settings import ServeSettings


@pytest.mark.parametrize("compiler", ["", "inductor"])
@pytest.mark.parametrize("in_recipe", [False, True])
def test_either_setting_enables_compilation(tmp_path, compiler, in_recipe):
    file = tmp_path / "served.toml"
    file.write_text(recipe.load("demo", {"backbone.compile": in_recipe}).to_toml())
    settings = ServeSettings(recipe=str(file), adapters=str(tmp_path), compiler=compiler)
    assert serving_recipe(settings).backbone.compile == (in_recipe or bool(compiler))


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
