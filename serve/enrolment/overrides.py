"""Checks the setting `enrolment_overrides` at start-up, because a wrong value would fail every tenant's training."""

from __future__ import annotations

from magicid import recipe
from magicid.errors import ManifestError, RecipeError, StorageError
from magicid.people.lists._row_values import read_overrides
from magicid.runs.directory import Run
from serve.settings import ServeSettings


def check_overrides(settings: ServeSettings) -> None:
    """Raise RecipeError unless a person of the served run may have these overrides."""
    if not settings.enrolment_overrides:
        return
    try:
        trained_with = Run(settings.adapters).recipe()
    except StorageError:  # The run is new or unavailable.
        trained_with = recipe.load(settings.recipe)
    try:
        trained_with.for_identity(read_overrides({"overrides": settings.enrolment_overrides}))
    except (ManifestError, RecipeError) as error:
        raise RecipeError(f"endpoint setting enrolment_overrides: {error.problem}", error.action) from error
