"""Run models of their published size on the simulated GPU without computing on their tensors.

Large tensors are allocated and counted but never written, so the operating system gives them no physical memory.
"""

from __future__ import annotations

from typing import Any, ClassVar

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.simulated_gpu.device import DEVICE

GIB = 2**30
LARGE_ELEMENTS = 30_000
"""A tensor with more elements than this is large, and its values are undefined."""


def _is_large(tensor: torch.Tensor | None) -> bool:
    return tensor is not None and tensor.numel() > LARGE_ELEMENTS


def placeholder_like(tensor: torch.Tensor, device: torch.device | str) -> torch.Tensor:
    """Allocate a tensor with the same layout on `device`. A small one is filled with ones, because it may be read."""
    placeholder = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)
    return placeholder if device == "meta" or _is_large(placeholder) else placeholder.fill_(1)


def _touches_no_large_values(operator: Any) -> bool:
    """Return whether the operator only makes a view, allocates, or reads a single number."""
    return (
        operator.is_view
        or torch.Tag.inplace_view in operator.tags
        or operator.__name__.startswith(("_unsafe_view", "_local_scalar", "empty"))
    )


class ShapesOnly(TorchDispatchMode):
    """Make operators with a large input or result on the simulated GPU allocate their results and compute nothing.

    Operators on small tensors still compute, so control flow that depends on their values works.
    """

    # Shape inference on the meta device is slow, and the blocks of a model repeat the same calls.
    _inferred: ClassVar[dict[tuple[Any, ...], Any]] = {}

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        inputs = [item for value in (*args, *kwargs.values()) for item in (value if type(value) is list else [value])]
        tensors = [item for item in inputs if isinstance(item, torch.Tensor)]
        device_types = [tensor.device.type for tensor in tensors] + [getattr(kwargs.get("device"), "type", "")]
        if DEVICE.type not in device_types or _touches_no_large_values(operator):
            return operator(*args, **kwargs)

        has_large_input = any(map(_is_large, tensors))
        if operator._schema.is_mutable:
            if not has_large_input:
                return operator(*args, **kwargs)
            return kwargs.get("out", args[0]) if operator._schema.returns else None

        results = self._infer_results(operator, inputs, args, kwargs)
        if not has_large_input and not any(map(_is_large, tree_leaves(results))):
            return operator(*args, **kwargs)
        device = kwargs.get("device") or DEVICE
        return tree_map_only(torch.Tensor, lambda result: placeholder_like(result, device), results)

    def _infer_results(self, operator, inputs, args, kwargs):
        """Return the operator's results as meta tensors."""
        key = (operator, *((x.shape, x.stride(), x.dtype) if isinstance(x, torch.Tensor) else repr(x) for x in inputs))
        if key not in self._inferred:
            args, kwargs = tree_map_only(torch.Tensor, lambda tensor: placeholder_like(tensor, "meta"), (args, kwargs))
            self._inferred[key] = operator(*args, **kwargs | ({"device": "meta"} if "device" in kwargs else {}))
        return self._inferred[key]
