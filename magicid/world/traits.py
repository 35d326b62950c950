"""Reads a person's visible traits from pictures. It is used only for evaluation, never in a loss or a reward.

The pictures show synthetic cartoon people, and the traits describe their hair, skin, beard and glasses.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import cv2
import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor, nn

from magicid.world.networks import SmallNetwork, scaled
from magicid.world.people import looks

TRAITS = {
    "bald": ([0], 0.5),
    "hair colour": ([1, 2, 3], 0.25),
    "hair length": ([4], 0.33),
    "bun": ([5], 0.6),
    "beard": ([6], 0.6),
    "glasses": ([7], 0.6),
    "skin": ([8, 9, 10], 0.25),
}
"""Each trait's positions in a trait vector, and the distance above which it is visibly wrong."""
_SIDE = 48  # The shorter side of the network's training frames, in pixels.


def true_traits(people: ArrayLike) -> NDArray[np.float32]:
    """Return the trait vectors (N, 11) for the renderer's parameters of one or several people."""
    look = looks(np.atleast_2d(people))
    hair = look.hair_amount[:, None]
    colour = hair * look.hair + (1 - hair) * look.skin
    length = look.hair_amount * (look.hair_bottom + 0.25) / 1.7
    columns = [hair, colour / 255, length, look.bun, look.beard, look.glasses, look.skin / 255]
    return np.column_stack(columns).astype(np.float32)


def wrong_traits(shown: NDArray[np.float32], expected: NDArray[np.float32]) -> list[str]:
    """Return the names of the traits in which two trait vectors differ visibly."""
    error = shown - expected
    return [name for name, (positions, limit) in TRAITS.items() if np.linalg.norm(error[positions]) > limit]


class TraitReader(SmallNetwork):
    """A small convolutional network that regresses the trait vector of one frame."""

    architecture = "visible_traits"

    def __init__(self) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for (inputs, outputs), stride in zip(itertools.pairwise((3, 24, 48, 64, 96)), (2, 2, 1, 2)):
            layers += [nn.Conv2d(inputs, outputs, 3, stride, 1), nn.BatchNorm2d(outputs), nn.SiLU()]
        layers += [nn.Conv2d(96, 128, 3, 1, 1), nn.SiLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 11)]
        for number, layer in enumerate(layers):  # The weights' names are those of a bare `nn.Sequential`.
            self.add_module(str(number), layer)

    def forward(self, frames_BCHW: Tensor) -> Tensor:
        """Return the trait vectors (B, 11) of frames in -1..1."""
        features = frames_BCHW
        for layer in self.children():
            features = layer(features)
        return features

    @torch.no_grad()
    def read(self, pictures: Sequence[NDArray[np.uint8]] | NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return the median trait vector of a clip's frames or a person's photos, each uint8 RGB (H, W, 3)."""
        device = next(self.parameters()).device
        batches = itertools.groupby(map(_resized, pictures), key=np.shape)
        vectors = torch.cat([self(scaled(np.stack(list(batch))).to(device)) for _, batch in batches])
        return vectors.cpu().median(0).values.numpy()


def _resized(picture: NDArray[np.uint8]) -> NDArray[np.uint8]:
    scale = _SIDE / min(picture.shape[:2])
    return np.asarray(cv2.resize(picture, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA), np.uint8)
