"""Hashes a job's model files on the driver, so that each worker can check that its node has the same weights.

A model is named by the dotted key of the recipe (the run's settings) that holds its location, such as `backbone.path`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from magicid.errors import BackboneError, StorageError
from magicid.models.download.sources import hub_id
from magicid.models.locations import is_only_remote
from magicid.operations._node_check import Model, describe_models
from magicid.operations.planning.needed_models import model_locations, optional_locations
from magicid.recipe import Recipe
from magicid.rewards import registry

PHOTO_MODELS = ("rewards.identity", "evaluation.identity", "sft.segmenter")
CAPTION_MODEL = "rewards.semantics"
TRAINING_MODELS = ("backbone.path", "rewards.identity")


def of_run(recipe: Recipe) -> tuple[Model, ...]:
    """Hash the models of a run on this node. Raises BackboneError or StorageError."""
    needed = model_locations(recipe)
    models = _describe(recipe, needed)
    for_photos = {
        CAPTION_MODEL: optional_locations(recipe).get(CAPTION_MODEL),
        "evaluation.identity": recipe.evaluation.identity,
    }
    for key, location in for_photos.items():
        if location and key not in needed:
            with suppress(BackboneError, StorageError):  # A run starts without these.
                models += _describe(recipe, {key: location})
    return models


def of_evaluation(recipe: Recipe) -> tuple[Model, ...]:
    """Hash the models of the recipe's metrics on this node. Raises like `of_run`."""
    recipe = recipe.without_extra_rewards().with_overrides({"evaluation.clips": recipe.evaluation.clips or 1})
    needed = model_locations(recipe)
    return _describe(recipe, {key: needed[key] for key in needed if key.startswith("evaluation.")})


def of_videos(recipe: Recipe, *, steers: bool) -> tuple[Model, ...]:
    """Hash the models that generate, steer and verify a batch's videos on this node. Raises like `of_run`."""
    located = {
        "backbone.path": recipe.backbone.path,
        "fast.lora": recipe.fast.lora,
        "rewards.identity": recipe.rewards.identity if steers else "",
        "evaluation.identity": recipe.evaluation.identity,
    }
    return _describe(recipe, {key: location for key, location in located.items() if location})


def _describe(recipe: Recipe, located: Mapping[str, str]) -> tuple[Model, ...]:
    """Hash the models, except those on the Hub that no run records, which a hash could force the head to download."""
    recorded = {recipe.backbone.path, *registry.models(recipe).values()}
    skipped = {location for location in located.values() if hub_id(location) and is_only_remote(location)} - recorded
    return describe_models(recipe, {key: location for key, location in located.items() if location not in skipped})
