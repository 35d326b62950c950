"""Two LoRA adapters on one base transformer: the trained "policy" and the "reference", a frozen copy of the SFT LoRA.

Keeping the reference as an adapter costs a second LoRA instead of a second model. Tensors use PEFT's names without
the adapter name, such as `transformer_blocks.0.attn.to_q.lora_A.weight`.
"""

from __future__ import annotations

import math
import warnings
from typing import Final, Literal

import torch
from peft import LoraConfig, inject_adapter_in_model
from torch import Tensor, nn

from magicid.errors import TrainingError
from magicid.storage import sha256_bytes, sha256_json
from magicid.training._adapted_layers import adapted_layers, install_training_linear
from magicid.training.pairs import generator

AdapterName = Literal["policy", "reference", "base"]

POLICY: Final = "policy"
REFERENCE: Final = "reference"
BASE: Final = "base"  # no adapter

LoraState = dict[str, Tensor]  # name -> float32 CPU tensor


def attach(transformer: nn.Module, target_modules: list[str] | str, rank: int, alpha: float) -> None:
    """Freeze the base model, and add the trainable "policy" and frozen "reference" LoRAs in float32.

    The policy is activated. A second call adds no further adapters.

    Raises:
        TrainingError: no module matches `target_modules`.
    """
    transformer.requires_grad_(False)
    if POLICY not in getattr(transformer, "peft_config", {}):
        for name in (POLICY, REFERENCE):
            config = LoraConfig(r=rank, lora_alpha=alpha, target_modules=target_modules, init_lora_weights=True)  # type: ignore[arg-type]
            try:
                with warnings.catch_warnings():  # PEFT warns about the second adapter, which is intended here.
                    warnings.filterwarnings("ignore", message="Already found a `peft_config` attribute")
                    inject_adapter_in_model(config, transformer, name)
            except ValueError as error:
                raise TrainingError(f"no LoRA can be attached: {error}", "correct lora.blocks") from error
    for name in (POLICY, REFERENCE):
        for parameter in parameters(transformer, name).values():
            # Updates of 1e-5 vanish in bfloat16; the base keeps its own dtype.
            parameter.data = parameter.data.float()
    install_training_linear(transformer, (POLICY, REFERENCE))
    activate(transformer, POLICY)


def parameters(transformer: nn.Module, adapter: str) -> dict[str, nn.Parameter]:
    """Return one adapter's parameters, sorted by name."""
    by_name = {}
    for name, parameter in transformer.named_parameters():
        parts = name.split(".")
        if adapter in parts and any(part.startswith("lora_") for part in parts):
            by_name[".".join(part for part in parts if part != adapter)] = parameter
    return dict(sorted(by_name.items()))


def activate(transformer: nn.Module, adapter: AdapterName) -> None:
    """Activate only the given adapter, or none for "base". Gradients stay enabled for "policy" alone.

    PEFT's `set_adapter` alone would enable gradients for whichever adapter is active, even the reference. This
    function visits every module, so training steps use `Engine.activate_adapter` instead.
    """
    for module in adapted_layers(transformer):
        module.set_adapter([] if adapter == BASE else adapter)
        for attribute in module.adapter_layer_names:
            layers = getattr(module, attribute)
            for name in {POLICY, REFERENCE} & set(layers):
                layers[name].requires_grad_(name == POLICY)


def initial_state(shapes: dict[str, tuple[int, ...]], seed: int) -> LoraState:
    """Return the weights of a new LoRA that leaves the model's output unchanged.

    As in PEFT, `lora_A` is Kaiming-uniform with a = sqrt(5), and `lora_B` is zero.
    """
    state = {}
    for name, shape in shapes.items():
        if ".lora_A." in name:
            bound = 1 / math.sqrt(math.prod(shape[1:]))
            state[name] = (torch.rand(shape, generator=generator(seed, "lora", name)) * 2 - 1) * bound
        else:
            state[name] = torch.zeros(shape)
    return state


def state_sha256(state: LoraState) -> str:
    """Return a hash of the LoRA tensors' names, shapes and float32 values."""
    return sha256_json(
        {
            name: [list(tensor.shape), sha256_bytes(tensor.detach().cpu().float().contiguous().numpy().tobytes())]
            for name, tensor in state.items()
        }
    )
