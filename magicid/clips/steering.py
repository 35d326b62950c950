"""Steering: uses a face recogniser's gradient during sampling to make a clip's faces resemble their people.

At a few noise levels, faces are detected in the model's prediction of the clean clip. The regions around them are
decoded again with a gradient, which gives the direction of greater likeness. The noisy latents are then shifted as if
the clean clip had moved in that direction. The gradient passes through the VAE and the recogniser but not through the
transformer, so it costs little compared with sampling.

Steering partly exploits flaws of the recogniser that it uses, so measure the result with a different recogniser.

Source: Bansal et al., Universal Guidance for Diffusion Models, arXiv:2302.07121.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.models.backbones.regions import follow
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import resolve
from magicid.rewards.likeness import Likeness, person_of
from magicid.rewards.matching import MAX_FACES, FrameFaces, is_nearby, match_person, without_bystanders
from magicid.rewards.recogniser import Recogniser
from magicid.schema import FRAME_DEFINITION, PERSON_DEFINITION

LEVELS = (0.87, 0.75, 0.6, 0.38)
"""The noise levels (0..1) at which a clip is steered, once each. At higher levels, no face is recognisable."""

Detections = tuple[NDArray[np.floating[Any]], NDArray[np.float32]]
FindFaces = Callable[[NDArray[np.uint8]], Detections]
"""A face detector that maps an RGB image to boxes with scores (N, 5), largest first, and landmarks (N, 5, 2)."""


class Steering:
    """Steers one clip toward its people's faces while it is sampled.

    Args:
        find: a face detector.
        people: one unit face embedding per person, ordered left to right. They must come from the recogniser that
            `likeness` uses.
        strength: the root-mean-square change of the clean latents in each steering step.
        seed: the seed for the random augmentations of the faces.
        definition: with "person", the faces that match the people are steered, and bystanders are left alone. With
            "frame", a single person's face is each frame's largest.
        strangers: the places of the clip's strangers, counted from 0 on the left. `people` fill the other places.
            Faces are then chosen by place, because in a noisy clip a stranger can be the best match.

    Attributes:
        moved_toward: positions in `people` of the people whose gradient has moved the clip so far.
    """

    def __init__(
        self,
        likeness: Likeness,
        find: FindFaces,
        people: Tensor,
        strength: float,
        seed: int = 0,
        definition: str = PERSON_DEFINITION,
        strangers: Sequence[int] = (),
    ) -> None:
        self._likeness = likeness
        self._find = find
        self._people = people
        self._strength = strength
        self._definition = definition
        self._strangers = strangers
        self._levels = list(LEVELS)
        self._random = torch.Generator().manual_seed(seed)
        self.moved_toward: set[int] = set()

    def is_due(self, sigma: float) -> bool:
        """Return whether to steer before the step that starts at this noise level."""
        return bool(self._levels) and 0 < sigma <= self._levels[0]  # At 0, no step remains to smooth the change.

    def move(self, latents: Tensor, clean: Tensor, sigma: float) -> Tensor:
        """Return the steered noisy latents (1, C, F, H, W). `clean` is the model's prediction of the clean clip."""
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
                (person_gradient,) = torch.autograd.grad(cosine.sum(), start)
                if person_gradient.any():
                    contributed.add(position)
                    gradient += person_gradient
        size = gradient.square().mean().sqrt().clamp_min(torch.finfo(gradient.dtype).tiny)
        if not contributed or not size.isfinite():  # A float16 autoencoder can overflow.
            return latents
        self.moved_toward |= contributed
        return latents + (1 - sigma) * self._strength * gradient / size

    def _faces(self, clean: Tensor) -> Sequence[NDArray[np.float32]]:
        """Return each person's face landmarks (F, 5, 2), with NaN for frames in which they are not visible."""
        frames = self._likeness.autoencoder.decode(clean)[0]
        detections = [self._find(frame) for frame in frames]
        if not self._strangers and self._definition != FRAME_DEFINITION and self._may_show_others(detections):
            kept = self._faces_of_people(frames, detections)
            detections = [(boxes[indices], marks[indices]) for (boxes, marks), indices in zip(detections, kept)]
        count = len(self._people) + len(self._strangers)
        if count == 1:
            face_indices = np.array([[0 if len(boxes) else -1 for boxes, _ in detections]])
        else:
            tracks = follow([boxes for boxes, _ in detections], count)
            face_indices = np.full((count, len(detections)), -1) if tracks is None else tracks
        missing = np.full((5, 2), np.nan, np.float32)
        return [
            np.stack([marks[i] if i >= 0 else missing for i, (_, marks) in zip(track, detections)])
            for place, track in enumerate(face_indices)
            if place not in self._strangers
        ]

    def _may_show_others(self, detections: Sequence[Detections]) -> bool:
        """Return whether the clip has more faces than people, or a single face that jumps to another place."""
        if any(len(boxes) > len(self._people) for boxes, _ in detections):
            return True
        faces = [marks[0] for _, marks in detections if len(marks)]
        return len(self._people) == 1 and not all(itertools.starmap(is_nearby, itertools.pairwise(faces)))

    def _faces_of_people(self, frames: NDArray[np.uint8], detections: Sequence[Detections]) -> list[list[int]]:
        """Recognise the detected faces, and return the indices of those in each frame that belong to the people."""
        limit = MAX_FACES + len(self._people) - 1
        found = [self._recognise(frame, marks[:limit]) for frame, (_, marks) in zip(frames, detections)]
        people = self._people.float().cpu().numpy()[:, None]
        if not all(np.isfinite(values).all() for values in (people, *(faces.embeddings for faces in found))):
            return [[] for _ in found]
        if len(people) > 1:
            return without_bystanders(found, list(people))
        match = match_person(found, people[0], duration_s=None)
        return [[match.faces[number]] if match and number in match.faces else [] for number in range(len(found))]

    @torch.no_grad()
    def _recognise(self, frame_HWC: NDArray[np.uint8], landmarks_N52: NDArray[np.float32]) -> FrameFaces:
        if not len(landmarks_N52):
            return FrameFaces.of([])
        recogniser = self._likeness.recogniser
        picture = torch.tensor(frame_HWC, device=self._likeness.autoencoder.device).permute(2, 0, 1).float()
        with torch.autocast(picture.device.type, enabled=False):
            crops = recogniser.align(picture.expand(len(landmarks_N52), -1, -1, -1), landmarks_N52)
            embeddings = torch.nn.functional.normalize(recogniser.embed_crops(crops))
        return FrameFaces(embeddings.cpu().numpy(), landmarks_N52)


class Steerer:
    """Creates a `Steering` for each clip, using the face detector and recogniser of the recipe's `rewards.identity`.

    Args:
        backbone: the video model, with its VAE loaded.

    Attributes:
        recogniser: the recogniser's folder, as named in the recipe. People's embeddings must come from the same model.

    Raises:
        RewardError: the recipe's face models cannot be loaded, or the recogniser cannot run in PyTorch.
    """

    def __init__(self, backbone: PipelineBackbone) -> None:
        recipe = backbone.recipe
        self.recogniser = recipe.rewards.identity
        self._definition = recipe.rewards.definition
        folder = resolve(recipe.rewards.identity)
        size = recipe.rewards.detection_size
        self._likeness = Likeness(backbone, Recogniser.from_pretrained(folder, backbone.device))
        self._detector = FaceDetector.from_pretrained(
            folder, detection_size=size, detection_threshold=recipe.identities.detection_threshold
        )

    def clip(
        self, people: Sequence[Sequence[Sequence[float]] | NDArray[np.float32] | None], strength: float, seed: int
    ) -> Steering:
        """Create the steering for one clip.

        `people` holds each person's face embeddings, one row per photo, with the people ordered left to right.
        None is a stranger, who is not steered. `strength` is the root-mean-square change of the clean latents in each
        steering step.
        """
        known = torch.stack([person_of(photos) for photos in people if photos is not None])
        strangers = [place for place, photos in enumerate(people) if photos is None]
        return Steering(self._likeness, self._detector.boxes, known, strength, seed, self._definition, strangers)
