"""Choose the memory-saving settings that a replica needs for its GPU, before the model is loaded."""

from __future__ import annotations

import logging

from magicid import recipe as recipes
from magicid.clips import distillation
from magicid.errors import BackboneError, RecipeError
from magicid.operations.planning import fitting
from magicid.operations.planning.detection import _with_host_memory, check_generation, local_gpus
from magicid.operations.planning.memory import Replica
from magicid.operations.planning.sizes import sizes
from magicid.recipe import Recipe
from magicid.utils.machine import _sharing_host_memory
from ray_jobs.runtime.gpus import node_gpu_count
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
    try:
        distillation.check(recipe)
    except (RecipeError, BackboneError):  # The API reports the reason when it starts.
        recipe = recipe.without_fast_mode()
    if not settings.replica_gpus:
        return recipe, settings.cache_bytes
    gpus = local_gpus()
    for gpu in gpus:
        check_generation(recipe, gpu, trains=False)
    gpu_gib = recipe.memory.gpu_gib or min((gpu.gib for gpu in gpus), default=0.0)
    if not gpu_gib:
        _log.warning("The GPU's memory is unknown, so no memory-saving setting was chosen. Set memory.gpu_gib.")
        return recipe, settings.cache_bytes
    gpu_share = min(1.0, settings.replica_gpus)  # Replicas that share a GPU also share its memory.
    processes_on_node = min(int((node_gpu_count() or len(gpus)) / gpu_share), settings.max_replicas * settings.ranks)
    fit = fitting.require_fit(
        _with_host_memory(recipe, _sharing_host_memory(gpus, processes_on_node)),
        sizes(recipe),
        gpu_gib * gpu_share,
        explicit={*recipes.explicit_keys(settings.recipe), *settings.model_fields_set},
        replica=Replica(settings.max_batch, settings.cache_bytes, settings.max_frames),
    )
    _log.info("%s", fit.summary())
    for warning in fit.warnings():
        _log.warning("%s", warning)
    return fit.recipe, fit.chosen.get(fitting.CACHE_BYTES, settings.cache_bytes)
