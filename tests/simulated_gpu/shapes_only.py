"""Run models of their published size on the simulated GPU without computing on their tensors.

Large tensors are allocated and counted but never written, so the operating system gives them no physical memory.
"""

from __future__ import annotations

from functools import cache
from typing import Any, ClassVar

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.simulated_gpu.device import DEVICE, _fused_attention

GIB = 2**30
LARGE_ELEMENTS = 30_000
"""A tensor with more elements than this is large, and its values are undefined."""


def _is_large(tensor: torch.Tensor | None) -> bool:
    return tensor is not None and tensor.numel() > LARGE_ELEMENTS


def placeholder_like(tensor: torch.Tensor, device: torch.device | str) -> torch.Tensor:
    """Allocate a tensor with the same layout on `device`. A small one is filled with ones, because it may be read."""
    placeholder = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)
    return placeholder if device == "meta" or _is_large(placeholder) else placeholder.fill_(1)


@cache
def _is_composite(operator: Any) -> bool:
    name = operator.name()
    is_composite = torch._C._dispatch_has_kernel_for_dispatch_key(name, "CompositeImplicitAutograd")
    return is_composite and name != "aten::_has_compatible_shallow_copy_type"


@cache
def _touches_no_large_values(operator: Any) -> bool:
    """Return whether the operator only makes a view, allocates, or reads metadata or a single number."""
    return (
        operator.is_view
        or torch.Tag.inplace_view in operator.tags
        or operator.__name__.startswith(("_unsafe_view", "_local_scalar", "empty", "_has_compatible"))
    )


class ShapesOnly(TorchDispatchMode):
    """Make operators with a large input or result allocate their results and compute nothing.

    Operators on small tensors still compute, so control flow that depends on their values works. The same holds on
    the CPU, where offloaded tensors lie.
    """

    # Shape inference on the meta device is slow, and the blocks of a model repeat the same calls.
    _inferred: ClassVar[dict[tuple[Any, ...], Any]] = {}

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if _is_composite(operator):  # Only inference mode lets these through whole, which would hide their temporaries.
            is_attention = operator is torch.ops.aten.scaled_dot_product_attention.default
            with self:
                return (_fused_attention if is_attention else operator.decompose)(*args, **kwargs)
        if _touches_no_large_values(operator):
            return operator(*args, **kwargs)
        inputs = [item for value in (*args, *kwargs.values()) for item in (value if type(value) is list else [value])]
        tensors = [item for item in inputs if isinstance(item, torch.Tensor)]
        has_large_input = any(map(_is_large, tensors))
        if operator._schema.is_mutable:
            if not has_large_input:
                return operator(*args, **kwargs)
            return kwargs.get("out", args[0]) if operator._schema.returns else None
        if operator is torch.ops.aten.equal.default and has_large_input:
            return True

        key = (operator, *((x.shape, x.stride(), x.dtype) if isinstance(x, torch.Tensor) else repr(x) for x in inputs))
        if key not in self._inferred:
            self._inferred[key] = _infer_results(operator, args, kwargs, has_large_input)
        results = self._inferred[key]
        if results is None:
            return operator(*args, **kwargs)
        device = kwargs.get("device") or next((t.device for t in tensors if not t.is_cpu), torch.device("cpu"))
        if device == DEVICE or device.type == "cpu":
            if isinstance(results, torch.Tensor):
                return placeholder_like(results, device)
            return tree_map_only(torch.Tensor, lambda result: placeholder_like(result, device), results)
        return operator(*args, **kwargs)


def _infer_results(operator, args, kwargs, has_large_input):
    """Return the operator's results as meta tensors, or None if the operator is to compute them."""
    args, kwargs = tree_map_only(torch.Tensor, lambda tensor: placeholder_like(tensor, "meta"), (args, kwargs))
    try:
        results = operator(*args, **kwargs | ({"device": "meta"} if "device" in kwargs else {}))
    except NotImplementedError, RuntimeError:  # The result's shape depends on values, or the call is wrong.
        return None
    is_large = any(_is_large(result) for result in tree_leaves(results) if isinstance(result, torch.Tensor))
    return results if has_large_input or is_large else None
