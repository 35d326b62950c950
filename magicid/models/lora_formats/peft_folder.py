"""Convert an adapter to the folder that PEFT's `save_pretrained` writes, which SGLang and vLLM-Omni also read."""

from __future__ import annotations

import json
from collections.abc import Mapping

import safetensors.torch
from torch import Tensor

from magicid.errors import AdapterError

WEIGHTS_NAME = "adapter_model.safetensors"
CONFIG_NAME = "adapter_config.json"
_MATRICES = (".lora_A.weight", ".lora_B.weight")
_VLLM_OMNI_NAMES = {".to_out.0.": ".to_out.", ".ffn.net.": ".ffn.net_"}  # diffusers' Wan -> vLLM-Omni's Wan


def for_vllm_omni(published: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rename a Wan adapter's tensors for vLLM-Omni, which compares them literally with its own modules' names.

    The names keep their transformer's prefix, so that one folder serves both of Wan 2.2's transformers.

    Raises:
        AdapterError: The adapter changes more than the blocks of a Wan model.
    """
    renamed = {}
    for name, tensor in published.items():
        if name.split(".")[1:2] != ["blocks"]:
            raise AdapterError(
                f"{name} is not in a block of a Wan model, and magicid knows no other layer names of vLLM-Omni",
                "use --format peft",
            )
        new_name = name
        for part, replacement in _VLLM_OMNI_NAMES.items():
            new_name = new_name.replace(part, replacement)
        renamed[new_name] = tensor
    return renamed


def to_files(published: Mapping[str, Tensor], rank: int, alpha: float, metadata: dict[str, str]) -> dict[str, bytes]:
    """Return the files of a PEFT folder by name. The configuration comes last, and the output is deterministic.

    Args:
        published: `<module>.lora_A.weight` (rank, in) and `<module>.lora_B.weight` (out, rank) of every module. Module
            names are relative to the model that PEFT will wrap.
        alpha: The LoRA alpha. A module's weight changes by alpha / rank * B @ A.
        metadata: The metadata of the weights file.

    Raises:
        AdapterError: The adapter holds more than LoRA matrices. No tensor is ever silently dropped.
    """
    if others := [name for name in published if not name.endswith(_MATRICES)]:
        raise AdapterError(
            f"{min(others)} is not a LoRA matrix, and a PEFT export holds nothing else",
            "use the file that this adapter was imported from",
        )
    if alpha <= 0 or alpha != int(alpha):  # PEFT declares alpha as an integer, and SGLang rejects other values.
        published = {name: t.float() * (alpha / rank) if ".lora_B." in name else t for name, t in published.items()}
        alpha = rank
    config = {
        "peft_type": "LORA",
        "r": rank,
        "lora_alpha": int(alpha),
        "target_modules": sorted({name.rpartition(".lora_")[0] for name in published}),
        "bias": "none",
        "inference_mode": True,
    }
    tensors = {f"base_model.model.{name}": tensor.contiguous() for name, tensor in published.items()}
    return {
        WEIGHTS_NAME: safetensors.torch.save(tensors, metadata=metadata),
        CONFIG_NAME: json.dumps(config, indent=2, sort_keys=True).encode(),
    }
