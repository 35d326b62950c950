"""Imports a video model that a recipe names as `package.module:ATTRIBUTE`.

An import runs code, so the operator must have allowed the path (see `magicid.utils.external`).
"""

from __future__ import annotations

import copy

from magicid.errors import BackboneError
from magicid.utils.external import VIDEO_MODELS, allow, is_import_path
from magicid.video_models.base import VideoModel

__all__ = ["allow", "is_allowed", "is_import_path", "load"]

is_allowed = VIDEO_MODELS.is_allowed
_loaded: dict[str, VideoModel] = {}


def load(path: str) -> VideoModel:
    """Return the model at an import path. Raises BackboneError if it is not allowed, not installed or not a model."""
    if path in _loaded and is_allowed(path):
        return _loaded[path]
    model = VIDEO_MODELS.load(path)
    if not isinstance(model, VideoModel):
        raise BackboneError(f"{path} is not an instance of VideoModel", "name an instance, as in `MODEL = MyModel()`")
    model = copy.copy(model)
    model.kind = path
    return _loaded.setdefault(path, model)
