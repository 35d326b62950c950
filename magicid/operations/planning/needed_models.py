"""Lists the models that a recipe needs. All code that downloads or checks them uses these functions."""

from __future__ import annotations

from magicid.operations.planning._stages import captions_photos
from magicid.recipe import Recipe
from magicid.rewards import registry

NO_FOLDER = ("", "dis", "landmarks")  # Recipe values that are not model locations.
OPTIONAL_FEATURES = {"fast.lora": "fast mode", "rewards.semantics": "captioning"}  # by the key of their model


def model_locations(recipe: Recipe) -> dict[str, str]:
    """Return a dict that maps recipe keys to model locations, for every model that a run of the recipe needs."""
    locations = {"backbone.path": recipe.backbone.path}
    locations |= dict(reward.location(recipe) for reward in registry.needed(recipe))
    if recipe.uses_segmenter:
        locations["sft.segmenter"] = recipe.sft.segmenter
    if recipe.evaluation.clips:
        keys = ("identity", "motion", "pose", "clip", "video", "classifier", "traits")
        locations |= {f"evaluation.{key}": getattr(recipe.evaluation, key) for key in keys}
    if recipe.makes_fast_clips:
        locations["fast.lora"] = recipe.fast.lora
    if recipe.prompts.source == "transformers":
        locations["prompts.model"] = recipe.prompts.model
    return {key: location for key, location in locations.items() if location not in NO_FOLDER}


def optional_locations(recipe: Recipe) -> dict[str, str]:
    """Return the locations, by key, of the models that only `OPTIONAL_FEATURES` need. A run starts without them."""
    locations = {"fast.lora": recipe.fast.lora}
    if captions_photos(recipe):
        locations["rewards.semantics"] = recipe.rewards.semantics
    required = model_locations(recipe)
    return {key: location for key, location in locations.items() if location and key not in required}


def model_folders(recipe: Recipe) -> list[str]:
    """Return the location of every model that a run of the recipe needs."""
    return list(model_locations(recipe).values())
