"""Brings the prompts of `prompts.file` into a run, which needs the file only until it has stored them."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from magicid import storage
from magicid.errors import RecipeError
from magicid.operations.prompt_files import parse_prompts, read_file
from magicid.recipe import Recipe
from magicid.runs.directory import Run
from magicid.schema import Prompt

_STORED = "prompts.parquet"
_UPLOADS = "sent_prompts"


def upload(run: Run, file: str, recipe: Recipe | None) -> None:
    """Copy a local prompt file into the run, where its job finds it. A started run does without a missing file.

    Args:
        file: the value of `prompts.file`.
        recipe: the job's recipe, if this machine knows it. A new run's prompts are then checked before the upload.

    Raises:
        RecipeError: the file is unreadable or invalid.
        StorageError: this machine cannot write to the run.
    """
    has_prompts = run.has(_STORED)
    if has_prompts and not os.path.exists(file):
        return
    content = read_file(file)
    if recipe is not None and not has_prompts:
        parse_prompts(content, recipe.prompts)
    storage.write_bytes(_upload_location(run, file), content)


def new_prompts(run: Run | None, recipe: Recipe) -> list[Prompt]:
    """Return the file's prompts, or none if the recipe names no file or the run has stored its prompts.

    Raises:
        RecipeError: the file is unreadable or invalid.
        StorageError: the run is unreachable.
    """
    if not recipe.prompts.file or (run and run.has(_STORED)):
        return []
    return parse_prompts(_read(run, recipe), recipe.prompts, recipe)


def file_warnings(recipe: Recipe) -> list[str]:
    """Return all that a new run would report about the recipe's prompt file, including a reason to reject it."""
    warnings: list[str] = []
    try:
        if recipe.prompts.file:
            parse_prompts(_read(None, recipe), recipe.prompts, recipe, warn=warnings.append)
    except RecipeError as error:
        warnings.append(str(error))
    return warnings


def warn_if_changed(run: Run, recipe: Recipe, warn: Callable[[str], object]) -> None:
    """Warn if the file is still usable, and its prompts differ from the stored ones."""
    if run.has(_STORED):
        readings = []
        for correct in (True, False):  # Earlier versions stored the prompts without corrections.
            with suppress(RecipeError):
                content = _read(run, recipe)
                readings.append(parse_prompts(content, recipe.prompts, recipe, warn=lambda _: None, correct=correct))
        if readings and run.read(_STORED, Prompt) not in readings:
            name = storage.public_name(recipe.prompts.file)
            warn(
                f"{name} has changed, but this run keeps the prompts that it started with: use a new --out for new ones"
            )


def remove_upload(run: Run, recipe: Recipe) -> None:
    """Remove the uploaded file, whose unused prompts may be private. Call this after the run has stored its prompts."""
    if recipe.prompts.file:
        storage.remove(run.path(_UPLOADS))


def _read(run: Run | None, recipe: Recipe) -> bytes:
    location = recipe.prompts.file
    if run and storage.exists(uploaded := _upload_location(run, location)):
        location = uploaded
    return read_file(location)


def _upload_location(run: Run, file: str) -> str:
    return run.path(f"{_UPLOADS}/{storage.sha256_json(file)[:12]}")
