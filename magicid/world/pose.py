"""A small network that estimates the head pose in a frame of a cartoon clip. It is used only for evaluation."""

from __future__ import annotations

from typing import Any

import cv2
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from magicid.world._pose_scale import MEAN, SPREAD
from magicid.world.face import HEAD
from magicid.world.motion_paths import PITCH, ROLL, SCALE, YAW, X, Y
from magicid.world.networks import SmallNetwork, conv, scaled

SIDE = 48
TARGETS = ("x", "y", "yaw", "pitch", "roll", "log_scale")


class HeadPose(SmallNetwork):
    """Predicts head poses (N, 6) from frames (N, 3, 48, 48) in -1..1.

    The outputs are x and y as fractions of the frame width, yaw, pitch, roll in radians, and the log of the scale.

    Args:
        width: The number of channels in the first layer.
    """

    architecture = "head_pose"

    def __init__(self, width: int = 24) -> None:
        super().__init__(width=width)
        self.trunk = nn.Sequential(
            conv(3, width, 2, kernel=5),
            conv(width, 2 * width, 2),
            conv(2 * width, 2 * width),
            conv(2 * width, 4 * width, 2),
        )
        self.narrow = conv(4 * width, 32)
        self.head = nn.Sequential(nn.Linear(32 * 36, 128), nn.ReLU(inplace=True), nn.Linear(128, len(TARGETS)))

    def forward(self, frames: Tensor) -> Tensor:
        raw = self.head(self.narrow(self.trunk(frames)).flatten(1))
        return raw * SPREAD.to(raw) + MEAN.to(raw)

    @torch.no_grad()
    def poses(self, frames: NDArray[np.uint8], batch: int = 512) -> NDArray[np.float32]:
        """Estimate the head pose (B, F, 6) in every frame of clips (B, F, H, W, 3).

        The six values are x and y in units of half the head's height, yaw, pitch, roll in radians, and the log of the
        scale. The head motion metric expects these units.
        """
        self.eval()
        device = next(self.parameters()).device
        shape = frames.shape[:2]
        images = frames.reshape(-1, *frames.shape[2:])
        if images.shape[1:3] != (SIDE, SIDE):
            images = np.stack([cv2.resize(image, (SIDE, SIDE), interpolation=cv2.INTER_AREA) for image in images])
        parts = [self(scaled(images[i : i + batch]).to(device)).float().cpu() for i in range(0, len(images), batch)]
        return in_heads(torch.cat(parts).numpy().reshape(*shape, len(TARGETS)))


def targets(pose: NDArray[np.floating[Any]], size: int = SIDE) -> NDArray[np.float32]:
    """Convert the renderer's ground-truth poses to the six values (..., 6) that the pose network learns to predict.

    The last axis of `pose` has the columns in `motion_paths.POSE`, with x and y in pixels. The result holds x / size, y
    / size, yaw, pitch, roll and log(scale).
    """
    columns = [pose[..., X] / size, pose[..., Y] / size, pose[..., YAW], pose[..., PITCH], pose[..., ROLL]]
    return np.stack([*columns, np.log(pose[..., SCALE])], -1).astype(np.float32)


def in_heads(found: NDArray[np.floating[Any]]) -> NDArray[np.float32]:
    """Rescale x and y in poses (B, F, 6) from fractions of the frame width to units of half the head's height.

    The head's height is averaged over the frames of each clip.
    """
    unit = HEAD * np.exp(found[..., 5].mean(1, keepdims=True))[..., None]
    return np.concatenate([found[..., :2] / unit, found[..., 2:]], -1).astype(np.float32)
