"""The head movements on which the demo's video model is trained: one path per action, in a calm and a lively form.

The paths in `motion_paths` have a random phase, speed, position and size, which a model of five million parameters
cannot learn without smearing the face. These paths are about as slow as the face world's networks still recognise.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike, NDArray

from magicid.world.drawing import Floats
from magicid.world.language import ACTIONS
from magicid.world.motion_paths import EYES, GAZE, MOUTH, PITCH, POSE, ROLL, SCALE, SMILE, YAW, X, Y
from magicid.world.renderer import FRAMES, SIZE

_JOINING_FRAMES = 5
# The frame at which a calm clip comes to rest. A shorter head shake looks like a turn, so it is made smaller instead.
_RESTS_AT = dict.fromkeys(ACTIONS, 9) | {"nods": 8, "jumps": 8, "talks": 8, "shakes the head": FRAMES}


def simple_path(action: int, calm: bool) -> Floats:
    """Return the head pose in every frame of `action`, an index into `ACTIONS`, as float32 (FRAMES, len(POSE)).

    A `calm` clip comes to rest before its end, because preference pairs need clips of one prompt that differ in how
    much they move. A second, smaller movement would double the number of poses that the model has to learn.
    """
    time = np.minimum(np.arange(FRAMES), _RESTS_AT[ACTIONS[action]] if calm else FRAMES) / (FRAMES - 1)
    # A period of eight frames is two latent frames, so the last latent frame repeats an earlier one.
    swing = -np.cos(3 * np.pi * time)
    hop = np.abs(np.sin(1.5 * np.pi * time))
    turn = -np.cos(np.pi * time)
    beat = -np.cos(6 * np.pi * time)
    movements: dict[str, dict[int, ArrayLike]] = {
        "nods": {PITCH: 0.85 * swing},
        "shakes the head": {YAW: (0.58 if calm else 0.75) * swing},
        "walks across": {X: 0.25 + 0.5 * time, YAW: 0.4, GAZE: 0.5, SCALE: 0.96},
        "jumps": {Y: 0.6 - np.round(12 * hop) / SIZE, SCALE: 0.96},
        "turns around": {YAW: 0.85 * turn, GAZE: 0.6 * turn},
        "leans in": {SCALE: 1.12 + 0.24 * turn, PITCH: 0.1 + 0.1 * turn, Y: 0.495 + 0.025 * turn},
        "talks": {MOUTH: (1 + beat) / 2, PITCH: 0.1 * beat, Y: 0.49 + 0.016 * beat, SMILE: 0.3},
        "tilts the head": {ROLL: -0.35 * np.cos(2 * np.pi * time)},
    }
    poses = np.zeros((FRAMES, len(POSE)), np.float32)
    poses[:, [X, Y, SCALE, EYES, SMILE]] = 0.5, 0.49, 1.05, 1.0, 0.6
    for column, values in movements[ACTIONS[action]].items():
        poses[:, column] = values
    return poses


def simple_paths(actions: NDArray[np.int64], rng: np.random.Generator) -> Floats:
    """Return the poses (B, FRAMES, len(POSE)) of B actions, about half of which are calm."""
    return np.stack([simple_path(action, calm=rng.random() < 0.5) for action in actions])


def starting_from(first_pose: Floats, path: Floats) -> Floats:
    """Return poses (F, len(POSE)) that begin at `first_pose` (len(POSE),) and join `path` within five frames."""
    remaining = np.clip(1 - np.arange(len(path), dtype=np.float32) / _JOINING_FRAMES, 0, 1)[:, None]
    return remaining * first_pose + (1 - remaining) * path
