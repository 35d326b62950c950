"""Gives one transformer an attention backend without affecting the other models of the process.

diffusers runs its `_native_*` backends inside `sdpa_kernel`, which disables torch's other kernels for all threads. A
float32 VAE that decodes at that moment finds no kernel. The replacements here call their kernel directly instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from magicid.utils._private_names import using_private_names

_aten: Any = torch.ops.aten


def set_backend(transformer: Any, name: str) -> None:
    """Make a transformer use the diffusers attention backend of this name. Raises diffusers' errors.

    If diffusers has changed its registry of backends, the transformer keeps the default, with a warning.
    """
    restore_default = None
    with using_private_names("diffusers", otherwise="backbone.attention is ignored"):
        from diffusers.models.attention_dispatch import AttentionBackendName, _AttentionBackendRegistry

        registry: Any = _AttentionBackendRegistry
        if name in _REPLACEMENTS:
            registry._backends[AttentionBackendName(name)] = _REPLACEMENTS[name]
        restore_default = partial(registry.set_active_backend, registry.get_active_backend()[0])
    if restore_default:
        transformer.set_attention_backend(name)
        restore_default()  # diffusers 0.42 also makes the backend the default of all models.


@contextmanager
def default_backend(model: nn.Module) -> Iterator[None]:
    """Return a context in which a model's layers use diffusers' default backend. Unlike most, it accepts float32."""
    processors: list[Any] = [getattr(module, "processor", None) for module in model.modules()]
    backends = {each: each._attention_backend for each in processors if getattr(each, "_attention_backend", None)}
    for processor in backends:
        processor._attention_backend = None
    try:
        yield
    finally:
        for processor, backend in backends.items():
            processor._attention_backend = backend


def _attend(
    kernel: Callable[..., Tensor],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    enable_gqa: bool = False,
    _parallel_config: object = None,
    **options: Any,
) -> Tensor:
    """Compute attention for tensors (batch, tokens, heads, head size), with the signature of a diffusers backend.

    torch chooses the kernel for inputs that need more preparation, such as masks, or that the given kernel cannot take.
    """
    if _parallel_config is not None:
        raise NotImplementedError("this attention backend does not support diffusers' context parallelism")
    query, key, value = (tensor.transpose(1, 2) for tensor in (query, key, value))
    is_plain = attn_mask is None and not enable_gqa and query.dtype == key.dtype == value.dtype
    if is_plain and (kernel is _math or _fits_fused_kernels(query)):
        output = kernel(query, key, value, **options)
    else:
        output = F.scaled_dot_product_attention(query, key, value, attn_mask, enable_gqa=enable_gqa, **options)
    return output.transpose(1, 2)


def _fits_fused_kernels(query: Tensor) -> bool:
    has_16_bits = query.dtype in (torch.float16, torch.bfloat16)
    return query.is_cuda and has_16_bits and query.numel() > 0 and query.shape[-1] % 8 == 0


def _needs_backward(inputs: tuple[Tensor, ...]) -> bool:
    return torch.is_grad_enabled() and any(tensor.requires_grad for tensor in inputs)


def _cudnn(*inputs: Tensor, **options: Any) -> Tensor:
    inputs = tuple(tensor.contiguous() for tensor in inputs)  # diffusers reports wrong results for other layouts.
    return _aten._scaled_dot_product_cudnn_attention(*inputs, None, _needs_backward(inputs), **options)[0]


def _efficient(*inputs: Tensor, **options: Any) -> Tensor:
    return _aten._scaled_dot_product_efficient_attention(*inputs, None, _needs_backward(inputs), **options)[0]


def _flash(*inputs: Tensor, **options: Any) -> Tensor:
    return _aten._scaled_dot_product_flash_attention(*inputs, **options)[0]


def _math(*inputs: Tensor, **options: Any) -> Tensor:
    return _aten._scaled_dot_product_attention_math(*inputs, **options)[0]


_REPLACEMENTS = {
    "_native_cudnn": partial(_attend, _cudnn),
    "_native_efficient": partial(_attend, _efficient),
    "_native_flash": partial(_attend, _flash),
    "_native_math": partial(_attend, _math),
}
