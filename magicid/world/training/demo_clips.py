"""Renders and encodes the training clips of the demo's video model. Each clip shows a different person."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from diffusers.models.autoencoders.autoencoder_kl_hunyuan_video import AutoencoderKLHunyuanVideo
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file
from torch import Tensor

from magicid.world.classifier import to_input
from magicid.world.drawing import Floats
from magicid.world.language import ACTIONS, PLACES, STILL
from magicid.world.motion_paths import photo_poses
from magicid.world.renderer import SIZE, render_clips, sample_people
from magicid.world.simple_paths import simple_paths, starting_from

Kind = Literal["actions", "continuations", "photos"]
_SEEDS = {"actions": 200_000, "continuations": 200_001, "photos": 200_002}
_ENCODE_BATCH = 4
_FAST_ACTIONS = {"jumps": 5.0, "nods": 2.0, "walks across": 2.0, "tilts the head": 2.0}  # Relative odds.


@dataclass(frozen=True)
class EncodedClips:
    """N rendered clips of F frames with their latents and their ground truth.

    Attributes:
        frames: uint8 RGB frames (N, F, H, W, 3).
        latents: float32 latents (N, C, latent frames, H / 4, W / 4).
        boxes, landmarks: Face boxes (N, F, 4) and landmarks (N, F, 5, 2), in pixels.
        people: Appearance parameters (N, P) in 0..1.
        actions, places: Indices (N,) into `ACTIONS` and `PLACES`. A photo has the action `STILL`.
    """

    frames: Tensor
    latents: Tensor
    boxes: Tensor
    landmarks: Tensor
    people: Tensor
    actions: Tensor
    places: Tensor

    def draw(self, rng: np.random.Generator, count: int) -> EncodedClips:
        """Return a copy of `count` random clips. Fast actions are harder to learn, so they are drawn more often."""
        odds = np.array([_FAST_ACTIONS.get(name, 1.0) for name in ACTIONS])[self.actions.numpy()]
        rows = torch.from_numpy(rng.choice(len(odds), count, p=odds / odds.sum()))
        return EncodedClips(**{name: values[rows] for name, values in vars(self).items()})

    def face_mask(self) -> Tensor:
        """Return a float32 mask (N, 1, F, H, W) that is 1 inside each frame's face box and 0 elsewhere."""
        x1, y1, x2, y2 = self.boxes[..., None, None].unbind(2)
        x = torch.arange(SIZE) + 0.5
        y = x[:, None]
        return ((x >= x1) & (x <= x2) & (y >= y1) & (y <= y2)).float()[:, None]


def _poses(kind: Kind, actions: NDArray[np.int64], rng: np.random.Generator) -> Floats:
    photos = photo_poses(len(actions), rng)
    if kind == "photos":
        return photos
    paths = simple_paths(actions, rng)
    if kind == "actions":
        return paths
    from_photo = rng.random((len(actions), 1)) < 0.5
    first_poses = np.where(from_photo, photos[:, 0], rng.permutation(paths[:, -1]))
    return np.stack([starting_from(pose, path) for pose, path in zip(first_poses, paths)])


@torch.no_grad()
def encoded_clips(kind: Kind, count: int, vae: AutoencoderKLHunyuanVideo, work: Path) -> EncodedClips:
    """Return `count` clips of one kind on the CPU. They are rendered once and then cached in the folder `work`.

    `actions` follow the simple paths. `continuations` start in the pose of a photo or of another clip's last frame, and
    then join such a path. `photos` have a single frame.
    """
    file = work / f"{kind}-{count}.safetensors"
    if file.exists():
        return EncodedClips(**load_file(file))
    rng = np.random.default_rng(_SEEDS[kind])
    people = sample_people(count, _SEEDS[kind])
    actions = np.full(count, STILL) if kind == "photos" else np.arange(count) % len(ACTIONS)
    places = rng.integers(0, len(PLACES), count)
    poses = _poses(kind, actions, rng)
    clips = render_clips(people, actions, places, rng.integers(0, 1_000_000, count), frames=poses.shape[1], poses=poses)
    batches = (to_input(clips.frames[start : start + _ENCODE_BATCH]) for start in range(0, count, _ENCODE_BATCH))
    latents = torch.cat([vae.encode(batch).latent_dist.mean for batch in batches])
    columns = (clips.frames, latents, clips.boxes, clips.landmarks, people, actions, places)
    encoded = EncodedClips(*(torch.as_tensor(column).contiguous() for column in columns))
    work.mkdir(parents=True, exist_ok=True)
    save_file(vars(encoded), file.with_suffix(".tmp"))
    file.with_suffix(".tmp").replace(file)
    return encoded
