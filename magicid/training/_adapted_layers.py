"""Reduces the host's work in PEFT's LoRA layers. A GPU would otherwise wait for it in steps on single frames."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from peft.tuners.lora import Linear
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn
from torch.nn import functional as F

from magicid.utils._private_names import using_private_names


class TrainingLinear(Linear):
    """PEFT's LoRA layer with a shorter forward pass for `plain_adapters`, with bit-identical results.

    Attributes:
        compiled_adapter: the matrices A and B and the scale that compiled code applies, or None for the base model.
            Compiled code that looked an adapter up by its name would hold for that adapter alone.
    """

    plain_adapters: frozenset[str]
    compiled_adapter: tuple[Tensor, Tensor, float] | None
    compiled_adapters: dict[str, tuple[Tensor, Tensor, float]]

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Apply the base layer and the active adapters."""
        if torch.compiler.is_compiling():
            return self._compiled_forward(x)
        names = self.active_adapters
        if args or kwargs or self.disable_adapters or self.merged or not self.plain_adapters.issuperset(names):
            return super().forward(x, *args, **kwargs)
        output: Tensor = self.base_layer(x)
        dtype = output.dtype
        for name in names:
            down: Any = self.lora_A[name]
            # PEFT always copies the input to the adapter's float32, from which autocast would copy it back.
            if not torch.is_autocast_enabled(x.device.type):
                x = x.to(down.weight.dtype)
            elif not x.is_contiguous():  # Without a dense copy, frozen and trained adapters would round differently.
                x = x.clone()
            update = self.lora_B[name](down(x))
            scale = self.scaling[name]
            output = output + (update if scale == 1 else update * scale)
        return output if output.dtype == dtype else output.to(dtype)

    def _compiled_forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.base_layer(x)
        if self.compiled_adapter is None:
            return output
        down, up, scale = self.compiled_adapter
        if not torch.is_autocast_enabled(x.device.type):
            x = x.to(down.dtype)
        low_rank = F.linear(x, down)
        return (output + F.linear(low_rank if scale == 1 else low_rank * scale, up)).to(output.dtype)


def adapted_layers(transformer: nn.Module) -> list[Any]:
    """Return all of a transformer's PEFT layers. This visits every module, so do not call it in each step."""
    return [module for module in transformer.modules() if isinstance(module, BaseTunerLayer)]


def install_training_linear(transformer: nn.Module, plain_adapters: Sequence[str]) -> None:
    """Turn the linear LoRA layers into `TrainingLinear`. The named adapters must have no dropout and no variant."""
    layers: list[Any] = [module for module in transformer.modules() if type(module) is Linear]
    for layer in layers:
        layer.__class__ = TrainingLinear  # The layer keeps its identity, parameters and hooks.
        layer.plain_adapters = frozenset(layer.lora_A).intersection(plain_adapters)
        layer.compiled_adapter = None
        layer.compiled_adapters = {}


def set_compiled_adapter(layers: Sequence[Any], name: str) -> None:
    """Select the adapter that compiled code applies. A name that no layer has selects the base model.

    A frozen adapter gets aliases of its matrices that require a gradient, so that it runs the trained adapter's code.
    """
    for layer in layers:
        if name in layer.plain_adapters and name not in layer.compiled_adapters:
            down, up = (
                weight if weight.requires_grad else nn.Parameter(weight.data)
                for weight in (layer.lora_A[name].weight, layer.lora_B[name].weight)
            )
            layer.compiled_adapters[name] = down, up, layer.scaling[name]
        layer.compiled_adapter = layer.compiled_adapters.get(name)


def try_set_active_adapters(layers: Sequence[Any], names: list[str]) -> bool:
    """Set the layers' active adapters, and return whether this version of PEFT allows it.

    PEFT's `set_adapter` would also reset `requires_grad` and the training mode in all modules of every adapter.
    """
    with using_private_names("peft", otherwise="each switch of adapter takes longer"):
        for layer in layers:
            if layer._active_adapter != names:
                layer._active_adapter = names
        return True
    return False
