"""A classifier that predicts a clip's action and place. It is used only for evaluation, never as a reward.

The clips come from the face world, a synthetic dataset in which a cartoon person does one of eight actions in one of
eight places.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from magicid.world.networks import SmallNetwork, scaled


def _conv(inputs: int, outputs: int, kernel: tuple[int, int, int], stride: tuple[int, int, int]) -> nn.Sequential:
    padding = tuple(k // 2 for k in kernel)
    return nn.Sequential(
        nn.Conv3d(inputs, outputs, kernel, stride, padding, bias=False),  # type: ignore[arg-type]
        nn.BatchNorm3d(outputs),
        nn.ReLU(inplace=True),
    )


class ActionPlaceClassifier(SmallNetwork):
    """A small 3D convolutional network that predicts a clip's action and place (its background scene).

    It expects clips of 13 frames of 48 x 48 pixels.

    Args:
        actions: The number of action classes.
        places: The number of place classes.
        width: The number of channels in the first layer.
    """

    architecture = "action_place_3d"

    def __init__(self, actions: int = 8, places: int = 8, width: int = 24) -> None:
        super().__init__(actions=actions, places=places, width=width)
        self.trunk = nn.Sequential(
            _conv(3, width, (3, 5, 5), (1, 2, 2)),
            _conv(width, 2 * width, (3, 3, 3), (1, 2, 2)),
            _conv(2 * width, 3 * width, (3, 3, 3), (2, 2, 2)),
            _conv(3 * width, 4 * width, (3, 3, 3), (2, 1, 1)),
        )
        self.dropout = nn.Dropout(0.2)
        # The action depends on where and when a feature fires, so pooling keeps a coarse grid (4 x 6 x 6 to 4 x 3 x 3).
        self.pool = nn.AdaptiveAvgPool3d((4, 3, 3))
        self.action = nn.Linear(4 * width * 36, actions)
        self.place = nn.Linear(4 * width, places)

    def forward(self, clips_BCFHW: Tensor) -> tuple[Tensor, Tensor]:
        """Return action logits (B, 8) and place logits (B, 8) for clips (B, 3, F, H, W) in -1..1."""
        features = self.dropout(self.trunk(clips_BCFHW))
        return self.action(self.pool(features).flatten(1)), self.place(features.mean((2, 3, 4)))

    @torch.no_grad()
    def predict(
        self, frames_BFHWC: NDArray[np.uint8], batch: int = 32
    ) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return the action probabilities (B, 8) and the place probabilities (B, 8) of B clips.

        The columns are in the order of `ACTIONS` and `PLACES` in `magicid.world.language`.

        Args:
            frames_BFHWC: uint8 RGB clips (B, F, H, W, 3).
            batch: The number of clips per forward pass.
        """
        self.eval()
        device = next(self.parameters()).device
        actions = []
        places = []
        for start in range(0, len(frames_BFHWC), batch):
            action, place = self(to_input(frames_BFHWC[start : start + batch]).to(device))
            actions.append(action.softmax(-1).cpu().numpy())
            places.append(place.softmax(-1).cpu().numpy())
        return np.concatenate(actions), np.concatenate(places)


def to_input(frames_BFHWC: NDArray[np.uint8]) -> Tensor:
    """Convert uint8 clips (B, F, H, W, 3) to a float32 tensor (B, 3, F, H, W) in -1..1."""
    return scaled(frames_BFHWC).contiguous()
