"""Imports video models from other packages, under the trust rule of `magicid.external`."""

from __future__ import annotations

import copy
import functools

from magicid.errors import BackboneError
from magicid.external import VIDEO_MODELS, allow, is_import_path
from magicid.video_models.base import VideoModel

__all__ = ["allow", "is_allowed", "is_import_path", "load"]

is_allowed = VIDEO_MODELS.is_allowed


def load(path: str) -> VideoModel:
    """Return the model at an import path. Raises BackboneError if it is not allowed, not installed or not a model."""
    model = VIDEO_MODELS.load(path)
    if not isinstance(model, VideoModel):
        raise BackboneError(f"{path} is not an instance of VideoModel", "name an instance, as in `MODEL = MyModel()`")
    return _named(model, path)


@functools.cache
def _named(model: VideoModel, path: str) -> VideoModel:
    model = copy.copy(model)
    model.kind = path
    return model
