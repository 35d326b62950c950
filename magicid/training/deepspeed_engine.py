"""A training engine that uses DeepSpeed ZeRO, stages 0 to 3, for the optimizer step.

Gradients are accumulated locally, as in `Engine`. DeepSpeed then receives one surrogate loss per step: sum(parameter *
gradient) over all LoRA tensors. Differentiating this loss gives exactly the accumulated gradients. DeepSpeed performs
the reduction, partitioning, clipping and update. Under ZeRO 0, 1 and 2, every worker holds the full frozen base model,
so DeepSpeed receives only the float32 LoRA and never casts or traverses the base model. Under ZeRO-3 it receives the
transformer and partitions its parameters.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.runtime.zero.partition_parameters import GatheredParameters
from deepspeed.utils import (
    safe_get_full_optimizer_state,
    safe_set_full_fp32_param,
    safe_set_full_optimizer_state,
)
from torch import Tensor, nn
from torch.nn.utils import get_total_norm

from magicid.training.engine import MOMENTS, AdamState, Engine
from magicid.training.lora import LoraState

_NO_COMPILE = "TORCHDYNAMO_DISABLE"

# DeepSpeed's shared-memory all-reduce for CPUs is compiled at first use, which takes minutes and needs a C++ compiler;
# gloo does the same work here.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False


@contextmanager
def _without_compiling() -> Iterator[None]:
    """Make `torch.compile` return functions unchanged inside this block.

    ZeRO imports DeepSpeed's Muon optimizer at its first step. That module applies `torch.compile`, which spends seconds
    on importing the compiler, although the engine uses only AdamW.
    """
    previous = os.environ.get(_NO_COMPILE)
    os.environ[_NO_COMPILE] = "1"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[_NO_COMPILE]
        else:
            os.environ[_NO_COMPILE] = previous


class DeepSpeedEngine(Engine):
    """An `Engine` whose optimizer step runs through DeepSpeed ZeRO. Its methods behave like those of `Engine`."""

    def __init__(
        self,
        transformer: nn.Module,
        *,
        zero_stage: Literal[0, 1, 2, 3],
        precision: Literal["float32", "bfloat16"],
        device: torch.device,
    ) -> None:
        if not dist.is_initialized():  # DeepSpeed needs a process group even for a single worker without a launcher.
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        self.zero_stage = zero_stage
        super().__init__(transformer, precision=precision, device=device)

    @_without_compiling()
    def _build(self) -> None:
        # DeepSpeed uses LOCAL_RANK as the GPU index, which is wrong when workers share a GPU or have several.
        if self.device.index is not None:
            os.environ["LOCAL_RANK"] = str(self.device.index)
        os.environ.setdefault("LOCAL_RANK", "0")
        model: nn.Module = self.transformer
        if self.zero_stage < 3:
            self.transformer.to(self.device)
            model = nn.ParameterList(self._policy.values())
        else:
            # Partition one tensor at a time. `initialize` would first move the full base model to the GPU, where it may
            # not fit.
            deepspeed.zero.Init(module=self.transformer, config_dict_or_path=self._config())
            for buffer in self.transformer.buffers():
                buffer.data = buffer.data.to(self.device)
        self._optimizer = self._create_optimizer(list(self._policy.values()))
        self._deepspeed: Any
        self._deepspeed, *_ = deepspeed.initialize(
            model=model, optimizer=self._optimizer, config=self._config(), dist_init_required=False
        )
        self._allocate_optimizer_state()

    def _config(self) -> dict[str, Any]:
        largest = max(parameter.numel() for parameter in self._policy.values())
        return {
            "train_micro_batch_size_per_gpu": 1,
            "gradient_accumulation_steps": 1,
            "gradient_clipping": self._max_grad_norm,
            "zero_allow_untested_optimizer": True,
            "zero_force_ds_cpu_optimizer": False,
            "steps_per_print": None,
            "zero_optimization": {
                "stage": self.zero_stage,
                # LoRA tensors stay unpartitioned: every forward pass reads them, and partitioning them saves nothing.
                "stage3_param_persistence_threshold": max(100_000, largest),
                "contiguous_gradients": False,
                "overlap_comm": False,
            },
        }

    def _update(self, gradient: Tensor, norm: float) -> float:
        parameters = list(self._policy.values())
        with self._gathered(parameters):
            self._deepspeed.backward(torch.dot(torch.cat([p.flatten() for p in parameters]), gradient))
        if self.zero_stage == 0:  # The parameters hold the reduced gradients, and DeepSpeed's clipping returns no norm.
            self._deepspeed._config.gradient_clipping = self._max_grad_norm
            norm = float(get_total_norm([p.grad for p in parameters if p.grad is not None]))
        else:
            self._deepspeed.optimizer.clip_grad = self._max_grad_norm
        self._deepspeed.step()
        return float(self._deepspeed.get_global_grad_norm()) if self.zero_stage else norm

    def _gathered(self, parameters: list[nn.Parameter], writer: int | None = None) -> Any:
        """Return a context in which the parameters are unpartitioned. It has an effect only under ZeRO-3.

        If `writer` is given, the changes that this rank makes inside the context are broadcast to all workers on exit.
        """
        if self.zero_stage == 3:
            # The post-backward hook does not run for a module whose inputs need no gradient, nor for any module after
            # an aborted step. Release the parameters that such modules still hold.
            self._deepspeed.optimizer.empty_partition_cache()
        return GatheredParameters(parameters, modifier_rank=writer, enabled=self.zero_stage == 3)

    def lora_state(self) -> LoraState:
        with self._gathered(list(self._policy.values())):
            return super().lora_state()

    def set_reference(self, lora_state: LoraState) -> None:
        with self._gathered(list(self._reference.values()), writer=0):
            super().set_reference(lora_state)

    def _write_policy(self, state: LoraState) -> None:
        with self._gathered(list(self._policy.values()), writer=0):
            super()._write_policy(state)
        if self.zero_stage > 0:  # The optimizer updates its own float32 copy of the parameters.
            for name, parameter in self._policy.items():
                safe_set_full_fp32_param(parameter, state[name].to(self.device))

    def adam_state(self) -> AdamState:
        if self.zero_stage == 0:
            return super().adam_state()
        moments = []
        for key in MOMENTS:
            full = {name: safe_get_full_optimizer_state(p, key) for name, p in self._policy.items()}
            moments.append(
                {n: t.detach().to("cpu", torch.float32, copy=True).view(self.shapes[n]) for n, t in full.items()}
            )
        return AdamState(int(self._flat_states()[0]["step"]), *moments)

    def _write_adam(self, adam: AdamState) -> None:
        if self.zero_stage == 0:
            super()._write_adam(adam)
            return
        for key in MOMENTS:
            for name, parameter in self._policy.items():
                safe_set_full_optimizer_state(parameter, getattr(adam, key)[name].to(self.device), key)
        for state in self._flat_states():
            state["step"].fill_(adam.step)

    def _flat_states(self) -> list[dict[str, Tensor]]:
        """Return AdamW's state for this worker's flattened partitions."""
        return [state for state in self._optimizer.state.values() if "step" in state]
