"""Applies a person's overrides to the run's recipe."""

from __future__ import annotations

from magicid.errors import IdentityError, RecipeError
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.rewards.registry import clip_kinds_by_reward


def apply_overrides(row: ManifestRow, recipe: Recipe) -> Recipe:
    """Return the person's own recipe. Raises IdentityError if the run cannot follow the row's overrides."""
    try:
        identity_recipe = recipe.for_identity(row.overrides)
    except RecipeError as error:
        raise IdentityError(f"{row.id}: {error.problem}", error.action) from error
    if row.overrides and (
        missing := clip_kinds_by_reward(identity_recipe).keys() - clip_kinds_by_reward(recipe).keys()
    ):
        raise IdentityError(
            f"{row.id}: its overrides need the reward {' and '.join(sorted(missing))}, which the run does not have",
            "remove the selection and hpo overrides, or start a run whose recipe uses that reward",
        )
    return identity_recipe
