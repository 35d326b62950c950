"""Reduces the host's work in PEFT's LoRA layers. A GPU would otherwise wait for it in steps on single frames."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from peft.tuners.lora import Linear
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor, nn

from magicid.utils._private_names import using_private_names


class TrainingLinear(Linear):
    """PEFT's LoRA layer with a shorter forward pass for `plain_adapters`, with bit-identical results."""

    plain_adapters: frozenset[str]

    def forward(self, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Apply the base layer and the active adapters."""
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


def adapted_layers(transformer: nn.Module) -> list[Any]:
    """Return all of a transformer's PEFT layers. This visits every module, so do not call it in each step."""
    return [module for module in transformer.modules() if isinstance(module, BaseTunerLayer)]


def install_training_linear(transformer: nn.Module, plain_adapters: Sequence[str]) -> None:
    """Turn the linear LoRA layers into `TrainingLinear`. The named adapters must have no dropout and no variant."""
    layers: list[Any] = [module for module in transformer.modules() if type(module) is Linear]
    for layer in layers:
        layer.__class__ = TrainingLinear  # The layer keeps its identity, parameters and hooks.
        layer.plain_adapters = frozenset(layer.lora_A).intersection(plain_adapters)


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
