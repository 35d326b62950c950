"""Code shared by the face world's custom networks: input scaling, a convolution block, saving and loading.

The face world is a synthetic dataset of cartoon people, with tiny models that run on a CPU.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file
from torch import Tensor, nn


class SmallNetwork(nn.Module):
    """Base class for networks whose constructor arguments are saved in a config.json next to the weights."""

    architecture: str

    def __init__(self, **sizes: int) -> None:
        super().__init__()
        self.config = {"architecture": self.architecture, **sizes}

    def save_pretrained(self, folder: Path) -> None:
        """Write model.safetensors (float16) and config.json into ``folder``."""
        save_network(self, self.config, folder)

    @classmethod
    def from_pretrained(cls, folder: str | Path, device: str = "cpu") -> Self:
        """Load a network from a folder written by `save_pretrained`. Raise FileNotFoundError if a file is missing."""
        folder = Path(folder)
        config = json.loads((folder / "config.json").read_text())
        model = cls(**{name: size for name, size in config.items() if name != "architecture"})
        model.load_state_dict(load_file(str(folder / "model.safetensors")))
        return model.to(device).eval()


def save_network(network: nn.Module, config: dict[str, Any], folder: Path) -> None:
    """Write model.safetensors (float16) and config.json into ``folder``."""
    state = {k: v.half() if v.is_floating_point() else v for k, v in network.state_dict().items()}
    save_file({k: v.cpu().contiguous() for k, v in state.items()}, str(folder / "model.safetensors"))
    (folder / "config.json").write_text(json.dumps(config, indent=1) + "\n")


def conv(inputs: int, outputs: int, stride: int = 1, kernel: int = 3) -> nn.Sequential:
    """Build a 2D convolution followed by batch normalization and ReLU."""
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False),
        nn.BatchNorm2d(outputs),
        nn.ReLU(inplace=True),
    )


def scaled(pictures: NDArray[np.uint8]) -> Tensor:
    """Convert uint8 images (N, H, W, 3) or clips (N, F, H, W, 3) to a float32 tensor (N, 3, ...) in -1..1."""
    return torch.from_numpy(np.ascontiguousarray(pictures)).movedim(-1, 1).float().div(127.5).sub(1)
