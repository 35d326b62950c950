"""Options and arguments that several commands share, and recipe loading with command-line overrides."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from magicid.recipe import Recipe

RECIPE = typer.Option(
    "face-world", "--recipe", help="The name of a shipped recipe, or the path or URL of a .toml file."
)
RUN = typer.Argument(..., help="The run directory, as a path or an fsspec URL.")


def load_recipe(name: str, context: typer.Context) -> Recipe:
    """Load a recipe and apply the `--section.key=value` overrides from the command line."""
    from magicid import recipe

    return recipe.load(name, recipe.parse_overrides(context.args))


def explicit_keys(name: str, context: typer.Context) -> set[str]:
    """Return the dotted recipe keys that the user set, on the command line or in a recipe file."""
    from magicid import recipe

    return recipe.explicit_keys(name, recipe.parse_overrides(context.args))
