"""Creates a worker's training engine: plain PyTorch (`engine`) or DeepSpeed (`deepspeed_engine`)."""

from __future__ import annotations

import os
from typing import Literal

import torch
import torch.distributed as dist
from torch import nn

from magicid import recipe
from magicid.training import lora
from magicid.training.engine import Engine


def create_engine(
    transformer: nn.Module,
    target_modules: list[str] | str,
    lora_settings: recipe.Lora,
    trainer: recipe.Trainer,
    *,
    kind: Literal["deepspeed", "torch"] = "deepspeed",
    device: torch.device | str | None = None,
) -> Engine:
    """Attach the policy and reference adapters and create the engine. Call this once per process.

    With several workers, the default process group must already exist. Ray Train creates it with `gloo` or `nccl`.

    Args:
        transformer: the backbone's transformer, without adapters.
        target_modules: the result of `backbone.lora_target_modules()`.
        kind: a GPU worker without peers always gets the plain engine. It has nothing to shard, and DeepSpeed would
            need NCCL, which fails on some virtual GPUs.
        device: defaults to this process's current CUDA device, or to the CPU if there is none.
    """
    if device is None:
        device = f"cuda:{torch.cuda.current_device()}" if torch.cuda.is_available() else "cpu"
    lora.attach(transformer, target_modules, lora_settings.rank, lora_settings.alpha)
    transformer.train(False)  # Disable dropout, so that winner, loser and reference see the same network.
    target_device = torch.device(device)
    has_peers = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
    if kind == "torch" or (target_device.type == "cuda" and not has_peers):
        engine = Engine(transformer, precision=trainer.precision, device=target_device)
    else:
        os.environ.setdefault("DS_ACCELERATOR", target_device.type)  # Otherwise DeepSpeed would use any visible GPU.
        from magicid.training.deepspeed_engine import DeepSpeedEngine  # This import takes seconds.

        engine = DeepSpeedEngine(
            transformer, zero_stage=trainer.zero_stage, precision=trainer.precision, device=target_device
        )
    engine.blocks.enable_checkpointing(by_default=trainer.gradient_checkpointing)
    return engine
