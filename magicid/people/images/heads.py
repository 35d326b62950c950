"""Finds a person's head in their stored photos, for the head-colour loss."""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import zip_longest

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from magicid import storage
from magicid.people.images.monochrome import is_monochrome
from magicid.people.segmentation.masks import head_ellipse, read_mask
from magicid.rewards.identity import IdentityReward
from magicid.runs.directory import Run
from magicid.schema import Identity


def read_heads(
    run: Run, identity: Identity, detector: IdentityReward
) -> Iterator[tuple[NDArray[np.uint8], NDArray[np.uint8], NDArray[np.float32]]]:
    """Yield each photo (H, W, 3) with the mask (H, W) of the person's head and their landmarks (5, 2), in pixels.

    A photo without colour or a detected face is skipped. Raises StorageError or RewardError.
    """
    person = np.mean(identity.references, axis=0)
    for uri, mask_uri in zip_longest(identity.photos, identity.masks):
        pixels = np.array(Image.open(io.BytesIO(storage.read_bytes(run.path(uri)))).convert("RGB"))
        face = max(detector.detect(pixels), key=lambda found: float(found.embedding @ person), default=None)
        if face and not is_monochrome(pixels, face.box):
            mask = head_ellipse(face.landmarks, *pixels.shape[:2])
            yield pixels, np.minimum(mask, read_mask(run.path(mask_uri))) if mask_uri else mask, face.landmarks
