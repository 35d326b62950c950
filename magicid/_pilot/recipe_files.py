"""Writes a variant as a recipe file for a full run."""

from __future__ import annotations

import tomllib
from collections.abc import Collection
from pathlib import Path
from typing import Any

import tomli_w

from magicid import recipe as recipes
from magicid import storage
from magicid._pilot.variants import Variant
from magicid.planning import fitting
from magicid.recipe import Recipe
from magicid.runs.directory import Run


def write(run: Run, name: str, recipe: Recipe, explicit: Collection[str], variant: Variant) -> str:
    """Write `variants/<name>.toml`, and return its location. Raises StorageError.

    The file adds only the differences to the user's recipe. A job treats every key in a file as the user's choice, so a
    complete recipe would keep it from fitting the memory settings to the full run's GPUs.

    Args:
        name: The shipped recipe or the file with which the pilot was started.
        recipe: The pilot's settings.
        explicit: The dotted keys that the user set.
    """
    values: dict[str, Any] = {"extends": name}
    if name not in recipes.shipped():
        values = tomllib.loads(Path(name).read_text("utf-8-sig"))
    before = recipes.load(name).model_dump(mode="json")
    after = recipe.for_identity(dict(variant.overrides))
    values["name"] = after.name
    for section, keys in after.model_dump(mode="json", exclude={"name"}, exclude_none=True).items():
        for key in {**before[section], **keys}:
            value = keys.get(key, getattr(getattr(after, section), key))  # A dump omits some keys at their default.
            is_changed = value != before[section].get(key) and f"{section}.{key}" not in fitting.LOSSY
            if value is not None and (is_changed or f"{section}.{key}" in explicit):
                values.setdefault(section, {})[key] = value
    location = run.path("variants", f"{variant.name}.toml")
    storage.write_bytes(location, tomli_w.dumps(values).encode())
    return location
