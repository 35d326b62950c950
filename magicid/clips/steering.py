"""A clip is helped to show its people while it is made, by the face recogniser's gradient.

At some noise levels the clean clip that the model predicts is searched for faces. What is around them is decoded again,
with a gradient: the direction in which the faces resemble their person more. The noisy clip moves as it would if its
clean one had gone that way. The gradient passes through the autoencoder and the recogniser, not through the
transformer, so this costs little beside a clip's forwards.

Part of what the steering recogniser gains is its own deception. So how much a clip is the person is said by another.

Source: Bansal et al., Universal Guidance for Diffusion Models, arXiv:2302.07121.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid.backbones.pipeline import PipelineBackbone
from magicid.backbones.regions import follow
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve
from magicid.rewards.likeness import Likeness, person_of
from magicid.rewards.recogniser import Recogniser

LEVELS = (0.87, 0.75, 0.6, 0.38)
"""Noise levels, 0..1, below which the clip is moved once each: in earlier ones no face can be told."""

FindFaces = Callable[[NDArray[np.uint8]], tuple[NDArray[np.floating[Any]], NDArray[np.float32]]]
"""Boxes with scores (N, 5) of the faces in an RGB picture, the largest first, and their landmarks (N, 5, 2)."""


class Steering:
    """One clip on its way from noise to picture.

    Args:
        find: a face detector.
        people: unit embeddings (K, D) of the clip's people, from left to right, by the recogniser of `likeness`.
        strength: how far the clean clip moves each time, as a part of its latents' size.
        seed: of what differs between the looks of the recogniser.

    Attributes:
        moved_toward: positions in `people` of the people whose gradient has moved the clip so far.
    """

    def __init__(self, likeness: Likeness, find: FindFaces, people: Tensor, strength: float, seed: int = 0) -> None:
        self._likeness, self._find, self._people, self._strength = likeness, find, people, strength
        self._levels, self._random = list(LEVELS), torch.Generator().manual_seed(seed)
        self.moved_toward: set[int] = set()

    def is_due(self, sigma: float) -> bool:
        """Whether to move the clip before the step that begins at this noise level."""
        return bool(self._levels) and 0 < sigma <= self._levels[0]  # at 0 the clip is done: nothing would smooth it

    def move(self, latents: Tensor, clean: Tensor, sigma: float) -> Tensor:
        """Noisy latents (1, C, F, H, W) of a level, moved; `clean` is what the model predicts from them."""
        self._levels = [level for level in self._levels if level < sigma]
        looks = [self._likeness.look_through(face, self._random) for face in self._faces(clean)]
        contributed = set()
        with torch.inference_mode(False), torch.enable_grad():
            start = clean.clone().requires_grad_(True)
            gradient = torch.zeros_like(start)
            for position, (look, person) in enumerate(zip(looks, self._people)):
                if look is None:
                    continue
                # The memory plan allows for one person's graph at a time.
                cosine = self._likeness(start, [look], person[None].to(start, copy=True))
                (own,) = torch.autograd.grad(cosine.sum(), start)
                if own.any():
                    contributed.add(position)
                    gradient += own
        size = gradient.square().mean().sqrt().clamp_min(torch.finfo(gradient.dtype).tiny)
        if not contributed or not size.isfinite():  # A float16 autoencoder can overflow.
            return latents
        self.moved_toward |= contributed
        return latents + (1 - sigma) * self._strength * gradient / size

    def _faces(self, clean: Tensor) -> Sequence[NDArray[np.float32]]:
        """Landmarks (F, 5, 2) of each person, NaN where they are not seen."""
        found = [self._find(frame) for frame in self._likeness.autoencoder.decode(clean)[0]]
        count = len(self._people)
        if count == 1:
            seen = np.array([[0 if len(boxes) else -1 for boxes, _ in found]])
        else:
            tracks = follow([boxes for boxes, _ in found], count)
            seen = np.full((count, len(found)), -1) if tracks is None else tracks
        missing = np.full((5, 2), np.nan, np.float32)
        return [np.stack([marks[i] if i >= 0 else missing for i, (_, marks) in zip(own, found)]) for own in seen]


class Steerer:
    """Steers clips of one video model by the recogniser and the detector of its recipe's `rewards.identity`.

    Args:
        backbone: with its autoencoder.

    Attributes:
        recogniser: its folder as the recipe names it; people's embeddings must be of the same.

    Raises:
        RewardError: the recipe's face models cannot be loaded, or not with a gradient.
    """

    def __init__(self, backbone: PipelineBackbone) -> None:
        recipe = backbone.recipe
        self.recogniser = recipe.rewards.identity
        folder, size = resolve(recipe.rewards.identity), recipe.rewards.detection_size
        self._likeness = Likeness(backbone, Recogniser.from_pretrained(folder, backbone.device))
        self._detector = FaceDetector.from_pretrained(
            folder, detection_size=size, detection_threshold=recipe.identities.detection_threshold
        )

    def clip(
        self, people: Sequence[Sequence[Sequence[float]] | NDArray[np.float32]], strength: float, seed: int
    ) -> Steering:
        """For one clip of these people, from left to right: each the embeddings (N, D) of their photos."""
        known = torch.stack([person_of(photos) for photos in people])
        return Steering(self._likeness, self._detector.boxes, known, strength, seed)
