"""Times one attention backend or compilation setting (a candidate) against the default, and compares their results.

A transformer repeats its blocks, so one block of each kind runs, at the model's real width. On a GPU, the clip has the
recipe's real size. On a CPU, a large one is reduced, as for the other parts of `magicid rehearse`.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from magicid.operations.planning import _rehearsal_parts as parts
from magicid.operations.planning import plan
from magicid.operations.planning._memory import GIB, sft_frames
from magicid.operations.planning._tuning import Candidate, Trial
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.random_training import random_text
from magicid.operations.planning.random_weights import RandomBackbone
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Memory, Recipe
from magicid.utils.devices import device_name

_ROUNDS = 7
_CPU_FLOPS = 3e10  # The size of one reduced forward pass. Timing a candidate takes about 20 passes, plus training's.
_LEAST_ROUND_S = 0.2  # Quicker passes are repeated, so that the timer's noise stays small.
_TOLERANCES = {torch.float32: 1e-4, torch.float16: 5e-3, torch.bfloat16: 3e-2}  # relative to the result's norm
# Random weights attend to all tokens evenly and add little to them, so a wrong kernel would hardly change the result.
_WEIGHT_FACTORS = {"norm_q.weight": 3.0, "to_v.weight": 10.0}
_COMPARED_LATENT_FRAMES = 2  # for the gradients
_MOST_EXTRA_GIB = 0.5  # The memory settings are chosen for the default backend.

_Pass = Callable[["_Model"], Tensor]


def compare(recipe: Recipe, candidate: Candidate) -> Trial:
    """Run the default settings and a candidate in turns, on the same random weights and inputs."""
    device = torch.device(device_name())
    full = Costs(recipe.model_copy(update={"memory": Memory()}), sizes(recipe))  # A few blocks need no streaming.
    for_device = parts.shrink_for_cpu("transformer", full, _CPU_FLOPS) if device.type == "cpu" else full
    costs = for_device._with_one_block_of_each_kind()
    default, tried = (_Model(costs, each, device) for each in (Candidate(), candidate))
    trial = Trial(
        candidate,
        setup=f"{parts.describe_reduction(costs, full) or 'the whole model'} on {parts.describe_device(device)}",
    )

    default.velocity()  # This loads the kernels, which must not count as compilation.
    first_s = tried.seconds(_Model.velocity, repeats=1)
    compared: dict[str, _Pass] = {"output": _Model.velocity}
    training: dict[str, _Pass] = {}
    if candidate.changes_training and not candidate.compile:
        compared["gradient"] = partial(_Model.gradient, latent_frames=_COMPARED_LATENT_FRAMES)
        training = _training_passes(full)
    for name, run in compared.items():
        wanted = run(default)
        difference = float((run(tried) - wanted).norm() / wanted.norm())
        if not difference <= _TOLERANCES[default.backbone.dtype]:  # also if it is NaN
            return replace(trial, problem=f"its {name} differs from the default's by {difference:.2%}")
    for run in (compared["output"], *training.values()):  # This also prepares the kernels for each timed shape.
        extra_gib = tried.peak_gib(run) - default.peak_gib(run)
        if extra_gib > _MOST_EXTRA_GIB:
            return replace(trial, problem=f"it needs {extra_gib:.1f} GiB more GPU memory than the default")

    ratios, default_s = _time_in_turns(_Model.velocity, default, tried)
    return replace(
        trial,
        ratios=ratios,
        pass_s=default_s * full.forward().total / costs.forward().total,
        compile_s=max(0.0, first_s - default_s * statistics.median(ratios)),
        training_ratios={stage: _time_in_turns(run, default, tried)[0] for stage, run in training.items()},
    )


def _training_passes(costs: Costs) -> dict[str, _Pass]:
    """Return a pass over each stage's longest clips. Attention matters far less in SFT's single frames."""
    longest = costs.recipe.training_frames
    frames = {plan.SFT: min(sft_frames(costs.recipe), longest), plan.HPO: longest}
    return {
        stage: partial(_Model.gradient, latent_frames=(count - 1) // costs.sizes.temporal + 1)
        for stage, count in frames.items()
    }


def _time_in_turns(run: _Pass, default: _Model, tried: _Model) -> tuple[tuple[float, ...], float]:
    """Return the candidate's time divided by the default's in each round, and the default's median seconds."""
    repeats = max(1, round(_LEAST_ROUND_S / default.seconds(run, repeats=1)))
    seconds: dict[_Model, list[float]] = {default: [], tried: []}
    order = [tried, default]
    for _ in range(_ROUNDS):
        for model in order:
            seconds[model].append(model.seconds(run, repeats))
        order.reverse()
    ratios = tuple(own / usual for own, usual in zip(seconds[tried], seconds[default]))
    return ratios, statistics.median(seconds[default])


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
            if factor := _WEIGHT_FACTORS.get(".".join(name.split(".")[-2:])):
                parameter.data = (factor * parameter.float()).to(parameter.dtype)  # float8 has no multiplication.
        if recipe.trainer.gradient_checkpointing:
            self.backbone.transformer.enable_gradient_checkpointing()
        self._text = random_text(costs, device)
        self._latents = torch.randn(1, *self.backbone.latent_shape(), device=device)

    def _predict(self, latents_BCFHW: Tensor) -> Tensor:
        sigma = torch.full((1,), 0.5, device=latents_BCFHW.device)
        guidance = self.backbone.recipe.sampling.guidance_scale
        return self.backbone.predict_velocity(latents_BCFHW, sigma, self._text, guidance)

    @torch.no_grad()
    def velocity(self) -> Tensor:
        """Return the result of one forward pass."""
        return self._predict(self._latents)

    def gradient(self, latent_frames: int) -> Tensor:
        """Run a forward and a backward pass over the clip's first frames, and return the latents' gradient."""
        latents = self._latents[:, :, :latent_frames].clone().requires_grad_()
        return torch.autograd.grad(self._predict(latents).square().sum(), latents)[0]

    def seconds(self, run: _Pass, repeats: int) -> float:
        """Return the mean seconds of a pass."""
        return parts.time_call(lambda: [run(self).shape for _ in range(repeats)], self.backbone.device) / repeats

    def peak_gib(self, run: _Pass) -> float:
        """Run a pass, and return the process's peak GPU memory during it, which is 0 without a GPU."""
        if self.backbone.device.type != "cuda":
            run(self)
            return 0.0
        torch.cuda.reset_peak_memory_stats()
        run(self)
        return torch.cuda.max_memory_allocated() / GIB
