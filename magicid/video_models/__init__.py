"""The supported text-to-video models. Each has one module with all of its model-specific code and numbers.

Recipes, checks, planning, training, serving and export all read these definitions. Importing them loads neither torch
nor diffusers. The module `external` adds models from other packages.
"""

from __future__ import annotations

import importlib
import json
import pkgutil
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from magicid.errors import BackboneError
from magicid.video_models import external
from magicid.video_models.base import VideoModel


@lru_cache(maxsize=1)
def known() -> dict[str, VideoModel]:
    """Return the built-in video models, keyed by the name that recipes use in `backbone.kind`."""
    names = sorted({module.name for module in pkgutil.iter_modules(__path__)} - {"base", "external", "whole_text"})
    models = [importlib.import_module(f"{__name__}.{name}").MODEL for name in names]
    return {model.kind: model for model in models}


def get(kind: str) -> VideoModel:
    """Return the model with this `backbone.kind`. Raises BackboneError if there is none or it is not allowed."""
    if external.is_import_path(kind):
        return external.load(kind)
    if kind not in known():
        raise BackboneError(f"no video model {kind!r}", f"set backbone.kind to one of {', '.join(known())}")
    return known()[kind]


def is_available(kind: str) -> bool:
    """Return whether `kind` names a built-in model, or an external model that this process may import."""
    return kind in known() or external.is_allowed(kind)


def check_folder(folder: Path, kind: str) -> None:
    """Raise BackboneError unless `folder` holds a diffusers pipeline of the video model named `kind`."""
    check_index(read_index(folder), kind, str(folder))


def check_index(index: Mapping[str, Any], kind: str, folder: str) -> None:
    """Raise BackboneError unless `index`, a parsed model_index.json, describes the video model named `kind`."""
    expected = get(kind)
    if expected.holds(index):
        return
    actual = next((model for model in known().values() if model.holds(index)), None)
    if actual is not None:
        raise BackboneError(
            f"{folder} holds a {actual.pipeline} of {actual.title}, not a {expected.pipeline} of {expected.title}",
            f"set backbone.kind = {actual.kind!r} and that model's sampling settings, or correct backbone.path",
        )
    names = "; ".join(f"{model.title} ({model.published[0].repository})" for model in known().values())
    raise BackboneError(
        f"{folder} holds a {index.get('_class_name', 'model')} that is not supported",
        f"use a folder of one of these: {names}",
    )


def read_index(folder: Path) -> dict[str, Any]:
    """Read a pipeline folder's model_index.json. Raises BackboneError if it is missing or invalid."""
    try:
        index = json.loads((folder / "model_index.json").read_text())
        if not isinstance(index, dict):
            raise ValueError("it is not a JSON object")
    except (OSError, ValueError) as error:
        raise BackboneError(
            f"{folder} is not a diffusers pipeline folder: cannot read model_index.json ({error})",
            "download the model in its diffusers layout, or correct backbone.path",
        ) from error
    return index
