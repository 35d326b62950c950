"""The plain PyTorch training engine, which updates the LoRA. `deepspeed_engine` has the DeepSpeed variant.

An engine is created once per worker and reused for many identities, in both SFT and HPO. `reset` replaces the LoRA and
the optimizer state, while the base model stays in memory.

Each worker accumulates the LoRA's gradients in one float32 vector of the LoRA's size, and the workers synchronize once
per step. A step can therefore have any number of backward passes, and each gradient can be weighted after it is
computed. The optimizer runs only after every worker has confirmed that its losses are finite.

The workers divide either a batch's examples (data parallelism) or each example's tokens (`token_parallel`). In both
cases the step needs the sum of their gradients. Both engines average them, so callers weight losses by `world_size`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.utils import clip_grads_with_norm_, get_total_norm, parameters_to_vector, vector_to_parameters

from magicid.errors import TrainingError
from magicid.models.backbones.compiling import BlockCompiler
from magicid.models.backbones.token_parallel import group_of
from magicid.training import lora
from magicid.training._adapted_layers import adapted_layers, set_compiled_adapter, try_set_active_adapters
from magicid.training.block_runner import BlockRunner
from magicid.training.lora import BASE, POLICY, REFERENCE, LoraState

BETAS = (0.9, 0.999)
EPSILON = 1e-8
MOMENTS = ("exp_avg", "exp_avg_sq")


@dataclass(frozen=True)
class AdamState:
    """AdamW's step count and both moments, keyed by LoRA tensor name, in float32 on the CPU."""

    step: int
    exp_avg: LoraState
    exp_avg_sq: LoraState

    @classmethod
    def zero(cls, lora_state: LoraState) -> AdamState:
        """Return the optimizer state before the first step."""
        zeros = {name: torch.zeros_like(tensor) for name, tensor in lora_state.items()}
        return cls(0, zeros, {name: tensor.clone() for name, tensor in zeros.items()})


@dataclass(frozen=True)
class StepReading:
    """The values that the host needs before an update.

    Attributes:
        metrics: the caller's metrics in float64, summed over the batch's examples.
        is_finite: whether the metrics and every worker's gradient are finite.
        has_gradient: whether any worker's gradient was non-zero before it was weighted.
        norm: the gradient's norm. It is valid only for a single worker, because it precedes the averaging.
    """

    metrics: Tensor
    is_finite: bool
    has_gradient: bool
    norm: float


class Engine:
    """Trains a LoRA (the "policy") with AdamW in plain PyTorch, averaging gradients over the default process group.

    All workers must call the same methods in the same order. `step` communicates between workers. `compute_gradients`,
    `accumulate` and `backward` do not, apart from the parameter gathering of ZeRO-3 and the exchange of tokens.

    Attributes:
        blocks: decides which blocks are checkpointed.
        on_update: called on every worker after each optimizer step, for example to stop a per-step timer.
    """

    def __init__(self, transformer: nn.Module, *, precision: Literal["float32", "bfloat16"], device: torch.device):
        """Wrap a transformer to which `lora.attach` has added the trainable and the frozen reference adapter.

        `engines.create_engine` attaches the adapters and creates the engine in one call.
        """
        self.transformer = transformer
        self.device = device
        self.distributed = dist.is_available() and dist.is_initialized()
        self.rank = dist.get_rank() if self.distributed else 0
        self.world_size = dist.get_world_size() if self.distributed else 1
        self._precision = precision
        self._policy = lora.parameters(transformer, POLICY)
        self._reference = lora.parameters(transformer, REFERENCE)
        self._layers = adapted_layers(transformer)
        self.shapes = {name: tuple(parameter.shape) for name, parameter in self._policy.items()}
        self.on_update: Callable[[], None] = lambda: None
        self.blocks = BlockRunner(transformer)
        self._sizes = [math.prod(shape) for shape in self.shapes.values()]
        self._accumulated: Tensor | None = None
        self._has_gradient: Tensor | bool = False  # A tensor stays on the device until `read_step`.
        self._reading: StepReading | None = None
        self._max_grad_norm = 1.0
        self._learning_rate = 0.0
        self._weight_decay = 0.0
        self._build()

    def _build(self) -> None:
        """Move the model to the device, and make the policy's tensors views of the one vector that AdamW updates."""
        self.transformer.to(self.device)
        self._flat_policy = nn.Parameter(parameters_to_vector(self._policy.values()).detach())
        vector_to_parameters(self._flat_policy.data, self._policy.values())
        self._optimizer = self._create_optimizer([self._flat_policy])
        self._allocate_optimizer_state()

    def _create_optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.AdamW:
        is_fused = self.device.type == "cuda" or None  # A CPU's fused kernel would round differently.
        return torch.optim.AdamW(parameters, lr=0.0, betas=BETAS, eps=EPSILON, fused=is_fused)

    # --- forward -----------------------------------------------------------------------------------------------

    def activate_adapter(self, adapter: lora.AdapterName) -> None:
        """Activate the trainable adapter ("policy"), the frozen adapter ("reference") or neither ("base")."""
        if not try_set_active_adapters(self._layers, [] if adapter == BASE else [adapter]):
            lora.activate(self.transformer, adapter)
        self.blocks.has_adapter = adapter != BASE
        if self.blocks.has_compiler:
            set_compiled_adapter(self._layers, adapter)

    def compile(self, compiler: BlockCompiler) -> None:
        """Run the transformer's blocks compiled from now on. The weights must be whole and on the device."""
        self.blocks.compile(compiler)
        self.activate_adapter(POLICY)

    @contextmanager
    def frozen_adapter(self, adapter: lora.AdapterName) -> Iterator[None]:
        """Run the reference or the base model without gradients, and activate the policy again afterwards."""
        self.activate_adapter(adapter)
        try:
            with torch.no_grad():
                yield
        finally:
            self.activate_adapter(POLICY)

    def autocast(self) -> AbstractContextManager[Any]:
        """Return a context that enables bfloat16 autocast if the recipe asks for it. The LoRA stays in float32."""
        return torch.autocast(self.device.type, dtype=torch.bfloat16, enabled=self._precision == "bfloat16")

    # --- gradients ---------------------------------------------------------------------------------------------

    def compute_gradients(self, value: Tensor) -> Tensor:
        """Return this worker's gradient of a scalar as one float32 vector, in the order of `shapes`. Free the graph.

        The gradient is zero for a tensor that the scalar does not depend on. If all gradients of a step are zero,
        `step` raises an error.
        """
        gradients: Sequence[Tensor | None] = [None] * len(self._policy)
        if value.requires_grad:
            gradients = torch.autograd.grad(value, list(self._policy.values()), allow_unused=True)
        return torch.cat(
            [
                torch.zeros(size, device=self.device) if gradient is None else gradient.flatten()
                for gradient, size in zip(gradients, self._sizes)
            ]
        )

    def accumulate(self, gradients: Tensor, weight: float = 1.0) -> None:
        """Add `weight` times a result of `compute_gradients` to this worker's gradient, without waiting for the GPU."""
        self._reading = None
        self._has_gradient = gradients.any() | self._has_gradient
        if self._accumulated is None:
            self._accumulated = gradients * weight
        else:
            self._accumulated.add_(gradients, alpha=weight)

    def backward(self, loss: Tensor, weight: float = 1.0) -> None:
        """Differentiate a scalar loss, and add `weight` times its gradient to this worker's accumulated gradients."""
        self.accumulate(self.compute_gradients(loss), weight)

    def mean_gradient(self, device: torch.device | str = "cpu") -> Tensor:
        """Return the gradient accumulated so far, averaged over the workers, as one float32 vector on `device`."""
        gradient = torch.zeros(1, device=self.device) if self._accumulated is None else self._accumulated.clone()
        return self._average_over_workers(gradient).to(device)

    def zero_grad(self) -> None:
        """Discard the gradients accumulated in this step."""
        self._accumulated = None
        self._has_gradient = False
        self._reading = None

    def read_step(self, metrics: Tensor) -> StepReading:
        """Sum a step's metrics (N,) over the workers, and check its gradients. The host waits for the GPU once.

        The following `step` uses this reading, so that a single worker waits no second time.

        Raises:
            TrainingError: no gradients were accumulated.
        """
        gradient = self._require_gradient()
        is_broken = ~torch.linalg.vector_norm(gradient, math.inf).isfinite()
        checks = [is_broken, torch.as_tensor(self._has_gradient), self._norm(gradient)]
        local = torch.cat([metrics.to(self.device, non_blocking=True), *(check[None].double() for check in checks)])
        totals = self.sum_over_workers(local)
        broken_workers, workers_with_gradient, norm = totals[len(metrics) :].tolist()
        sums = totals[: len(metrics)] / self.token_ranks
        is_finite = not broken_workers and bool(sums.isfinite().all())
        self._reading = StepReading(sums, is_finite, workers_with_gradient > 0, norm)
        return self._reading

    def _require_gradient(self) -> Tensor:
        if self._accumulated is None:
            raise TrainingError("step was called without gradients", "call backward first")
        return self._accumulated

    def _norm(self, gradient: Tensor) -> Tensor:
        return get_total_norm(gradient.split(self._sizes))  # A CPU's float32 sum over the whole vector is less exact.

    def _average_over_workers(self, gradient: Tensor) -> Tensor:
        if self.world_size > 1:
            dist.all_reduce(gradient)
            gradient /= self.world_size
        return gradient

    # --- update ------------------------------------------------------------------------------------------------

    def step(self, rate: float = 1.0, *, saturated: bool = False) -> float:
        """Average the gradients over the workers, clip them and update the LoRA. Return the unclipped gradient norm.

        Args:
            rate: multiplier for the learning rate.
            saturated: whether the loss is so flat that its gradient may underflow. A zero gradient is then not treated
                as an error.

        Raises:
            TrainingError: the gradient is zero for every LoRA tensor on every worker. All workers raise it together,
                and nothing is updated. Individual tensors may have a zero gradient, as `lora_A` does while `lora_B` is
                still zero.
        """
        gradient = self._require_gradient()
        reading = self._reading or self.read_step(torch.empty(0))
        self.zero_grad()
        if not reading.has_gradient and not saturated:
            raise TrainingError(
                "no gradient reached the adapter, so training would not change it",
                "check that the adapter is active, and that no hook or attention backend detaches its layers",
            )
        self._set_hyperparameters(rate * self._learning_rate, self._weight_decay)
        norm = self._update(gradient, reading.norm)
        self.on_update()
        return norm

    def _update(self, gradient: Tensor, norm: float) -> float:
        """Apply this worker's gradient, and return the norm of the workers' mean. `norm` is that of `StepReading`."""
        self._flat_policy.grad = self._average_over_workers(gradient)
        if self.world_size > 1:
            norm = float(self._norm(gradient))
        clip_grads_with_norm_(self._flat_policy, self._max_grad_norm, gradient.new_full((), norm))
        self._optimizer.step()
        self._flat_policy.grad = None
        return norm

    def reset(
        self,
        lora_state: LoraState | None,
        adam_state: AdamState | None = None,
        *,
        learning_rate: float,
        weight_decay: float,
        max_grad_norm: float = 1.0,
        seed: int = 0,
    ) -> None:
        """Replace the LoRA and all optimizer state, to start another identity or stage.

        Args:
            lora_state: the policy's weights. None initializes a new LoRA from `seed`.
            adam_state: the optimizer state. None resets AdamW.
            max_grad_norm: gradients are clipped to this global norm.

        Raises:
            TrainingError: the tensors' names or shapes do not match this LoRA.
        """
        self.zero_grad()
        state = lora_state if lora_state is not None else lora.initial_state(self.shapes, seed)
        self._check_shapes(state)
        self._max_grad_norm = max_grad_norm
        self._write_policy(state)
        self._write_adam(adam_state or AdamState.zero(state))
        self._learning_rate = learning_rate
        self._weight_decay = weight_decay
        lora.activate(self.transformer, POLICY)  # This also restores `requires_grad`, which a switch leaves alone.
        self.activate_adapter(POLICY)

    def lora_state(self) -> LoraState:
        """Return a full copy of the trained LoRA's weights, in float32 on the CPU, for any number of workers."""
        return {name: _host_copy(parameter) for name, parameter in self._policy.items()}

    def adam_state(self) -> AdamState:
        """Return a full copy of AdamW's state, regardless of the number of workers."""
        states = self._optimizer_states()
        moments = []
        for key in MOMENTS:
            parts = torch.cat([state[key].flatten().cpu() for state in states]).split(self._sizes)
            moments.append({name: part.view(shape).clone() for (name, shape), part in zip(self.shapes.items(), parts)})
        return AdamState(int(states[0]["step"]), *moments)

    def set_reference(self, lora_state: LoraState) -> None:
        """Copy LoRA tensors into the frozen reference adapter."""
        self._check_shapes(lora_state)
        with torch.no_grad():
            for name, parameter in self._reference.items():
                parameter.copy_(lora_state[name])

    def _write_policy(self, state: LoraState) -> None:
        with torch.no_grad():
            for name, parameter in self._policy.items():
                parameter.copy_(state[name])

    def _write_adam(self, adam: AdamState) -> None:
        states = self._optimizer_states()
        for key in MOMENTS:
            values = torch.cat([getattr(adam, key)[name].flatten() for name in self.shapes])
            for state, part in zip(states, values.split([state[key].numel() for state in states])):
                state[key].copy_(part.view_as(state[key]))
        for state in states:
            state["step"].fill_(adam.step)

    def _optimizer_states(self) -> list[dict[str, Tensor]]:
        """Return AdamW's state for each tensor that it updates. Together they follow the order of `shapes`."""
        return [self._optimizer.state[parameter] for parameter in self._optimizer.param_groups[0]["params"]]

    def _set_hyperparameters(self, learning_rate: float, weight_decay: float) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = learning_rate
            group["weight_decay"] = weight_decay

    def _allocate_optimizer_state(self) -> None:
        """Make AdamW allocate its state by taking a step with zero gradient and zero learning rate."""
        self._set_hyperparameters(0.0, 0.0)
        self._update(torch.zeros(sum(self._sizes), device=self.device), 0.0)

    def _check_shapes(self, state: LoraState) -> None:
        shapes = {name: tuple(tensor.shape) for name, tensor in state.items()}
        if shapes != self.shapes:
            names = sorted(set(shapes.items()) ^ set(self.shapes.items()))
            raise TrainingError(
                f"LoRA tensors do not fit this model: {names[0][0]} and {len(names) - 1} more differ",
                "use the rank, blocks and base model it was trained with",
            )

    # --- workers -----------------------------------------------------------------------------------------------

    @property
    def token_ranks(self) -> int:
        """The number of workers that share each example: all if the transformer's tokens are split, and otherwise 1."""
        return group_of(self.transformer).size

    def sum_over_examples(self, values: Tensor) -> Tensor:
        """Sum the workers' metrics on the CPU, counting an example once even if several workers share it."""
        return self.sum_over_workers(values) / self.token_ranks

    def sum_over_workers(self, values: Tensor) -> Tensor:
        """Return the element-wise sum over all workers, on the CPU."""
        if self.world_size > 1:
            values = values.to(self.device)
            dist.all_reduce(values)
        return values.cpu()

    def all_gather_object(self, value: Any) -> list[Any]:
        """All-gather a small Python object, and return the workers' values in rank order."""
        if self.world_size == 1:
            return [value]
        values: list[Any] = [None] * self.world_size
        dist.all_gather_object(values, value)
        return values

    def broadcast_object(self, value: Any) -> Any:
        """Broadcast a Python object from rank 0."""
        if self.world_size == 1:
            return value
        values = [value]
        dist.broadcast_object_list(values, src=0)
        return values[0]


def _host_copy(tensor: Tensor) -> Tensor:
    """Return a float32 copy on the CPU. A tensor on a GPU is copied only once, because the training waits for it."""
    return tensor.detach().to("cpu", torch.float32, copy=True)
