"""Reads the recipe of a run that may not have started yet."""

from __future__ import annotations

from contextlib import suppress

from magicid.errors import RecipeError
from magicid.recipe import Recipe
from magicid.runs.directory import Run


def read_stored_recipe(run: str) -> Recipe | None:
    """Return the run's stored recipe, or None if it has no readable one."""
    if Run(run).has("recipe.toml"):
        with suppress(RecipeError):  # the job reports it
            return Run(run).recipe()
    return None
