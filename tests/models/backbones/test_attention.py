"""A transformer's attention backend runs its own kernel, and leaves the other models of the process alone."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from diffusers.models.attention_dispatch import _AttentionBackendRegistry, dispatch_attention_fn
from torch.overrides import TorchFunctionMode

from magicid.models.backbones import attention, load_backbone
from magicid.recipe.video import ATTENTION
from tests.tiny_models import DEVICE, tiny_recipe

BACKENDS = [name for name in ATTENTION if name.startswith("_native")]


class DuringAttention(TorchFunctionMode):
    """Runs a function in another thread while this thread is in its first attention call."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.result = None

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if self.result is None and "scaled_dot_product" in str(func):
            with ThreadPoolExecutor(1) as thread:
                self.result = thread.submit(self.function).result()
        return func(*args, **kwargs or {})


def process_state():
    kernels = [getattr(torch.backends.cuda, f"{name}_sdp_enabled")() for name in ("cudnn", "flash", "math")]
    return kernels, _AttentionBackendRegistry.get_active_backend()


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_vae_decodes_the_same_pixels_while_the_transformer_attends(folders, backend):
    before = process_state()
    recipe = tiny_recipe("wan-480p", folders["wan-480p"], backbone__attention=backend, sampling__steps=1)
    backbone = load_backbone(recipe, only_clips=True)
    latents = torch.randn(1, 4, 1, 4, 4)
    mode = DuringAttention(lambda: (backbone.pixels(latents), process_state()))
    forward = backbone.transformer.forward

    def observed(*args, **kwargs):
        with mode:
            return forward(*args, **kwargs)

    backbone.transformer.forward = observed
    backbone.sample(["a man jumps"], [0])
    pixels, during = mode.result
    assert torch.equal(pixels, backbone.pixels(latents))
    assert during == before


@pytest.mark.gpu
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("masked", [False, True])
def test_outputs_and_gradients_match_the_default_backend(backend, masked):
    attention.set_backend(mock.Mock(), backend)
    torch.manual_seed(0)
    inputs = [torch.randn(2, tokens, 3, 64).to(DEVICE, torch.bfloat16).requires_grad_() for tokens in (20, 12, 12)]
    mask = (torch.arange(12) < 7).expand(2, 1, 1, 12).to(DEVICE) if masked else None

    def results(name):
        output = dispatch_attention_fn(*inputs, mask, scale=0.05, backend=name)
        return output, *torch.autograd.grad(output.square().sum(), inputs)

    torch.testing.assert_close(results(backend), results("native"), atol=0.05, rtol=0.05)


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_backend_compiles_to_a_call_of_its_own_kernel(backend, monkeypatch):
    """The meta device checks the arguments of the CUDA kernels without running them."""
    monkeypatch.setattr(attention, "_fits_fused_kernels", lambda query: True)
    attention.set_backend(mock.Mock(), backend)
    inputs = [torch.empty(2, n, 3, 64, dtype=torch.bfloat16, device="meta", requires_grad=True) for n in (20, 12, 12)]
    calls = []

    def compiler(graph, _):
        calls.extend(str(node.target) for node in graph.graph.nodes if "scaled_dot_product" in str(node.target))
        return graph.forward

    output = torch.compile(dispatch_attention_fn, backend=compiler, fullgraph=True)(*inputs, backend=backend)
    output.sum().backward()
    assert (output.shape, inputs[1].grad.shape) == (inputs[0].shape, inputs[1].shape)
    assert [backend.removeprefix("_native_") in call for call in calls] == [True]
