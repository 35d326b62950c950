"""Renders clips and photos of synthetic cartoon people (the face world), with ground-truth optical flow and labels."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from magicid.world.backdrops import draw_backdrops
from magicid.world.drawing import Floats, Painter, layer_flow
from magicid.world.face import LAYERS, draw_people, face_boxes, face_landmarks, head_frame
from magicid.world.language import ACTIONS, PLACES, STILL
from magicid.world.motion_paths import POSE, SCALE, clip_poses, photo_poses
from magicid.world.motion_paths import X as POSE_X
from magicid.world.motion_paths import Y as POSE_Y
from magicid.world.people import PARAMETERS, looks, sample_people

__all__ = [
    "PARAMETERS",
    "POSE",
    "RenderedClips",
    "draw",
    "photo_places",
    "render_clips",
    "render_crowd",
    "render_photos",
    "render_scene",
    "sample_people",
]

FRAMES = 13
SIZE = 48
FPS = 8
_PHOTO_STREAM = 505  # Mixed into photo seeds to keep their random stream separate from that of clips.
_CHUNK = 8  # Clips per rendering batch, few enough for the working set to fit in the CPU cache.


@dataclass
class RenderedClips:
    """A batch of rendered clips with their ground truth.

    Attributes:
        frames: uint8 RGB frames (B, F, H, W, 3).
        flow: float32 optical flow (B, F-1, H, W, 2) from frame t to t+1, as (x, y) in pixels. It follows the surface
            that is visible at each pixel of frame t.
        flow_valid: A bool mask (B, F-1, H, W), true where the pixel is inside frame t+1 and not occluded there.
        pose: float32 head poses (B, F, K) with the K columns in ``POSE``. Here x and y are in pixels.
        boxes: float32 face boxes (B, F, 4) as (x1, y1, x2, y2) in pixels, excluding the hair.
        landmarks: float32 landmarks (B, F, 5, 2) in pixels: left eye, right eye, nose, left mouth corner and right
            mouth corner, as seen by the viewer.
        actions: int64 indices (B,) into ``ACTIONS``, where -1 means no action.
        places: int64 indices (B,) into ``PLACES``.
    """

    frames: NDArray[np.uint8]
    flow: NDArray[np.float32]
    flow_valid: NDArray[np.bool_]
    pose: NDArray[np.float32]
    boxes: NDArray[np.float32]
    landmarks: NDArray[np.float32]
    actions: NDArray[np.int64]
    places: NDArray[np.int64]


def _checked_indices(values: ArrayLike, name: str, low: int, high: int, count: int | None) -> NDArray[np.int64]:
    out = np.asarray(values, np.int64).reshape(-1)
    if count is not None and len(out) != count:
        raise ValueError(f"{name} has {len(out)} entries, expected {count}")
    if len(out) and (out.min() < low or out.max() >= high):
        raise ValueError(f"{name} must be in {low}..{high - 1}")
    return out


def _checked_people(values: ArrayLike) -> NDArray[np.float32]:
    out = np.atleast_2d(np.asarray(values, np.float32))
    if out.ndim != 2 or out.shape[1] != len(PARAMETERS):
        raise ValueError(f"people must be (B, {len(PARAMETERS)}), got {out.shape}")
    if not (np.isfinite(out).all() and (out >= 0).all() and (out <= 1).all()):
        raise ValueError("identity parameters must be in 0..1")
    return out


def _to_uint8(pictures: Floats) -> NDArray[np.uint8]:
    return np.clip(pictures + np.float32(0.5), 0, 255).astype(np.uint8)


def draw(
    people: Floats, poses: Floats, backdrops: Floats
) -> tuple[Floats, NDArray[np.uint8], Floats, tuple[Floats, ...]]:
    """Draw B clips of F frames, each with one person in front of one background.

    Args:
        people: Appearance parameters, with one row per clip and the columns in ``PARAMETERS``.
        poses: The head pose in every frame (B, F, K), with the K columns in ``POSE``.
        backdrops: The backgrounds (B, H, W, 3).

    Returns:
        Four values. The first is the images (B, F, 3, H, W). The second is the index of each pixel's topmost drawing
        layer (B, F, H, W). The third is the affine maps (B, F, L, 2, 3) that position the L layers on the screen. The
        fourth is a tuple of the ground-truth poses, face boxes and landmarks in pixels.
    """
    batch, frames, _ = poses.shape
    size = backdrops.shape[1]
    appearance = looks(people).repeat(frames)
    pose = poses.reshape(batch * frames, -1)
    painter = Painter(np.repeat(backdrops, frames, axis=0))
    maps = draw_people(painter, appearance, pose, size)
    true_pose = pose.copy()
    true_pose[:, POSE_X], true_pose[:, POSE_Y], _ = head_frame(pose, size)
    truth = (true_pose, face_boxes(appearance, pose, maps, size), face_landmarks(appearance, maps))
    batch_shape = (batch, frames)
    return (
        painter.pictures().reshape(*batch_shape, 3, size, size),
        painter.layers().reshape(*batch_shape, size, size),
        maps.reshape(*batch_shape, len(LAYERS), 2, 3),
        tuple(part.reshape(*batch_shape, *part.shape[1:]) for part in truth),
    )


def render_clips(
    people: ArrayLike,
    actions: ArrayLike,
    places: ArrayLike,
    seeds: ArrayLike,
    *,
    frames: int = FRAMES,
    size: int = SIZE,
    poses: Floats | None = None,
) -> RenderedClips:
    """Render one clip for each person, with the given action and place.

    Args:
        people: Appearance parameters in 0..1, with one row for each of B people and the columns in ``PARAMETERS``.
        actions: Indices (B,) into ``ACTIONS``, or -1 for no action.
        places: Indices (B,) into ``PLACES``.
        seeds: One seed per clip (B,). It determines the motion's speed, phase and starting pose, as well as the
            background details and the lighting.
        frames: The number of frames F at 8 fps, normally of the form 4k + 1.
        size: The frame height and width in pixels.
        poses: Head poses (B, F, K) with the K columns in ``POSE``, which replace the actions' random paths.

    Raises:
        ValueError: The arguments differ in length, or a value is out of range.
    """
    parameters = _checked_people(people)
    batch = len(parameters)
    action_ids = _checked_indices(actions, "actions", STILL, len(ACTIONS), batch)
    place_ids = _checked_indices(places, "places", 0, len(PLACES), batch)
    clip_seeds = _checked_indices(seeds, "seeds", 0, 2**62, batch)
    shape = (batch, frames, size, size)
    clips = RenderedClips(
        frames=np.empty((*shape, 3), np.uint8),
        flow=np.empty((batch, max(frames - 1, 0), size, size, 2), np.float32),
        flow_valid=np.empty((batch, max(frames - 1, 0), size, size), bool),
        pose=np.empty((batch, frames, len(POSE)), np.float32),
        boxes=np.empty((batch, frames, 4), np.float32),
        landmarks=np.empty((batch, frames, 5, 2), np.float32),
        actions=action_ids,
        places=place_ids,
    )
    for start in range(0, batch, _CHUNK):
        chunk = slice(start, start + _CHUNK)
        paths = clip_poses(action_ids[chunk], clip_seeds[chunk], frames) if poses is None else poses[chunk]
        backdrops = draw_backdrops(place_ids[chunk], clip_seeds[chunk], size)
        pictures, layers, maps, truth = draw(parameters[chunk], paths, backdrops)
        light = np.array(
            [np.random.default_rng([int(s), 404]).uniform(0.94, 1.04) for s in clip_seeds[chunk]], np.float32
        )
        clips.frames[chunk] = _to_uint8(pictures * light[:, None, None, None, None]).transpose(0, 1, 3, 4, 2)
        clips.pose[chunk], clips.boxes[chunk], clips.landmarks[chunk] = truth
        clips.flow[chunk], clips.flow_valid[chunk] = layer_flow(layers, maps)
    return clips


def render_photos(person: ArrayLike, n: int, seed: int, *, size: int = 96) -> NDArray[np.uint8]:
    """Render ``n`` nearly frontal photos of one person as uint8 RGB (n, size, size, 3).

    ``person`` is a vector of appearance parameters, such as one row from `sample_people`. The photos vary in pose,
    place and lighting. The head fills the same fraction of the image as it does in clips.
    """
    rng = np.random.default_rng([seed, _PHOTO_STREAM])
    parameters = np.repeat(_checked_people(person), n, axis=0)
    places = _photo_places(n, rng)
    backdrops = draw_backdrops(places, rng.integers(0, 2**31, n), size)
    pictures, _, _, _ = draw(parameters, photo_poses(n, rng), backdrops)
    light = rng.uniform(0.86, 1.06, (n, 1, 1, 1, 1)) * (1 + rng.uniform(-0.05, 0.05, (n, 1, 3, 1, 1)))
    return np.ascontiguousarray(_to_uint8(pictures * light)[:, 0].transpose(0, 2, 3, 1))


def photo_places(n: int, seed: int) -> NDArray[np.int64]:
    """Return the place shown in each photo that `render_photos` draws for this ``n`` and ``seed``.

    Each place is an index into ``PLACES``.
    """
    return _photo_places(n, np.random.default_rng([seed, _PHOTO_STREAM]))


def _photo_places(n: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Choose a place for each of ``n`` photos. No place repeats until all have been used."""
    return (rng.permutation(len(PLACES))[np.arange(n) % len(PLACES)]).astype(np.int64)


def render_scene(places: ArrayLike, seeds: ArrayLike, size: int = SIZE) -> NDArray[np.uint8]:
    """Render backgrounds without people, as uint8 RGB (B, size, size, 3)."""
    place_ids = _checked_indices(places, "places", 0, len(PLACES), None)
    return _to_uint8(draw_backdrops(place_ids, _checked_indices(seeds, "seeds", 0, 2**62, len(place_ids)), size))


def render_crowd(people: ArrayLike, place: int, seed: int, *, size: int = 96) -> NDArray[np.uint8]:
    """Render one uint8 RGB image (size, size, 3) that shows one or more people side by side.

    ``people`` has one row of appearance parameters per person.
    """
    parameters = _checked_people(people)
    count = len(parameters)
    rng = np.random.default_rng([seed, 606])
    picture = draw_backdrops(np.array([place]), np.array([seed]), size)
    poses = photo_poses(count, rng)
    for i in range(count):
        poses[i, 0, POSE_X] = (i + 0.5) / count + rng.uniform(-0.02, 0.02)
        poses[i, 0, SCALE] *= min(1.0, 1.5 / count)
        picture = draw(parameters[i : i + 1], poses[i : i + 1], picture)[0][:, 0].transpose(0, 2, 3, 1)
    return _to_uint8(picture)[0]
