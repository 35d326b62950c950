"""Reads the settings that a replica takes from the run whose adapters it serves.

A recipe is a TOML file of model, training and sampling settings. The endpoint is configured with one, and the run
directory stores the one with which its adapters were trained.
"""

from __future__ import annotations

from magicid import recipe as recipes
from magicid import storage
from magicid.errors import RecipeError, StorageError
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from serve.settings import ServeSettings


def stored_recipe(run: str) -> Recipe | None:
    """Return the run's recipe, or None if it has none that this release can read. Raises StorageError in an outage."""
    try:
        return Run(run).recipe()
    except RecipeError:
        return None
    except StorageError as error:
        if not storage.is_missing(error):
            raise
        return None


def serving_recipe(settings: ServeSettings) -> Recipe:
    """Load the endpoint's recipe, with the run's `rewards.definition` and `lora` keys unless the user's file sets them.

    A shipped recipe may have changed since the run started, which must not change how its videos are rated and steered.
    The `compiler` setting enables `backbone.compile`.

    Raises:
        RecipeError: The endpoint's recipe cannot be read.
        StorageError: The run's storage did not respond.
    """
    recipe = recipes.load(settings.recipe, {"backbone.compile": True} if settings.compiler else None)
    if (stored := stored_recipe(settings.adapters)) is None:
        return recipe
    of_run = {"rewards.definition": stored.rewards.definition} | {f"lora.{key}": value for key, value in stored.lora}
    own_keys = recipes.explicit_keys(settings.recipe)
    return recipe.with_overrides({key: value for key, value in of_run.items() if key not in own_keys})
