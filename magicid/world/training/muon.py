"""The Muon optimizer: orthogonalised momentum for weight matrices and convolutions, and Adam for other parameters.

A Muon update has the same magnitude in every direction of a layer's input, so the face world's small models converge in
fewer steps than with AdamW.

Reference: Keller Jordan et al., "Muon: An optimizer for hidden layers in neural networks" (2024).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn


def orthogonalised(matrix: Tensor, iterations: int = 5) -> Tensor:
    """Approximately orthogonalise ``matrix`` (..., M, N) with Muon's quintic Newton-Schulz iteration.

    If the matrix has the singular value decomposition U S V^T, the result approximates U V^T.

    On GPUs the iteration runs in bfloat16, as in the reference implementation, because it is approximate by design. On
    CPUs it keeps the input dtype, because many CPUs are slower in bfloat16.
    """
    a = 3.4445
    b = -4.7750
    c = 2.0315
    tall = matrix.shape[-2] > matrix.shape[-1]
    x = matrix.mT if tall else matrix
    x = x / (x.norm(dim=(-2, -1), keepdim=True) + 1e-7)
    x = x.bfloat16() if x.is_cuda else x
    for _ in range(iterations):
        gram = x @ x.mT
        x = a * x + (b * gram + c * gram @ gram) @ x
    x = x.to(matrix.dtype)
    return x.mT if tall else x


class Muon(torch.optim.Optimizer):
    """Applies Muon to parameter groups with ``orthogonal=True``, and Adam to the other groups.

    Args:
        groups: Dicts with ``params``, ``lr``, ``orthogonal`` and optionally a decoupled ``weight_decay``.
        momentum: The Nesterov momentum of the Muon groups.
        betas: The beta coefficients of the Adam groups.
    """

    def __init__(
        self, groups: Iterable[dict[str, Any]], *, momentum: float = 0.95, betas: tuple[float, float] = (0.9, 0.99)
    ) -> None:
        super().__init__(groups, {"momentum": momentum, "betas": betas, "weight_decay": 0.0})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        """Update every parameter that has a gradient. ``closure`` is not supported."""
        for group in self.param_groups:
            parameters = [p for p in group["params"] if p.grad is not None]
            if not parameters:
                continue
            if group["weight_decay"]:
                torch._foreach_mul_(parameters, 1 - group["lr"] * group["weight_decay"])
            (self._muon_step if group["orthogonal"] else self._adam_step)(parameters, group)

    def _moments(self, parameters: list[Tensor], name: str) -> list[Tensor]:
        for parameter in parameters:
            if name not in self.state[parameter]:
                self.state[parameter][name] = torch.zeros_like(parameter)
        return [self.state[parameter][name] for parameter in parameters]

    def _muon_step(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        gradients = [p.grad for p in parameters if p.grad is not None]
        momenta = self._moments(parameters, "momentum")
        torch._foreach_lerp_(momenta, gradients, 1 - group["momentum"])
        updates = torch._foreach_lerp(gradients, momenta, group["momentum"])
        # Matrices with the same shape are orthogonalised in one batch.
        by_shape: dict[tuple[int, ...], list[tuple[Tensor, Tensor]]] = {}
        for parameter, update in zip(parameters, updates):
            matrix = update.flatten(1)
            by_shape.setdefault(tuple(matrix.shape), []).append((parameter, matrix))
        for (rows, columns), pairs in by_shape.items():
            scale = max(1.0, rows / columns) ** 0.5
            orthogonal = orthogonalised(torch.stack([matrix for _, matrix in pairs])).unbind()
            shaped = [update.view_as(parameter) for (parameter, _), update in zip(pairs, orthogonal)]
            torch._foreach_add_([parameter for parameter, _ in pairs], shaped, alpha=-group["lr"] * scale)

    def _adam_step(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        beta1, beta2 = group["betas"]
        gradients = [p.grad for p in parameters if p.grad is not None]
        means = self._moments(parameters, "mean")
        squares = self._moments(parameters, "square")
        for parameter in parameters:
            self.state[parameter]["step"] = self.state[parameter].get("step", torch.zeros(())) + 1
        torch._foreach_lerp_(means, gradients, 1 - beta1)
        torch._foreach_lerp_(squares, torch._foreach_mul(gradients, gradients), 1 - beta2)
        step = float(self.state[parameters[0]]["step"])  # All parameters in a group have the same step count.
        denominators = torch._foreach_div(squares, 1 - beta2**step)
        torch._foreach_sqrt_(denominators)
        torch._foreach_add_(denominators, 1e-8)
        torch._foreach_addcdiv_(parameters, means, denominators, value=-group["lr"] / (1 - beta1**step))


def make_muon(model: nn.Module, *, lr: float, adam_lr: float, adam: Callable[[str], bool] = lambda _: False) -> Muon:
    """Build an optimizer that updates the weight matrices of ``model`` with Muon, at the learning rate ``lr``.

    Adam, at the learning rate ``adam_lr``, updates parameters with fewer than two dimensions and those for which
    ``adam(name)`` is true.
    """
    matrices: list[Tensor] = []
    others: list[Tensor] = []
    for name, parameter in model.named_parameters():
        (others if parameter.ndim < 2 or adam(name) else matrices).append(parameter)
    return Muon(
        [
            {"params": matrices, "lr": lr, "orthogonal": True},
            {"params": others, "lr": adam_lr, "orthogonal": False},
        ]
    )
