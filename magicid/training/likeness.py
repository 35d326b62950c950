"""The face recogniser's gradient: an adapter learns the person from its own clips.

A stored clip of the SFT adapter gets noise, as in every training, and one forward predicts the clean clip. A moment of
it is decoded around the face, and the cosine of the face with the person's photos gets a gradient. So a step costs a
forward, a backward and a look at a few frames, not a sampled clip. The loss of a clip is

    likeness (1 - cosine) + hold |velocity - the SFT adapter's|^2,

whose second part keeps what the prompt asks for. Only the proportions of the weights matter, those of the pairs
included: AdamW takes the size out of gradients.

The moment is among the first nine frames, which is cheapest. Wan 2.2 A14B follows the face with its expert for low
noise; where the noise is high, no face can be told.

Source: Xu et al., ImageReward (reward feedback learning), arXiv:2304.05977; Li et al., PersonalVideo, arXiv:2411.17048.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from magicid import recipe
from magicid.backbones.base import TextEmbeddings, VideoBackbone, add_noise, stack_text
from magicid.errors import TrainingError
from magicid.rewards.likeness import FaceNetwork as FaceNetwork
from magicid.rewards.likeness import Likeness
from magicid.rewards.likeness import Look as Look
from magicid.rewards.likeness import look as look
from magicid.rewards.likeness import person_of as person_of
from magicid.schema import FaceClip
from magicid.training.engine import Engine
from magicid.training.loop import to_device
from magicid.training.lora import POLICY, REFERENCE
from magicid.training.loss import velocity_error
from magicid.training.pairs import Visit, draws, read_latents, read_text

MOST_NOISE = 0.9  # above it the predicted clip is a blur in which no face can be told
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class OwnClip:
    """A clip of the adapter: latents float32 (C, F', H, W), text with batch dimension 1, and where its faces are.

    `landmarks` (F, 5, 2) are those of its first frames in px, NaN where none was found.
    """

    clip_id: str
    latents: Tensor
    text: TextEmbeddings
    landmarks: NDArray[np.float32]


@dataclass
class OwnClips(Mapping[str, OwnClip]):
    """The clips of one person that the recogniser looks at, loaded from a run directory when first used."""

    clips: Sequence[FaceClip]
    run: str
    _loaded: dict[str, OwnClip] = field(default_factory=dict)

    def __iter__(self) -> Iterator[str]:
        return (clip.clip_id for clip in self.clips)

    def __len__(self) -> int:
        return len(self.clips)

    def __getitem__(self, clip_id: str) -> OwnClip:
        """One clip. Raises StorageError."""
        if clip_id not in self._loaded:
            clip = next(clip for clip in self.clips if clip.clip_id == clip_id)
            self._loaded[clip_id] = OwnClip(
                clip_id,
                read_latents(self.run, clip.latents_uri),
                read_text(self.run, clip.text_uri),
                landmarks_of(clip),
            )
        return self._loaded[clip_id]


def landmarks_of(clip: FaceClip) -> NDArray[np.float32]:
    """(F, 5, 2) in px, NaN without a face."""
    return np.array([face or [math.nan] * 10 for face in clip.landmarks], np.float32).reshape(-1, 5, 2)


@dataclass(frozen=True)
class Followed:
    """Whose face a training follows, and in which clips."""

    likeness: Likeness
    clips: Mapping[str, OwnClip]
    person: Tensor  # unit embedding (D,)


def with_decodable_faces(followed: Followed) -> Followed | None:
    """Leave out the clips whose faces cannot be decoded within the memory limit. Return None if no clip remains.

    Raises:
        StorageError: a clip cannot be read.
    """
    clips = {
        clip_id: clip
        for clip_id, clip in followed.clips.items()
        if followed.likeness.look(clip_id, clip.landmarks, 0, 0) is not None
    }
    if skipped := len(followed.clips) - len(clips):
        _log.warning(
            "The face-identity loss skips %d of %d clips, whose close-up appears too late to be decoded.",
            skipped,
            len(followed.clips),
        )
    return replace(followed, clips=clips) if clips else None


def levels_with_faces(trainer: recipe.Trainer) -> tuple[float, float] | None:
    """The levels at which a face can be told; None for an expert that sees hardly any of them."""
    low, high = trainer.noise_range[0], min(trainer.noise_range[1], MOST_NOISE)
    return (low, high) if high - low > 0.1 else None


def likeness_gradients(
    engine: Engine,
    backbone: VideoBackbone,
    followed: Followed,
    part: Sequence[tuple[Visit, float]],
    settings: recipe.Hpo,
    levels: tuple[float, float],
    shift: float,
    guidance_scale: float,
) -> Tensor:
    """Add the gradient of some of a step's clips to the engine's sum.

    Args:
        part: visits with their weights, clips of one shape.
        levels, shift: of the noise.

    Returns:
        Weighted sums of the cosine and of the squared distance to the reference's velocity, (2,) float64 on the CPU.

    Raises:
        TrainingError: a clip is one that `with_decodable_faces` leaves out.
    """
    device = engine.device
    clips = [followed.clips[visit.pair_id] for visit, _ in part]
    looks = []
    for clip, (visit, _) in zip(clips, part):
        faces = followed.likeness.look(clip.clip_id, clip.landmarks, settings.seed, visit.number)
        if faces is None:
            raise TrainingError(
                f"clip {clip.clip_id} has no face that can be decoded within the memory limit",
                "select the clips with `with_decodable_faces` first",
            )
        looks.append(faces)
    clean = torch.stack([clip.latents for clip in clips]).to(device)
    keys = [(visit.pair_id, visit.number) for visit, _ in part]
    drawn = draws(settings.seed, keys, clean.shape[1:], shift, levels)
    noise, sigma = drawn.noise.to(device), drawn.sigma.to(device)
    text, noisy = to_device(stack_text([clip.text for clip in clips]), device), add_noise(clean, noise, sigma)
    with engine.autocast():
        engine.use(REFERENCE)
        try:
            with torch.no_grad():
                held = backbone.predict_velocity(noisy, sigma, text, guidance_scale)
        finally:
            engine.use(POLICY)
        velocity = backbone.predict_velocity(noisy, sigma, text, guidance_scale)
    predicted = noisy - sigma.view(-1, 1, 1, 1, 1) * velocity
    cosine = followed.likeness(predicted, looks, followed.person.to(device).expand(len(part), -1))
    distance = velocity_error(velocity, held)
    weights = torch.tensor([weight for _, weight in part], device=device)
    loss = settings.likeness * (1 - cosine) + settings.hold * distance
    engine.backward((loss * weights).sum(), engine.world_size / settings.batch_size)
    return (torch.stack([cosine, distance]).detach().double() * weights.double()).sum(1).cpu()
