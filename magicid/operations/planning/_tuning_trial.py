"""Times one attention backend or compilation setting (a candidate) against the default, and compares their results.

A transformer repeats its blocks, so one block of each kind runs, at the model's real width. On a GPU, the clip has the
recipe's real size. On a CPU, a large one is reduced, as for the other parts of `magicid rehearse`.
"""

from __future__ import annotations

import statistics
from dataclasses import replace

import torch
from torch import Tensor

from magicid.models.backbones.faster import ONLY_FORWARD
from magicid.operations.planning import rehearsal_parts as parts
from magicid.operations.planning._tuning import Candidate, Trial
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Memory, Recipe
from magicid.utils.devices import device_name

_ROUNDS = 7
_CPU_FLOPS = 3e10  # The size of one reduced forward pass. Timing a candidate takes about 20 passes.
_LEAST_ROUND_S = 0.2  # Quicker passes are repeated, so that the timer's noise stays small.
_TOLERANCES = {torch.float32: 1e-4, torch.float16: 5e-3, torch.bfloat16: 3e-2}  # relative to the result's norm
# Random weights attend to all tokens evenly and add little to them, so a wrong kernel would hardly change the result.
_WEIGHT_FACTORS = {"norm_q.weight": 3.0, "to_v.weight": 10.0}


def compare(recipe: Recipe, candidate: Candidate) -> Trial:
    """Run the default settings and a candidate in turns, on the same random weights and inputs."""
    device = torch.device(device_name())
    full = Costs(recipe.model_copy(update={"memory": Memory()}), sizes(recipe))  # A few blocks need no streaming.
    costs = _one_block_of_each_kind(parts._for_cpu("transformer", full, _CPU_FLOPS) if device.type == "cpu" else full)
    default, tried = (_Model(costs, each, device) for each in (Candidate(), candidate))
    trial = Trial(
        candidate, setup=f"{parts._describe_reduction(costs, full) or 'the whole model'} on {parts._name(device)}"
    )

    expected = default.velocity()
    first_s = tried.seconds(passes=1)
    results = {"output": (tried.velocity(), expected)}
    if candidate.attention and not (candidate.compile or candidate.attention.startswith(ONLY_FORWARD)):
        results["gradient"] = (tried.gradient(), default.gradient())  # Training uses this backend too.
    for name, (actual, wanted) in results.items():
        difference = float((actual - wanted).norm() / wanted.norm())
        if not difference <= _TOLERANCES[default.backbone.dtype]:  # also if it is NaN
            return replace(trial, problem=f"its {name} differs from the default's by {difference:.2%}")

    passes = max(1, round(_LEAST_ROUND_S / default.seconds(passes=1)))
    seconds: dict[_Model, list[float]] = {default: [], tried: []}
    for number in range(_ROUNDS):
        for model in (default, tried) if number % 2 else (tried, default):
            seconds[model].append(model.seconds(passes))
    return replace(
        trial,
        ratios=tuple(own / usual for own, usual in zip(seconds[tried], seconds[default])),
        pass_s=statistics.median(seconds[default]) * full.forward().total / costs.forward().total,
        compile_s=max(0.0, first_s - statistics.median(seconds[tried])),
    )


def _one_block_of_each_kind(costs: Costs) -> Costs:
    transformer = {**costs.sizes.transformer, **dict.fromkeys(costs.sizes.model.blocks, 1)}
    return Costs(costs.recipe, replace(costs.sizes, transformer=transformer))


class _Model:
    """A transformer with one candidate's settings. All instances have the same weights and inputs."""

    def __init__(self, costs: Costs, candidate: Candidate, device: torch.device) -> None:
        settings = costs.recipe.backbone.model_copy(
            update={"attention": candidate.attention, "compile": candidate.compile}
        )
        recipe = costs.recipe.model_copy(update={"backbone": settings})
        torch.manual_seed(0)
        self.backbone = RandomBackbone(recipe, costs.sizes, parts=("transformer",), device=device, only_clips=True)
        for name, parameter in self.backbone.transformer.named_parameters():
            parameter.data *= _WEIGHT_FACTORS.get(".".join(name.split(".")[-2:]), 1.0)
        self._text = parts._text(costs, device)
        self._latents = torch.randn(1, *self.backbone.latent_shape(), device=device)

    def _predict(self, latents_BCFHW: Tensor) -> Tensor:
        sigma = torch.full((1,), 0.5, device=latents_BCFHW.device)
        guidance = self.backbone.recipe.sampling.guidance_scale
        return self.backbone.predict_velocity(latents_BCFHW, sigma, self._text, guidance)

    @torch.no_grad()
    def velocity(self) -> Tensor:
        """Return the result of one forward pass."""
        return self._predict(self._latents)

    def gradient(self) -> Tensor:
        """Return a gradient with respect to the first two latent frames."""
        latents = self._latents[:, :, :2].clone().requires_grad_()
        return torch.autograd.grad(self._predict(latents).square().sum(), latents)[0]

    def seconds(self, passes: int) -> float:
        """Return the mean seconds of so many forward passes."""
        return parts._seconds(lambda: [self.velocity().shape for _ in range(passes)], self.backbone.device) / passes
