"""Apply differences of whole parameters to each row of a batch, without modifying the transformer.

A LoRA that was extracted from a fine-tuned model, as most few-step LoRAs were, also changes parameters that have no
low-rank form: norms, biases, the patch embedding and Wan's modulation tables. A layer's output is linear in each of
these parameters, so a hook can add the effect of each row's difference exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from diffusers.models.normalization import RMSNorm
from diffusers.models.transformers.transformer_wan import WanTransformer3DModel, WanTransformerBlock
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from magicid.errors import AdapterError
from magicid.models.backbones import adapter_slot

SUFFIX = ".lora_diff"  # In an adapter file, this follows the name of the parameter that a difference is added to.


@dataclass
class _Slot:
    """The differences of one parameter for the next forward pass."""

    rows: Tensor | None = None  # (rows, *the parameter's shape), or None if no row changes the parameter.
    normalized: Tensor | None = None  # The final norm's output, which `_modulate_head` needs.


class Differences:
    """Adds each batch row's own differences to a transformer's parameters, by means of hooks.

    Args:
        compiled: Whether the transformer is compiled. Compiled code does not notice hooks that are added later, so all
            hooks are then registered at once. Otherwise a parameter gets its hook when a row first changes it.
    """

    def __init__(self, transformer: nn.Module, *, compiled: bool = False) -> None:
        self._modules = dict(transformer.named_modules())  # PEFT may later wrap layers, which changes their names.
        self._slots: dict[str, _Slot] = {}
        self._hooks: list[RemovableHandle] = []
        if compiled:
            for name, _ in transformer.named_parameters():
                if can_apply(transformer, name):
                    self._register(name)

    def set_rows(self, rows: Sequence[Sequence[tuple[Mapping[str, Tensor], float]]]) -> None:
        """Set the differences for subsequent forward passes.

        Args:
            rows: For each row of the batch, pairs of (differences by parameter name, scale), whose effects are summed.
        """
        stacked: dict[str, Tensor] = {}
        for row, pairs in enumerate(rows):
            for differences, scale in pairs:
                for name, difference in differences.items():
                    if name not in stacked:
                        stacked[name] = difference.new_zeros(len(rows), *difference.shape)
                    stacked[name][row].add_(difference, alpha=scale)
        for name in sorted(stacked.keys() - self._slots.keys()):
            self._register(name)
        for name, slot in self._slots.items():
            slot.rows = stacked.get(name)

    def remove(self) -> None:
        """Remove the hooks, which restores the base model's behaviour."""
        for hook in self._hooks:
            hook.remove()

    def _register(self, name: str) -> None:
        path, _, parameter = name.rpartition(".")
        module = self._modules[path]
        slot = self._slots[name] = _Slot()
        if isinstance(module, WanTransformerBlock):
            self._hooks.append(module.register_forward_pre_hook(partial(_modulate_block, slot)))
        elif isinstance(module, WanTransformer3DModel):
            norm, projection = (self._modules[f"{path}.{layer}".lstrip(".")] for layer in ("norm_out", "proj_out"))
            self._hooks.append(norm.register_forward_hook(partial(_keep_normalized, slot)))
            self._hooks.append(projection.register_forward_pre_hook(partial(_modulate_head, slot)))
        else:
            effect = _bias_effect if parameter == "bias" else _weight_effect
            self._hooks.append(module.register_forward_hook(partial(_add_effect, effect, slot)))


def from_published(state: Mapping[str, Tensor], transformer: nn.Module, *, on_host: bool = False) -> dict[str, Tensor]:
    """Return the differences among an adapter file's tensors by parameter name, in float32 on the parameter's device.

    With `on_host`, they stay on the CPU.

    Raises:
        AdapterError: A difference does not fit this transformer.
    """
    keys = [key for key in state if key.endswith(SUFFIX)]
    parameters = dict(transformer.named_parameters()) if keys else {}
    differences = {}
    for key in keys:
        name = adapter_slot.module_name(key, transformer)
        if name not in parameters or parameters[name].shape != state[key].shape or not can_apply(transformer, name):
            raise AdapterError(f"{key} fits no parameter of this transformer", "use an adapter for this base model")
        differences[name] = state[key].to("cpu" if on_host else parameters[name].device, torch.float32)
    return differences


def can_apply(transformer: nn.Module, name: str) -> bool:
    """Return whether `Differences` can change the existing parameter `name` of a transformer."""
    module = transformer.get_submodule(name.rpartition(".")[0])
    layers = (nn.Linear, nn.Conv3d, nn.LayerNorm, nn.RMSNorm, RMSNorm)
    return isinstance(module, (*layers, WanTransformerBlock, WanTransformer3DModel))


def _add_effect(
    effect: Callable[[Any, Tensor, Tensor], Tensor], slot: _Slot, module: nn.Module, inputs: Any, output: Tensor
) -> Tensor:
    if slot.rows is None:
        return output
    return output + effect(module, inputs[0], slot.rows.to(output.device)).to(output.dtype)


def _bias_effect(module: nn.Module, x: Tensor, rows: Tensor) -> Tensor:
    return rows[..., None, None, None] if isinstance(module, nn.Conv3d) else _broadcast(rows, x)


def _weight_effect(module: Any, x: Tensor, rows: Tensor) -> Tensor:
    """Return the output that each row's input would give if the row's difference were the layer's only parameter."""
    if isinstance(module, nn.Linear):
        return (x.reshape(len(rows), -1, x.shape[-1]) @ rows.to(x.dtype).mT).view(*x.shape[:-1], rows.shape[1])
    if isinstance(module, nn.Conv3d):
        convolve = partial(nn.functional.conv3d, stride=module.stride, padding=module.padding)
        return torch.cat([convolve(x[row : row + 1], weight) for row, weight in enumerate(rows.to(x.dtype))])
    normalize = nn.functional.layer_norm if isinstance(module, nn.LayerNorm) else nn.functional.rms_norm
    return normalize(x, x.shape[-1:], eps=module.eps) * _broadcast(rows.to(x.dtype), x)


def _broadcast(rows: Tensor, x: Tensor) -> Tensor:
    """Reshape (rows, width) to broadcast over `x`, whose first axis is rows or, for timestep layers, rows * tokens."""
    return rows.repeat_interleave(len(x) // len(rows), 0).view(len(x), *[1] * (x.ndim - 2), -1)


def _modulate_block(slot: _Slot, block: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
    """Add the differences of a block's modulation table to the timestep embedding, which the block adds to it."""
    if slot.rows is None:
        return None
    video, text, timestep, *others = inputs  # The embedding is (rows, 6, width) or (rows, tokens, 6, width).
    rows = slot.rows.to(timestep.device)
    return video, text, timestep.float() + (rows if timestep.ndim == 4 else rows[:, 0]), *others


def _keep_normalized(slot: _Slot, norm: nn.Module, inputs: Any, output: Tensor) -> None:
    if slot.rows is not None:
        slot.normalized = output


def _modulate_head(slot: _Slot, projection: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor | None:
    """Add the differences of the final shift and scale to the projection's input, norm * (1 + scale) + shift."""
    normalized = slot.normalized
    slot.normalized = None
    if slot.rows is None or normalized is None:
        return None
    shift, scale = slot.rows.to(normalized.device).unbind(2)
    return (inputs[0] + normalized * scale + shift).type_as(inputs[0])
