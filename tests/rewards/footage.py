"""Clips made from real photographs, with acting, camera moves, flicker and cuts, and a flow model for them."""

from __future__ import annotations

import functools

import cv2
import numpy as np
import torch

from magicid.evaluation.metrics.motion import dis_flow
from tests.real_faces import photo

FRAMES = 7
SIDE = 160


class DisFlow(torch.nn.Linear):
    """OpenCV's DIS flow with RAFT's interface, because no package carries RAFT's published weights."""

    def __init__(self) -> None:
        super().__init__(1, 1)

    def forward(self, first, second, num_flow_updates):
        pairs = torch.stack([first, second], dim=1).add(1).mul(127.5).round().byte().permute(0, 1, 3, 4, 2)
        return [torch.from_numpy(np.concatenate([dis_flow(pair.numpy()) for pair in pairs])).permute(0, 3, 1, 2)]


def shot(name, *, nod=0.0, smile=0.0, pan=0.0, zoom=0.0, roll=0.0, shake=0.0, flicker=0.0) -> np.ndarray:
    """Film a close-up of a photograph. Lengths are in pixels and, like `zoom` and `roll` (radians), per frame."""
    image = cv2.resize(photo(name), (SIDE * 5 // 4, SIDE * 3 // 2), interpolation=cv2.INTER_AREA)
    random = np.random.default_rng(0)
    y, x = np.mgrid[:SIDE, :SIDE] - SIDE / 2
    frames = []
    for time in np.arange(FRAMES) - FRAMES // 2:
        seen = (x + 1j * y) * np.exp((1j * roll - zoom) * time) + pan * time + shake * complex(*random.normal(size=2))
        head = np.exp(-((np.abs(seen) / (0.36 * SIDE)) ** 6))
        mouth = np.exp(-((np.abs(seen - 0.15j * SIDE) / (0.16 * SIDE)) ** 2))
        seen += time * (1j * nod * head + 1j * smile * mouth) + complex(0.625, 0.66) * SIDE
        frame = cv2.remap(image, seen.real.astype(np.float32), seen.imag.astype(np.float32), cv2.INTER_CUBIC)
        frames.append(frame * (1 + flicker * (-1.0) ** time) + random.normal(0, 1.5, frame.shape))
    return np.stack(frames).round().clip(0, 255).astype(np.uint8)


def tracking_shot(name, speed=2) -> np.ndarray:
    """Keep a person's head and shoulders in the middle of the frame while a wall of photographs passes behind."""
    wall = np.vstack([np.hstack([cv2.resize(photo(n), (SIDE // 2, SIDE // 2)) for n in row]) for row in ("cdc", "dcd")])
    y, x = np.mgrid[:SIDE, :SIDE] / SIDE
    person = (np.hypot((x - 0.5) / 0.27, (y - 0.48) / 0.38) < 1) | (np.hypot((x - 0.5) / 0.45, (y - 1) / 0.2) < 1)
    still = shot(name)[0]
    return np.stack([np.where(person[..., None], still, wall[:, speed * t :][:, :SIDE]) for t in range(FRAMES)])


@functools.cache
def acted(name) -> dict[str, np.ndarray]:
    """Return clips in which the person moves."""
    return {
        "smile": shot(name, smile=1.5),
        "nod": shot(name, nod=1.0),
        "fast nod": shot(name, nod=5.0),
        "nod in a pan": shot(name, nod=1.0, pan=2.0),
        "nod with flicker": shot(name, nod=1.0, flicker=0.15),
        "tracking shot": tracking_shot(name),
    }


@functools.cache
def frozen(name) -> dict[str, np.ndarray]:
    """Return clips in which the person is frozen, although the picture changes."""
    return {
        "slow pan": shot(name, pan=0.4),
        "fast pan": shot(name, pan=5.0),
        "zoom": shot(name, zoom=0.02),
        "roll": shot(name, roll=0.02),
        "shake": shot(name, shake=2.0),
        "flicker": shot(name, flicker=0.15),
        "pan with flicker": shot(name, pan=1.3, flicker=0.15),
        "cut": np.concatenate([shot(name)[:3], shot("b1")[3:]]),
    }
