"""Chooses how a trainer runs its blocks: which of them keep their activations, and whether they are compiled."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from magicid.models.backbones.compiling import BlockCompiler, warn_uncompiled
from magicid.operations.planning import compilation
from magicid.operations.planning._machine import card_of_device
from magicid.operations.planning._memory import kept_blocks
from magicid.operations.planning._stages import stages
from magicid.operations.planning.compilation_obstacles import compilation_obstacle
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import Sizes, sizes
from magicid.recipe import Recipe
from magicid.training.engine import Engine


class EngineTuning:
    """Prepares one engine for each of its trainings. The job and `magicid rehearse` share it.

    Args:
        on_compile: called before each compilation.
        model_sizes: replaces the sizes of the recipe's own model.
    """

    def __init__(
        self, engine: Engine, on_compile: Callable[[], None] = lambda: None, model_sizes: Sizes | None = None
    ) -> None:
        self._engine = engine
        self._on_compile = on_compile
        self._sizes = model_sizes
        self._has_decided = False

    def prepare(self, recipe: Recipe, stage: str, remaining_trainings: Callable[[], float] = lambda: 1.0) -> None:
        """Apply `memory.training_gib` and `backbone.compile`. An engine that has compiled stays compiled.

        Args:
            stage: "sft" or "hpo".
            remaining_trainings: returns the process's remaining work, in whole trainings of this stage.
        """
        if recipe.memory.training_gib is not None:
            self._engine.blocks.kept_blocks = partial(kept_blocks, recipe, self._sizes_of(recipe))
        if self._has_decided or not self._wants_compilation(recipe, stage, remaining_trainings):
            return
        self._has_decided = True
        if reason := compilation_obstacle(recipe, stage, self._engine.token_ranks):
            warn_uncompiled(reason)
        else:
            self._engine.compile(BlockCompiler(self._on_compile))

    def _wants_compilation(self, recipe: Recipe, stage: str, remaining_trainings: Callable[[], float]) -> bool:
        if recipe.backbone.compile is not None:
            return recipe.backbone.compile
        if not (gpu := _gpu_name(self._engine.device)):
            return False
        size = self._sizes_of(recipe)
        speed = card_of_device(gpu).speed
        work = [each for each in stages(recipe, Costs(recipe, size)) if each.busy == stage]
        training_s = sum(each.transformer_seconds(speed) / each.gpus for each in work)
        return compilation.repays(size, stage, remaining_trainings() * training_s)

    def _sizes_of(self, recipe: Recipe) -> Sizes:
        self._sizes = self._sizes or sizes(recipe)
        return self._sizes


def _gpu_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else ""
