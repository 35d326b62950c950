"""Speeds up small clips on the CPU by running their 3D convolutions in oneDNN.

PyTorch skips oneDNN for such small inputs, although oneDNN takes a fifth of the time.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

# PyTorch skips oneDNN for a single clip with fewer values (C x F x H). See `use_mkldnn` in ATen's Convolution.cpp.
_ONEDNN_THRESHOLD = 20480
_ONES = (1, 1, 1)


def convolutions_for(clips_BCFHW: Tensor) -> AbstractContextManager[Any]:
    """Return a context that runs 3D convolutions in oneDNN if the input is one small float32 clip on the CPU."""
    small = len(clips_BCFHW) == 1 and clips_BCFHW[0, ..., 0].numel() < _ONEDNN_THRESHOLD
    on_cpu = clips_BCFHW.device.type == "cpu" and clips_BCFHW.dtype == torch.float32
    return _OneDnn() if small and on_cpu and torch.backends.mkldnn.is_available() else nullcontext()


class _OneDnn(TorchFunctionMode):
    """A torch function mode that redirects `torch.conv3d`, which `nn.Conv3d` calls, to oneDNN."""

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return (_conv3d if function is torch.conv3d else function)(*args, **(kwargs or {}))


def _conv3d(
    clips: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor:
    if isinstance(padding, str):  # "same" padding may be asymmetric.
        return torch.conv3d(clips, weight, bias, stride, padding, dilation, groups)
    padding, stride, dilation = ([n] * 3 if isinstance(n, int) else list(n) for n in (padding, stride, dilation))
    is_frozen = not weight.requires_grad and (bias is None or not bias.requires_grad)
    is_plain = (
        groups == 1 and {*stride, *dilation} == {1} and all(map(operator.lt, padding, weight.shape[2:], strict=False))
    )
    if clips.requires_grad and is_frozen and is_plain:
        return _FrozenConvolution.apply(clips, weight, bias, padding)  # type: ignore[no-any-return]  # `apply` is untyped
    return torch.mkldnn_convolution(clips, weight, bias, padding, stride, dilation, groups)


class _FrozenConvolution(torch.autograd.Function):
    """A convolution with frozen weights and stride 1, whose backward pass also runs in oneDNN.

    The gradient of the input is itself a convolution, with the kernel mirrored and its channels swapped.
    """

    @staticmethod
    def forward(context: Any, clips: Tensor, weight: Tensor, bias: Tensor | None, padding: list[int]) -> Tensor:
        context.save_for_backward(weight)
        context.padding = padding
        return torch.mkldnn_convolution(clips, weight, bias, padding, _ONES, _ONES, 1)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        (weight,) = context.saved_tensors
        mirrored = weight.flip(2, 3, 4).transpose(0, 1).contiguous()
        padding = [side - 1 - padded for side, padded in zip(weight.shape[2:], context.padding)]
        return (
            torch.mkldnn_convolution(gradient.contiguous(), mirrored, None, padding, _ONES, _ONES, 1),
            None,
            None,
            None,
        )
