"""Choose the memory-saving settings that a replica needs for its GPU, before the model is loaded."""

from __future__ import annotations

import logging
from dataclasses import replace

from magicid import recipe as recipes
from magicid.operations.planning import _fitting
from magicid.operations.planning._memory import Replica
from magicid.operations.planning._requirements import as_served
from magicid.recipe import Recipe
from ray_jobs.runtime.gpus import node_machine
from serve.replica.run_recipe import serving_recipe
from serve.settings import ServeSettings

_log = logging.getLogger("magicid.serve")


def fit_to_gpu(settings: ServeSettings) -> tuple[Recipe, int]:
    """Load the endpoint's recipe, choose the memory-saving settings for this replica's GPU, and log them.

    Returns:
        The recipe to run and the size of the adapter cache in bytes. If the files of the distillation LoRA are missing,
        the recipe has no fast mode, and no memory is planned for it.

    Raises:
        MagicIDError: The recipe cannot be read, or the GPU is too old or too small for it or for `max_frames`, or
            the node's host memory cannot hold the streamed weights of all its replicas.
    """
    recipe = serving_recipe(settings)
    if recipe.backbone.cache:  # The cache skips blocks for one clip, but the videos of a batch share every block.
        _log.warning(
            "backbone.cache has no effect in the endpoint, which runs every step in full. For cheaper videos, use fast "
            "mode or fewer steps."
        )
    recipe = as_served(recipe)  # The API reports a missing LoRA when it starts.
    if not settings.replica_gpus:
        return recipe, settings.cache_bytes
    node = node_machine()
    gpu_share = min(1.0, settings.replica_gpus)  # Replicas that share a GPU also share its memory.
    processes = min(int(node.processes / gpu_share), settings.max_replicas * settings.ranks)
    fit = replace(node, processes=processes, gpu_share=gpu_share).require_fit(
        recipe,
        {*recipes.explicit_keys(settings.recipe), *settings.model_fields_set},
        Replica(settings.max_batch, settings.cache_bytes, settings.max_frames),
        _log.info,
        _log.warning,
    )
    return fit.recipe, fit.chosen.get(_fitting.CACHE_BYTES, settings.cache_bytes)
