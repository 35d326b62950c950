"""Inputs that the tests on the simulated GPU share."""

import numpy as np

from magicid.rewards.likeness import person_of
from tests.models.backbones.fake_faces import RECIPES
from tests.tiny_models import tiny_recipe

LANDMARKS = np.float32([[10, 10], [18, 10], [14, 15], [11, 19], [17, 19]])
"""The eyes, nose and mouth corners of a face near the top left corner of a frame, in pixels."""
TARGET_EMBEDDING = person_of(np.random.default_rng(0).normal(size=(2, 128)))
MODELS_AND_STORAGE = [(name, storage_dtype) for name in RECIPES for storage_dtype in ("", "float8")]


def bfloat16_recipe(folders, name, storage_dtype, **changes):
    """Return a shipped recipe on narrow layers that computes in bfloat16, as it does on a GPU."""
    changes |= {"backbone__dtype": "bfloat16", "backbone__storage_dtype": storage_dtype}
    return tiny_recipe(name, folders[name], rewards__identity="world:identity", **changes)
