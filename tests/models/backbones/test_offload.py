"""Offloading changes no result, and tiling changes pixels only slightly."""

import numpy as np
import pytest
import torch

from magicid.models.backbones import load_backbone
from tests.tiny_models import DEVICE, tiny_recipe

pytestmark = pytest.mark.gpu


@pytest.fixture
def deterministic_kernels(monkeypatch):
    """By default, CUDA's backward kernels may add in any order, so that two equal passes differ in their last bits."""
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


@pytest.mark.usefixtures("deterministic_kernels")
@pytest.mark.parametrize("name", ["hunyuan-480p", "wan-480p", "wan22-480p", "wan22-5b"])
def test_offloading_keeps_the_text_encoder_on_the_host_and_gives_the_same_clip_and_gradient(folders, name):
    resident, offloaded = (
        load_backbone(
            tiny_recipe(name, folders[name], memory__offload_text_encoder=offload, memory__offload_activations=offload),
            device=DEVICE,
        )
        for offload in (False, True)
    )
    assert torch.equal(offloaded.sample(["a man jumps"], [1]), resident.sample(["a man jumps"], [1]))
    assert {weight.device.type for weight in offloaded.pipeline.text_encoder.parameters()} == {"cpu"}
    assert {weight.device.type for weight in offloaded.pipeline.vae.parameters()} == {DEVICE.type}

    def gradient(backbone):
        text = backbone.encode_prompts(["a man jumps"])
        noise = torch.randn(1, 4, 2, 2, 2, generator=torch.Generator().manual_seed(0))
        latents = noise.to(DEVICE).requires_grad_()
        velocity = backbone.predict_velocity(latents, torch.tensor([0.5]), text, 5.0)
        return torch.autograd.grad(backbone.pixels(latents - velocity).mean(), latents)[0]

    expected = gradient(resident)
    assert expected.any()
    assert torch.equal(gradient(resident), expected), "this device's backward pass varies even without offloading"
    assert torch.equal(gradient(offloaded), expected)


@pytest.mark.parametrize(("name", "height"), [("wan-480p", 288), ("wan22-5b", 544)])  # Tiles have 256 and 512 px.
def test_a_tiled_vae_keeps_shapes_and_nearly_the_values(folders, name, height):
    size = {"sampling__height": height, "sampling__width": 64}
    whole, tiled = (
        load_backbone(tiny_recipe(name, folders[name], backbone__tile_vae=tile, **size), parts=("vae",), device=DEVICE)
        for tile in (False, True)
    )
    clip = np.broadcast_to(np.linspace(0, 255, 64, dtype=np.uint8)[:, None], (1, 5, height, 64, 3))
    latents = whole.encode_video(clip)
    tiled_latents = tiled.encode_video(clip)
    assert tiled_latents.shape == latents.shape == (1, *whole.latent_shape())
    assert 0 < float((tiled_latents - latents).norm() / latents.norm()) < 0.1
    difference = tiled.decode(latents).astype(float) - whole.decode(latents)
    assert difference.shape == clip.shape
    assert 0 < np.abs(difference).mean() < 5
