"""Small 3D convolutions in oneDNN give PyTorch's own values and gradients."""

import pytest
import torch
from torch import nn

from magicid.models.backbones.onednn import convolutions_for


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        {"kernel_size": 3},
        {"kernel_size": (3, 1, 2), "padding": (2, 0, 1), "bias": False},
        {"kernel_size": 1, "padding": 1},
        {"kernel_size": 3, "stride": (1, 2, 2)},
        {"kernel_size": 3, "dilation": 2, "groups": 2},
    ],
)
def test_values_and_gradients_match_pytorch(options, is_frozen):
    torch.manual_seed(0)
    layer = nn.Conv3d(4, 6, **options).requires_grad_(not is_frozen)
    clip = torch.randn(1, 4, 5, 7, 8, requires_grad=True)
    inputs = [clip] if is_frozen else [clip, layer.weight]
    expected = layer(clip)
    with convolutions_for(clip):
        actual = layer(clip)
    torch.testing.assert_close(actual, expected)
    gradients = [torch.autograd.grad(output.square().sum(), inputs) for output in (actual, expected)]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-4)
