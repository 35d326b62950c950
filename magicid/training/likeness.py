"""The face-identity loss, which trains an adapter with the gradient of a face recogniser.

A stored clip from the SFT adapter is noised, and one forward pass predicts the clean clip. A few frames are decoded
around the face, and the face's embedding is compared with the person's photos. A step therefore costs one forward and
backward pass and a small decode, rather than sampling a clip. The loss of a clip is

    likeness * (1 - cosine) + hold * |velocity - target|^2,

where `likeness` and `hold` are weights from the recipe's `hpo` section. The second term is the hold loss
(`training.hold`), which preserves what the prompt asks for. Only the size of these weights relative to the preference
loss matters, because AdamW normalizes the gradient's scale.

Only the first nine frames are used, because decoding a frame requires decoding all earlier frames. Wan 2.2 A14B applies
the loss to its low-noise expert only, because no face is recognisable at high noise.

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
from magicid.backbones.base import TextEmbeddings, VideoBackbone
from magicid.errors import TrainingError
from magicid.rewards.likeness import Likeness
from magicid.schema import FaceClip
from magicid.training.engine import Engine
from magicid.training.hold import Hold, predict
from magicid.training.pairs import Visit, read_latents, read_text

MOST_NOISE = 0.9  # Above this noise level, the predicted clip is too blurred to recognise a face.
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class OwnClip:
    """A clip sampled with the person's SFT adapter, loaded for the face-identity loss.

    `latents` is float32 (channels, latent frames, height, width). `text` holds the prompt's embeddings, with batch size
    1. `landmarks` (F, 5, 2) holds five face landmarks (x, y), in pixels, for each of the first F video frames, with NaN
    where no face was found.
    """

    clip_id: str
    latents: Tensor
    text: TextEmbeddings
    landmarks: NDArray[np.float32]


@dataclass
class OwnClips(Mapping[str, OwnClip]):
    """One person's clips for the face-identity loss, keyed by clip id and loaded lazily from a run directory."""

    clips: Sequence[FaceClip]
    run: str
    _loaded: dict[str, OwnClip] = field(default_factory=dict)

    def __iter__(self) -> Iterator[str]:
        return (clip.clip_id for clip in self.clips)

    def __len__(self) -> int:
        return len(self.clips)

    def __getitem__(self, clip_id: str) -> OwnClip:
        """Return the clip with this id. Raises StorageError if it cannot be read."""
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
    """Return the five face landmarks (x, y) of each frame in pixels, as (frames, 5, 2), with NaN for no face."""
    return np.array([face or [math.nan] * 10 for face in clip.landmarks], np.float32).reshape(-1, 5, 2)


@dataclass(frozen=True)
class Followed:
    """The inputs of the face-identity loss: the face scorer, the person's clips and the person's face embedding."""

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
    """Return the part of `trainer.noise_range` in which the predicted clip shows a recognisable face.

    Noise levels above `MOST_NOISE` are cut off. The result is None if the remaining range is at most 0.1 wide.
    """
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
    motion_weight: float = 0.0,
) -> Tensor:
    """Accumulate the gradient of the face-identity loss for one micro-batch in the engine.

    Args:
        followed: the face scorer, the person's clips and the person's face embedding.
        part: the clips of the micro-batch, each with its loss weight. All clips must have the same shape.
        levels, shift: the range and the shift of the noise levels.
        motion_weight: the weight of the motion guidance in the hold loss.

    Returns:
        Two weighted sums over the clips, as a float64 CPU tensor: the face similarity (cosine), and the hold loss.

    Raises:
        TrainingError: a clip has no face that can be decoded within the memory limit. Filter the clips with
            `with_decodable_faces` first.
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
    hold, visits = Hold(followed.clips, followed.likeness.temporal, motion_weight), [visit for visit, _ in part]
    predicted, distance = predict(engine, backbone, hold, visits, settings, levels, shift, guidance_scale)
    cosine = followed.likeness(predicted, looks, followed.person.to(device).expand(len(part), -1))
    weights = torch.tensor([weight for _, weight in part], device=device)
    loss = settings.likeness * (1 - cosine) + settings.hold * distance
    engine.backward((loss * weights).sum(), engine.world_size / settings.batch_size)
    return (torch.stack([cosine, distance]).detach().double() * weights.double()).sum(1).cpu()
