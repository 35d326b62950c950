"""Checks that a compiled block is about as close to float32 as the uncompiled block.

Two correct 16-bit implementations round differently, so comparing them with each other would need a tolerance that
depends on the model. Each is therefore compared with the same block in float32.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from magicid.models.backbones.attention import default_backend

MAX_TOKENS = 2048  # Float32 doubles a block's memory, for which a whole clip may leave no room.
_ERROR_FACTOR = 2.0  # The compiled error may be this many times the uncompiled error.
_LEAST_TOLERANCE = 1e-4  # For a model in float32, whose uncompiled error is 0.
_HALF_PRECISION = (torch.bfloat16, torch.float16)
_PROBE_WEIGHT_SCALE = 0.02


class CompilationCheckError(Exception):
    """Compiled code must not be used. The message is a clause that says why."""


def check_compiled_block(
    compiled: Callable[..., Any], uncompiled: Callable[..., Any], block: nn.Module, arguments: tuple[Any, ...]
) -> None:
    """Compare a block's output and, if gradients are enabled, the gradients of its inputs and of its adapter.

    The check changes no weight, and draws no global random numbers.

    Args:
        arguments: the block's inputs, of which the first has the shape (batch, tokens, channels).

    Raises:
        CompilationCheckError: a compiled result is too far from float32.
    """
    arguments = _shortened(arguments)
    trainable = [parameter for parameter in block.parameters() if parameter.requires_grad]
    # The hooks keep the check's activations out of those of the caller, such as offloading.
    with _without_zero_weights(trainable), torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda saved: saved):
        with torch.autocast(arguments[0].device.type, enabled=False), default_backend(block):
            exact = _results(_InFloat32.wrap(uncompiled), tree_map(_to_float32, arguments), trainable)
        usual, tried = (_results(function, arguments, trainable) for function in (uncompiled, compiled))
    for name, wanted in exact.items():
        usual_error, compiled_error = (_relative_error(results[name], wanted) for results in (usual, tried))
        if not compiled_error <= _ERROR_FACTOR * usual_error + _LEAST_TOLERANCE:  # also if it is NaN
            raise CompilationCheckError(
                f"a compiled block's {name} differs from float32 by {compiled_error:.2%}, and the uncompiled block's "
                f"by {usual_error:.2%}"
            )


def _shortened(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Keep only the last `MAX_TOKENS` video tokens in every input. A mask's last axis also has the text's tokens."""
    tokens = arguments[0].shape[1]
    dropped = tokens - MAX_TOKENS

    def shorten(tensor: Tensor) -> Tensor:
        if tensor.is_floating_point():
            axes = [axis for axis, size in enumerate(tensor.shape[:-1]) if size == tokens]
        else:
            axes = [axis for axis, size in enumerate(tensor.shape) if size >= tokens]
        for axis in axes:
            tensor = tensor.narrow(axis, dropped, tensor.shape[axis] - dropped)
        return tensor.clone(memory_format=torch.contiguous_format) if axes else tensor

    return tree_map_only(Tensor, shorten, arguments) if dropped > 0 else arguments


def _results(
    function: Callable[..., Any], arguments: tuple[Any, ...], trainable: Sequence[Tensor]
) -> dict[str, Sequence[Tensor | None]]:
    """Return the outputs, and the gradients for a random output gradient that is the same in every call."""
    arguments = tree_map_only(Tensor, lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), arguments)
    outputs = tree_leaves(function(*arguments))
    results: dict[str, Sequence[Tensor | None]] = {"output": [output.detach() for output in outputs]}
    if torch.is_grad_enabled():
        inputs = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, Tensor) and leaf.requires_grad]
        random = torch.Generator().manual_seed(0)
        output_gradients = [torch.randn(output.shape, generator=random).bfloat16().to(output) for output in outputs]
        with torch.autocast(outputs[0].device.type, enabled=False):  # As in training, which differentiates outside it.
            gradients = torch.autograd.grad(outputs, [*inputs, *trainable], output_gradients, allow_unused=True)
        results |= {"input gradient": gradients[: len(inputs)], "adapter gradient": gradients[len(inputs) :]}
    return results


def _relative_error(values: Sequence[Tensor | None], exact: Sequence[Tensor | None]) -> float:
    """Return the largest of the tensors' relative errors, so that a small tensor cannot hide among the others."""
    errors = [
        torch.ones_like(wanted.norm()) if value is None else (value - wanted).norm() / wanted.norm()
        for value, wanted in zip(values, exact, strict=True)
        if wanted is not None and wanted.any()
    ]
    return float(torch.stack(errors).max()) if errors else 0.0


@contextmanager
def _without_zero_weights(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Fill all-zero parameters with noise. A new LoRA's B is zero, which would hide any error in its layers."""
    random = torch.Generator().manual_seed(0)
    zeros = [parameter.data for parameter in parameters if not parameter.any()]
    try:
        for weight in zeros:
            weight.copy_(_PROBE_WEIGHT_SCALE * torch.randn(weight.shape, generator=random))
        torch.clear_autocast_cache()
        yield
    finally:
        for weight in zeros:
            weight.zero_()
        torch.clear_autocast_cache()  # It would keep 16-bit copies of the noise.


class _InFloat32(TorchFunctionMode):
    """Converts the 16-bit operands of every operation, so that a block runs in float32 without a copy of its own."""

    @classmethod
    def wrap(cls, function: Callable[..., Any]) -> Callable[..., Any]:
        def in_float32(*arguments: Any) -> Any:
            with cls():
                return function(*arguments)

        return in_float32

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function.__name__ not in ("__get__", "__set__"):  # An attribute belongs to the original tensor.
            args, kwargs = tree_map(_to_float32, (args, kwargs))
        return function(*args, **(kwargs or {}))


def _to_float32(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.float() if value.dtype in _HALF_PRECISION else value
    return torch.float32 if isinstance(value, torch.dtype) and value in _HALF_PRECISION else value
