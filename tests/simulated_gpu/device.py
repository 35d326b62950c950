"""A simulated GPU: the torch device `simgpu`, which computes real values with the CPU kernels.

Like CUDA, it rejects operands on different devices, `.numpy()`, CPU generators and normalizations of mixed types. It
follows CUDA's autocast lists, counts its memory and can run out of it. docs/development.md lists what it cannot show.

Importing this module changes torch for the rest of the process, so only tests in this package may import it.
"""

from __future__ import annotations

import types
import warnings
from contextlib import nullcontext

import torch

from tests.simulated_gpu.build import load_library

_NAME = "simgpu"
_NO_LIMIT = 2**63 - 1
# These operators have no CPU kernel of their own, and their generic kernels do not support a new device.
_GENERIC_OPERATORS = {"aten::copy_", "aten::convolution", "aten::convolution_backward"}
_METADATA_OPERATORS = {
    "view", "as_strided", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_", "is_set_to",
}  # fmt: skip


def allocated_bytes() -> int:
    """Return the size of all live tensors on the device, like `torch.cuda.memory_allocated`."""
    return torch.ops.simgpu.allocated_bytes()


def take_peak_bytes() -> int:
    """Return the highest `allocated_bytes()` since the previous call, and start a new measurement."""
    return torch.ops.simgpu.take_peak_bytes()


def set_memory_limit(limit_bytes: int | None) -> None:
    """Make allocations beyond this total raise `torch.OutOfMemoryError`. None removes the limit."""
    torch.ops.simgpu.set_memory_limit(_NO_LIMIT if limit_bytes is None else int(limit_bytes))


def _register_device_module() -> None:
    """Provide `torch.simgpu`, the counterpart of `torch.cuda`. Random numbers come from the CPU's generator."""
    module = types.ModuleType(f"torch.{_NAME}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _initialized=True,
        _is_in_bad_fork=lambda: False,
        device_count=lambda: 1,
        current_device=lambda: 0,
        device=lambda index: nullcontext(),
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: None,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )
    torch.utils.rename_privateuse1_backend(_NAME)
    torch._register_device_module(_NAME, module)


def _register_kernels() -> None:
    """Give the device every tensor operator and collective that the CPU has."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The collectives already have kernels, and torch warns about replacing them.
        for name in torch._C._dispatch_get_all_op_names():
            namespace, operator = name.partition(".")[0].split("::")
            on_cpu = namespace in ("aten", "c10d") and torch._C._dispatch_has_kernel_for_dispatch_key(name, "CPU")
            if on_cpu or name in _GENERIC_OPERATORS:
                torch.ops.simgpu.register_kernel(name, operator not in _METADATA_OPERATORS)


def _fused_attention(
    query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, *, scale=None, enable_gqa=False
):
    """Run fused attention, as a GPU does. torch's default for a new device stores a score for every pair of tokens."""
    if not query.dtype == key.dtype == value.dtype:
        raise RuntimeError("Expected query, key, and value to have the same dtype")
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill(~attn_mask, -torch.inf)
    inputs = (tensor if tensor.stride(-1) == 1 else tensor.contiguous() for tensor in (query, key, value))
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    return kernel(*inputs, dropout_p, is_causal, attn_mask=attn_mask, scale=scale)[0]


def _override_operators() -> torch.library.Library:
    """Replace two defaults of torch with CUDA's behaviour, for as long as the returned library is alive."""
    library = torch.library.Library("aten", "IMPL")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        library.impl("scaled_dot_product_attention", _fused_attention, key)
        # Allow `parameter.data = tensor` between the CPU and the device, which `Module.to` relies on.
        library.impl("_has_compatible_shallow_copy_type", lambda old, new: old.is_meta == new.is_meta, key)
    return library


load_library()
_register_device_module()
_register_kernels()
_overrides = _override_operators()

DEVICE = torch.device(_NAME, 0)
