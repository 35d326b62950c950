"""Loads, swaps and disables a single PEFT LoRA on a diffusers transformer, for sampling."""

from __future__ import annotations

from collections import Counter
from typing import Any

import torch
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import Tensor

from magicid.errors import AdapterError
from magicid.models.backbones._streaming import real_weights
from magicid.models.backbones.experts import Experts

_PREFIX = "transformer."


def load(transformer: Any, lora_state: dict[str, Tensor] | None, name: str, alpha: float) -> None:
    """Make `lora_state` the only active adapter of a diffusers transformer. None disables all adapters.

    Args:
        lora_state: tensors named as in a published adapter: `transformer.<module>.lora_A.weight` (r, in) and
            `lora_B.weight` (out, r).
        name: the PEFT adapter to fill. It is created if it is missing, and replaced if its modules or rank differ.
        alpha: the LoRA's scale is alpha / r.

    Raises:
        AdapterError: a module does not exist in this transformer, a tensor has the wrong shape, or A or B is missing.
    """
    if lora_state is None:
        if getattr(transformer, "peft_config", None):
            transformer.disable_adapters()
        return
    rank = check(transformer, lora_state)
    loaded = _parameters(transformer, name)
    same_alpha = loaded and transformer.peft_config[name].lora_alpha == alpha
    if same_alpha and {key: p.shape for key, p in loaded.items()} == {key: t.shape for key, t in lora_state.items()}:
        with torch.no_grad():
            for key, parameter in loaded.items():
                parameter.copy_(lora_state[key])
    else:
        if loaded:
            transformer.delete_adapters(name)
        modules = sorted({module_name(key) for key in lora_state})
        config = {"r": rank, "lora_alpha": alpha, "target_modules": modules}
        transformer.load_lora_adapter(
            dict(lora_state), adapter_name=name, metadata={f"{_PREFIX}{key}": value for key, value in config.items()}
        )
        for key, parameter in _parameters(transformer, name).items():
            # The tensor inherited its layer's float8 dtype, which is for storage only.
            if parameter.element_size() == 1:
                parameter.data = lora_state[key].to(parameter.device, transformer.dtype)
    transformer.set_adapter(name)
    transformer.enable_adapters()
    for parameter in _parameters(transformer, name).values():
        parameter.requires_grad_(False)


def merge(transformer: Any, name: str) -> dict[Any, Tensor]:
    """Merge the adapter into the base weights to speed up sampling, and return the original weights for `unmerge`.

    Use this with float32 weights only. At lower precision, rounding would lose much of the adapter.
    """
    before = {}
    layers: list[Any] = [module for module in transformer.modules() if isinstance(module, BaseTunerLayer)]
    with real_weights(layers):
        for layer in layers:
            if name in layer.lora_A:
                before[layer] = layer.get_base_layer().weight.detach().clone()
                layer.merge(adapter_names=[name])
    return before


def unmerge(before: dict[Any, Tensor]) -> None:
    """Undo `merge` by restoring the base weights saved in `before`, bit for bit. This empties `before`."""
    with torch.no_grad(), real_weights(before):
        for layer, weight in before.items():
            layer.get_base_layer().weight.copy_(weight)
            layer.merged_adapters.clear()
    before.clear()


def module_name(key: str, transformer: Any = None) -> str:
    """Return the name of the module that the LoRA tensor named `key` in an adapter file applies to.

    The prefix `transformer.` is removed. If `transformer` is an `Experts` module, the prefix stays, because it names
    the expert.
    """
    name = key.rsplit(".lora_", 1)[0]
    return name if isinstance(transformer, Experts) else name.removeprefix(_PREFIX)


def _parameters(transformer: Any, name: str) -> dict[str, Tensor]:
    """Return the tensors of the PEFT adapter `name`, keyed by the names that they have in an adapter file."""
    tensors = {}
    for path, module in transformer.named_modules():
        if isinstance(module, BaseTunerLayer):
            for half in ("lora_A", "lora_B"):
                layers = getattr(module, half)
                if name in layers:
                    tensors[f"{_PREFIX}{path}.{half}.weight"] = layers[name].weight
    return tensors


def check(transformer: Any, lora_state: dict[str, Tensor]) -> int:
    """Check that a published LoRA fits a transformer, and return its rank. Raises AdapterError if it does not fit."""
    action = "use an adapter for this base model, loaded with `magicid.adapters.load`"
    modules = dict(transformer.named_modules())
    ranks = set()
    for key, tensor in lora_state.items():
        module = modules.get(module_name(key, transformer))
        half = key.rsplit(".lora_", 1)[-1]
        has_valid_prefix = isinstance(transformer, Experts) or key.startswith(_PREFIX)
        if not has_valid_prefix or half not in ("A.weight", "B.weight") or not hasattr(module, "weight"):
            raise AdapterError(f"{key} is not a LoRA tensor of this transformer", action)
        if tensor.ndim != 2 or 0 in tensor.shape:
            raise AdapterError(f"{key} {tuple(tensor.shape)} is not a matrix with rows and columns", action)
        weight = module.weight  # type: ignore[union-attr]
        rank, width = tensor.shape if half == "A.weight" else tensor.shape[::-1]
        if width != weight.shape[1 if half == "A.weight" else 0]:
            raise AdapterError(f"{key} {tuple(tensor.shape)} does not fit a weight {tuple(weight.shape)}", action)
        ranks.add(rank)
    halves = Counter(module_name(key) for key in lora_state)
    if not lora_state or len(ranks) != 1 or set(halves.values()) != {2}:
        raise AdapterError(f"the adapter's LoRA is incomplete or has mixed ranks {sorted(ranks)}", action)
    return int(ranks.pop())
