"""A differentiable measure of how much the faces in predicted clips resemble a person.

It uses the identity reward's recogniser, and decodes only the latents around the faces. The VAEs are causal, so
decoding a frame requires all earlier frames. Each face is randomly rotated, mirrored, brightened and noised, so that
the gradient improves true likeness instead of exploiting a flaw of this recogniser.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from magicid.models.backbones.base import generator
from magicid.models.backbones.offload import saved_activations
from magicid.rewards import FACE_MARGIN, FACE_PIXELS
from magicid.rewards.head_colours import head_box

if TYPE_CHECKING:
    from magicid.models.backbones.pipeline import PipelineBackbone

MARGIN = FACE_MARGIN


@dataclass(frozen=True)
class FaceSample:
    """The faces of a clip that were selected for one comparison with a person.

    Attributes:
        latent: the index of the last latent frame to decode.
        frames: the indices of the faces' frames among the decoded frames. Negative indices count from the end.
        landmarks: the faces' landmarks (N, 5, 2) in pixels, with random jitter applied.
        random: the generator for the remaining augmentations.
    """

    latent: int
    frames: tuple[int, ...]
    landmarks: NDArray[np.float32]
    random: torch.Generator


@dataclass(frozen=True)
class DecodedFaces:
    """The decoded pixels around the faces of a `FaceSample`.

    Attributes:
        pictures: the same window of N frames, as RGB (N, 3, H, W) from 0 to 255, with a gradient.
        frames: the indices of these frames in the clip.
        corner: the position (x, y) of the window's top left pixel in the frame.
    """

    look: FaceSample
    pictures: Tensor
    frames: list[int]
    corner: NDArray[np.int64]


def sample_faces(landmarks_F52: NDArray[np.float32], temporal: int, random: torch.Generator) -> FaceSample:
    """Pick a random latent frame that shows a face, and return the faces of the video frames that it covers.

    Args:
        landmarks_F52: five face landmarks (x, y) for each of a clip's first frames, with NaN where there is no face. At
            least one frame must have a face.
        temporal: the number of video frames per latent frame. The first latent frame holds a single frame.
    """
    faces = _frames_with_face(landmarks_F52)
    latents = -(-faces // temporal)
    candidates = np.unique(latents)
    latent = int(candidates[int(torch.randint(len(candidates), (), generator=random))])
    frames = faces[latents == latent]
    offsets = tuple(int(frame) - latent * temporal - 1 for frame in frames)
    return FaceSample(latent, offsets, _jittered(landmarks_F52[frames], random), random)


def _frames_with_face(landmarks_F52: NDArray[np.float32]) -> NDArray[np.intp]:
    return np.flatnonzero(~np.isnan(landmarks_F52).any((1, 2)))


def _jittered(landmarks_N52: NDArray[np.float32], random: torch.Generator) -> NDArray[np.float32]:
    """Randomly rotate, scale and shift each face's landmarks by a few percent of its size."""
    turn, size, *shift = (0.06 * torch.randn(4, len(landmarks_N52), generator=random).numpy())[..., None]
    x, y = np.moveaxis(landmarks_N52 - landmarks_N52.mean(1, keepdims=True), -1, 0)
    scale = np.exp(size)
    extent = np.ptp(landmarks_N52, axis=1).max(-1, keepdims=True)
    moved = [scale * (x * np.cos(turn) - y * np.sin(turn)), scale * (x * np.sin(turn) + y * np.cos(turn))]
    return landmarks_N52.mean(1, keepdims=True) + np.stack([m + extent * s for m, s in zip(moved, shift)], -1)


def _augmented(faces_NCHW: Tensor, random: torch.Generator) -> Tensor:
    """Augment face crops (0..255) with random contrast, colour shift, noise and mirroring."""
    count = len(faces_NCHW)
    contrast, colour, noise = (
        scale * torch.randn(shape, generator=random).to(faces_NCHW.device)
        for scale, shape in ((0.1, (count, 1, 1, 1)), (10, (count, 3, 1, 1)), (6, faces_NCHW.shape))
    )
    mirrored = faces_NCHW.flip(-1) if torch.rand((), generator=random) < 0.5 else faces_NCHW
    return (mirrored - 127.5) * (1 + contrast) + 127.5 + colour + noise


class FaceNetwork(Protocol):
    """The interface of a differentiable face recogniser. `magicid.rewards.recogniser.Recogniser` implements it."""

    def region(self, landmarks_N52: NDArray[np.float32]) -> tuple[float, float, float, float]:
        """Return the box x1, y1, x2, y2, in pixels, that encloses the aligned crops of these faces."""

    def align(self, pictures_NCHW: Tensor, landmarks_N52: NDArray[np.float32]) -> Tensor:
        """Return the aligned face crops at the network's input size, with values in 0..255."""

    def embed_crops(self, crops_NCHW: Tensor) -> Tensor:
        """Return the unnormalized embeddings (N, D) of aligned faces."""


class Likeness:
    """Computes a differentiable cosine similarity between the faces in predicted clips and a person.

    Args:
        autoencoder: a backbone with its VAE loaded. No other part is used.
        recogniser: the identity reward's recogniser, on the same device.
    """

    def __init__(self, autoencoder: PipelineBackbone, recogniser: FaceNetwork) -> None:
        self.autoencoder = autoencoder
        self.recogniser = recogniser
        self.temporal, self.spatial = autoencoder.compression()

    def look(self, clip_id: str, landmarks_F52: NDArray[np.float32], seed: int, number: int) -> FaceSample | None:
        """Choose the faces of a clip that one training step compares with the person.

        The choice is random, but the same arguments always give the same result. `number` is how many times training
        has used this clip before.

        Returns:
            None if no face can be decoded within the pixel limit `FACE_PIXELS`, which does not depend on `seed` or
            `number`. This happens for a close-up that appears late, because all earlier frames have to be decoded too.
        """
        landmarks = self._affordable(landmarks_F52)
        if not len(_frames_with_face(landmarks)):
            return None
        return sample_faces(landmarks, self.temporal, generator(seed, "face", clip_id, number))

    def look_through(self, landmarks_F52: NDArray[np.float32], random: torch.Generator) -> FaceSample | None:
        """Choose faces from across a clip for steering, by taking every third frame that shows a face.

        Later frames are dropped until the region to decode fits the pixel limit `FACE_PIXELS`.

        Returns:
            None if the clip has no face, or only a close-up that appears late.
        """
        frames = _frames_with_face(landmarks_F52)[::3].tolist()
        while frames and not self._fits(landmarks_F52, frames):
            frames.pop()
        if not frames:
            return None
        return FaceSample(
            self._latent_frame(frames[-1]), tuple(frames), _jittered(landmarks_F52[frames], random), random
        )

    def _latent_frame(self, frame: int) -> int:
        """Return the latent frame that holds a video frame. Latent frame 0 holds frame 0 alone."""
        return -(-frame // self.temporal)

    def _fits(self, landmarks_F52: NDArray[np.float32], frames: list[int]) -> bool:
        """Return whether the faces in `frames` (ascending indices) can be decoded within the limit `FACE_PIXELS`.

        Frame 0 always counts as fitting, because `_window` trims its region to the limit.
        """
        x1, y1, x2, y2 = self.recogniser.region(landmarks_F52[frames])
        decoded_frames = self._latent_frame(frames[-1]) * self.temporal + 1
        margin = 2 * MARGIN * self.spatial
        return frames[-1] == 0 or decoded_frames * (x2 - x1 + margin) * (y2 - y1 + margin) <= FACE_PIXELS

    def _affordable(self, landmarks_F52: NDArray[np.float32]) -> NDArray[np.float32]:
        """Return a copy of the landmarks with NaN for faces that cannot be decoded within the limit `FACE_PIXELS`.

        The faces of one latent frame are decoded in one region, so a face that moves quickly needs a larger region.
        """
        kept = np.full_like(landmarks_F52, np.nan)
        for _, frames in itertools.groupby(_frames_with_face(landmarks_F52).tolist(), self._latent_frame):
            chosen: list[int] = []
            for frame in frames:
                if self._fits(landmarks_F52, [*chosen, frame]):
                    chosen.append(frame)
            kept[chosen] = landmarks_F52[chosen]
        return kept

    def __call__(self, clean_BCFHW: Tensor, looks: Sequence[FaceSample], person_BD: Tensor) -> Tensor:
        """Return, for each clip, the mean cosine similarity between its selected faces and its person.

        `clean_BCFHW` holds the clips' latents, `looks` the faces selected in each clip, and `person_BD` one unit face
        embedding per clip. The result has shape (B,).
        """
        return self.similarity(self.decode(clean_BCFHW, looks), person_BD)

    def decode(self, clean_BCFHW: Tensor, looks: Sequence[FaceSample], with_hair: bool = False) -> list[DecodedFaces]:
        """Decode the latents around each clip's selected faces, from the first frame on because the VAEs are causal.

        Args:
            with_hair: whether to decode as much of the whole head as `FACE_PIXELS` allows.
        """
        height, width = clean_BCFHW.shape[-2:]
        windows = [self._window(selected, height, width, with_hair) for selected in looks]
        decoded = {}
        for members in _grouped(tuple(side.stop - side.start for side in window) for window in windows):
            latents = torch.stack([clean_BCFHW[row][:, *windows[row]] for row in members])
            with _untiled(self.autoencoder.pipeline.vae):
                video = self.autoencoder.pixels(latents)
            for row, clip in zip(members, video):
                corner = np.array([windows[row][2].start, windows[row][1].start]) * self.spatial
                frames = [frame % clip.shape[1] for frame in looks[row].frames]
                decoded[row] = DecodedFaces(looks[row], torch.stack([clip[:, k] for k in frames]), frames, corner)
        return [decoded[row] for row in range(len(looks))]

    def similarity(self, decoded: Sequence[DecodedFaces], person_BD: Tensor) -> Tensor:
        """Return the mean cosine similarity (B,) between each clip's decoded faces and its person's unit embedding."""
        cosines: dict[int, Tensor] = {}
        for members in _grouped((faces.look.latent, faces.pictures.shape[1:]) for faces in decoded):
            group = [decoded[row] for row in members]
            pictures = torch.cat([faces.pictures for faces in group])
            counts = [len(faces.frames) for faces in group]
            landmarks = np.concatenate([faces.look.landmarks - faces.corner for faces in group])
            with torch.autocast(pictures.device.type, enabled=False), saved_activations(self.autoencoder.recipe):
                crops = self.recogniser.align(pictures, landmarks).split(counts)
                augmented = torch.cat([_augmented(own, faces.look.random) for faces, own in zip(group, crops)])
                embeddings = F.normalize(self.recogniser.embed_crops(augmented))
            for row, row_values in zip(members, embeddings.split(counts)):
                cosines[row] = (row_values @ person_BD[row]).mean()
        return torch.stack([cosines[row] for row in range(len(decoded))])

    def _window(
        self, selected: FaceSample, height: int, width: int, with_hair: bool = False
    ) -> tuple[slice, slice, slice]:
        """Return the frame, row and column slices of the latents that must be decoded to see the selected faces.

        The region is trimmed so that it decodes to at most `FACE_PIXELS` pixels.
        """
        x1, y1, x2, y2 = (side / self.spatial for side in self.recogniser.region(selected.landmarks))

        def within(first: float, last: float, size: int, margin: int = MARGIN) -> range:
            start = min(max(0, math.floor(first) - margin), size - 1)
            return range(start, max(start + 1, min(size, math.ceil(last) + margin)))

        sides = [within(y1, y2, height), within(x1, x2, width)]
        # Random jitter and rounding to whole latents can enlarge a window that `_fits` accepted. Trim its edges.
        limit = max(1, FACE_PIXELS // ((selected.latent * self.temporal + 1) * self.spatial**2))
        while len(sides[0]) * len(sides[1]) > limit:
            longer = int(len(sides[1]) > len(sides[0]))
            sides[longer] = sides[longer][1:] if len(sides[longer]) % 2 else sides[longer][:-1]
        if with_hair:
            x1, y1, x2, y2 = (side / self.spatial for side in head_box(selected.landmarks))
            sides = _grown(sides, [within(y1, y2, height, 0), within(x1, x2, width, 0)], limit)
        rows, columns = (slice(side.start, side.stop) for side in sides)
        return slice(0, selected.latent + 1), rows, columns


def _grown(sides: Sequence[range], wanted: Sequence[range], limit: int) -> list[range]:
    """Extend a window's rows and then its columns toward `wanted`, while its area stays within `limit`."""
    (rows, columns) = sides
    (wanted_rows, wanted_columns) = wanted
    # The hair above the face comes first.
    rows = range(max(min(rows.start, wanted_rows.start), rows.stop - limit // len(columns)), rows.stop)
    spare = (limit // len(rows) - len(columns)) // 2
    left, right = (
        min(max(0, gap), spare) for gap in (columns.start - wanted_columns.start, wanted_columns.stop - columns.stop)
    )
    columns = range(columns.start - left, columns.stop + right)
    return [range(rows.start, min(max(rows.stop, wanted_rows.stop), rows.start + limit // len(columns))), columns]


def _grouped(keys: Iterable[Hashable]) -> list[list[int]]:
    """Return the positions of equal keys."""
    groups: dict[Hashable, list[int]] = {}
    for position, key in enumerate(keys):
        groups.setdefault(key, []).append(position)
    return list(groups.values())


@contextmanager
def _untiled(vae: Any) -> Iterator[None]:
    """Temporarily disable the VAE's tiling, because all its overlapping tiles would be saved for the backward pass."""
    switches = {name: getattr(vae, name) for name in ("use_tiling", "use_framewise_decoding") if hasattr(vae, name)}
    for name in switches:
        setattr(vae, name, False)
    try:
        yield
    finally:
        for name, value in switches.items():
            setattr(vae, name, value)


def person_of(photos_ND: Sequence[Sequence[float]] | NDArray[np.float32]) -> Tensor:
    """Return a person's unit embedding (D,): the normalized mean of their photos' embeddings (N, D)."""
    return F.normalize(torch.from_numpy(np.asarray(photos_ND, np.float32)).mean(0), dim=0)
