"""Imports video models from other packages, which recipes name as `package.module:ATTRIBUTE`.

An import runs code, so an import path is only text until the operator allows it, either in their own recipe or in
$MAGICID_VIDEO_MODELS. Anyone who can write to a run's bucket can edit its stored recipe, so that allows nothing.
"""

from __future__ import annotations

import copy
import functools
import os
import pkgutil
import re

from magicid.errors import BackboneError
from magicid.video_models.base import VideoModel

ALLOWED_VARIABLE = "MAGICID_VIDEO_MODELS"
_allowed: set[str] = set()


def is_import_path(kind: str) -> bool:
    """Return whether a `backbone.kind` has the form `package.module:ATTRIBUTE`."""
    return re.fullmatch(r"\w+(\.\w+)*:\w+", kind) is not None


def allow(path: str) -> None:
    """Let this process import a model. Call this only with a path that comes from the operator."""
    _allowed.add(path)


def is_allowed(path: str) -> bool:
    """Return whether the operator has allowed this import path."""
    return path in _allowed or path in os.environ.get(ALLOWED_VARIABLE, "").replace(",", " ").split()


def load(path: str) -> VideoModel:
    """Return the model at an import path. Raises BackboneError if it is not allowed, not installed or not a model."""
    if not is_allowed(path):
        raise BackboneError(
            f"the video model {path} is in another package, which a run's recipe.toml alone cannot import",
            f"if you trust it, set {ALLOWED_VARIABLE}={path}, or give your own recipe in a file with another name",
        )
    return _import(path)


@functools.cache
def _import(path: str) -> VideoModel:
    try:
        model = pkgutil.resolve_name(path)
    except (ImportError, AttributeError, ValueError) as error:
        raise BackboneError(
            f"cannot import the video model {path}: {error}",
            "install its package on every node, or correct backbone.kind",
        ) from error
    if not isinstance(model, VideoModel):
        raise BackboneError(f"{path} is not an instance of VideoModel", "name an instance, as in `MODEL = MyModel()`")
    model = copy.copy(model)
    model.kind = path
    return model
