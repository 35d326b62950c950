"""Rendered images with ground-truth face boxes and landmarks, for training the face detector and recognisers."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from magicid.world.backdrops import draw_backdrops
from magicid.world.drawing import Floats
from magicid.world.language import ACTIONS, PLACES
from magicid.world.motion_paths import SCALE, photo_poses
from magicid.world.motion_paths import X as POSE_X
from magicid.world.renderer import draw, render_clips, render_scene, sample_people

PHOTO_SIZE = 96
FRAME_SIZE = 48
_CHUNK = 48


@dataclass(frozen=True)
class Stills:
    """N still images that each show one person.

    Attributes:
        images: uint8 RGB images (N, S, S, 3).
        boxes: Face boxes (N, 4) in pixels.
        landmarks: Face landmarks (N, 5, 2) in pixels.
        people: The index of the person in each image (N,).
    """

    images: NDArray[np.uint8]
    boxes: Floats
    landmarks: Floats
    people: NDArray[np.int64]

    def faces(self) -> Floats:
        """Return each image's face as seven (x, y) points: two box corners and five landmarks.

        The shape is (N, 1, 7, 2), because each of the N images has one face.
        """
        return np.concatenate([self.boxes.reshape(-1, 2, 2), self.landmarks], 1)[:, None]


@dataclass(frozen=True)
class FaceImages:
    """Clip frames (48 x 48 pixels) and photos (96 x 96 pixels) of the same set of people."""

    frames: Stills
    photos: Stills


def _paint(people: Floats, poses: Floats, backdrops: Floats) -> tuple[Floats, Floats, Floats]:
    """Draw N images of S x S pixels, each with one person in one pose in front of one background.

    Returns:
        The images (N, S, S, 3), face boxes (N, 4) and landmarks (N, 5, 2).
    """
    pictures, _, _, (_, boxes, landmarks) = draw(people, poses, backdrops)
    return pictures[:, 0].transpose(0, 2, 3, 1), boxes[:, 0], landmarks[:, 0]


def _apply_lighting(pictures: Floats, rng: np.random.Generator) -> NDArray[np.uint8]:
    count = len(pictures)
    light = rng.uniform(0.86, 1.06, (count, 1, 1, 1)) * (1 + rng.uniform(-0.05, 0.05, (count, 1, 1, 3)))
    return np.clip(pictures * light.astype(np.float32) + 0.5, 0, 255).astype(np.uint8)


def photo_stills(people: Floats, each: int, seed: int, size: int = PHOTO_SIZE) -> Stills:
    """Render ``each`` photos of every person, labelled with their face boxes and landmarks.

    ``people`` has one row of appearance parameters per person. The poses are nearly frontal, as in
    `renderer.render_photos`.
    """
    rng = np.random.default_rng([seed, 1])
    index = np.repeat(np.arange(len(people)), each)
    images = []
    boxes = []
    landmarks = []
    for start in range(0, len(index), _CHUNK):
        rows = index[start : start + _CHUNK]
        places = rng.integers(0, len(PLACES), len(rows))
        backdrops = draw_backdrops(places, rng.integers(0, 2**31, len(rows)), size)
        pictures, box, points = _paint(people[rows], photo_poses(len(rows), rng), backdrops)
        images.append(_apply_lighting(pictures, rng))
        boxes.append(box)
        landmarks.append(points)
    return Stills(np.concatenate(images), np.concatenate(boxes), np.concatenate(landmarks), index)


def frame_stills(people: Floats, clips: int, frames_per_clip: int, seed: int) -> Stills:
    """Render ``clips`` clips of every person, and return ``frames_per_clip`` random frames from each clip.

    ``people`` has one row of appearance parameters per person. Every clip has a random action, place and seed.
    """
    rng = np.random.default_rng([seed, 2])
    index = np.repeat(np.arange(len(people)), clips)
    images = []
    boxes = []
    landmarks = []
    for start in range(0, len(index), _CHUNK):
        rows = index[start : start + _CHUNK]
        actions, places = (rng.integers(0, n, len(rows)) for n in (len(ACTIONS), len(PLACES)))
        rendered = render_clips(people[rows], actions, places, rng.integers(0, 2**31, len(rows)))
        frame_indices = rng.permuted(np.tile(np.arange(rendered.frames.shape[1]), (len(rows), 1)), axis=1)[
            :, :frames_per_clip
        ]
        clip_indices = np.arange(len(rows))[:, None]
        images.append(rendered.frames[clip_indices, frame_indices].reshape(-1, *rendered.frames.shape[2:]))
        boxes.append(rendered.boxes[clip_indices, frame_indices].reshape(-1, 4))
        landmarks.append(rendered.landmarks[clip_indices, frame_indices].reshape(-1, 5, 2))
    person_indices = np.repeat(index, frames_per_clip)
    return Stills(np.concatenate(images), np.concatenate(boxes), np.concatenate(landmarks), person_indices)


def face_images(people: int, seed: int, *, clips: int, frames_per_clip: int, photos: int) -> FaceImages:
    """Render clip frames and photos of ``people`` random people. The result is determined by ``seed``."""
    parameters = sample_people(people, seed)
    return FaceImages(frame_stills(parameters, clips, frames_per_clip, seed), photo_stills(parameters, photos, seed))


@dataclass(frozen=True)
class FacePictures:
    """The detector's dataset: images with one face, two faces or no face.

    `kinds` maps each category to a list of images and a parallel list of labels. The label of an image with M faces has
    shape (M, 7, 2): two box corners and five landmarks per face.
    """

    kinds: dict[str, tuple[list[NDArray[np.uint8]], list[Floats]]]

    def draw(self, rng: np.random.Generator) -> tuple[NDArray[np.uint8], Floats]:
        """Sample an image and its face labels.

        The category `one_face` (clip frames) is chosen twice as often as each of the other categories.
        """
        names = list(self.kinds)
        weights = np.array([2.0 if name == "one_face" else 1.0 for name in names])
        images, faces = self.kinds[names[rng.choice(len(names), p=weights / weights.sum())]]
        row = int(rng.integers(len(images)))
        return images[row], faces[row]

    def draw_backdrop(self, rng: np.random.Generator) -> NDArray[np.uint8]:
        """Sample an image that contains no face."""
        images = self.kinds["no_face"][0]
        return images[int(rng.integers(len(images)))]


def _render_pair(pair: Floats, size: int, rng: np.random.Generator) -> tuple[NDArray[np.uint8], Floats]:
    """Draw the two people in `pair` side by side, and return the image and its face labels (2, 7, 2).

    Each face is labelled with seven (x, y) points: two box corners and five landmarks.
    """
    picture = draw_backdrops(rng.integers(0, len(PLACES), 1), rng.integers(0, 2**31, 1), size)
    poses = photo_poses(2, rng)
    faces = []
    for i in range(2):
        poses[i, 0, POSE_X] = (i + 0.5) / 2 + rng.uniform(-0.04, 0.04)
        poses[i, 0, SCALE] *= rng.uniform(0.65, 0.8)
        picture, box, points = _paint(pair[i : i + 1], poses[i : i + 1], picture)
        faces.append(np.concatenate([box.reshape(2, 2), points[0]]))
    return _apply_lighting(picture, rng)[0], np.stack(faces).astype(np.float32)


def picture_pool(people: int, seed: int) -> FacePictures:
    """Render a detector dataset from ``people`` random people.

    It contains three clip frames and one photo per person, ``people / 2`` images of two people, and ``people`` empty
    scenes.
    """
    parameters = sample_people(people, seed)
    rng = np.random.default_rng([seed, 3])
    frames = frame_stills(parameters, 1, 3, seed)
    photos = photo_stills(parameters, 1, seed)
    crowds = [
        _render_pair(parameters[[i, -1 - i]], FRAME_SIZE if i % 3 == 0 else PHOTO_SIZE, rng) for i in range(people // 2)
    ]
    scenes: list[NDArray[np.uint8]] = []
    for size in (FRAME_SIZE, PHOTO_SIZE):
        places = np.arange(people // 2) % len(PLACES)
        scenes += list(render_scene(places, rng.integers(0, 2**31, len(places)), size))
    no_faces: list[Floats] = [np.zeros((0, 7, 2), dtype=np.float32)] * len(scenes)
    return FacePictures(
        {
            "one_face": (list(frames.images), list(frames.faces())),
            "one_face_photos": (list(photos.images), list(photos.faces())),
            "two_faces": ([c[0] for c in crowds], [c[1] for c in crowds]),
            "no_face": (scenes, no_faces),
        }
    )
