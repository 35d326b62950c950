"""Reads a recipe file from a path or a URL, and decides whether it may import code."""

from __future__ import annotations

from pathlib import Path

from magicid import storage
from magicid.errors import RecipeError, StorageError

STORED_NAME = "recipe.toml"  # The recipe in a run directory.


def is_recipe_file(location: str) -> bool:
    """Return whether a location is a local TOML file, or a URL with the name of one."""
    has_suffix = storage.public_name(location).lower().endswith(".toml")
    return has_suffix and ("://" in location or Path(location).is_file())


def is_trusted(location: str) -> bool:
    """Return whether a recipe is the operator's own, which allows its imports. Others may write to runs and buckets."""
    return "://" not in location and STORED_NAME not in (Path(location).name, Path(location).resolve().name)


def read_recipe_file(location: str) -> str:
    """Return the text at a path or an fsspec URL. Raises RecipeError if it cannot be read."""
    try:
        return storage.read_bytes(location).decode("utf-8-sig")  # Windows editors may add a byte order mark.
    except StorageError as error:
        raise RecipeError(f"the recipe is unavailable: {error.problem}", error.action) from error
    except UnicodeDecodeError as error:
        raise RecipeError(f"recipe {storage.public_name(location)} is not UTF-8 text", "save it as UTF-8") from error
