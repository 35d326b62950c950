"""The photographs that scikit-image ships. Its own reader fails if the environment's path has brackets."""

from importlib import resources

import numpy as np
from PIL import Image


def sample_picture(name: str) -> np.ndarray:
    """Return "astronaut", "chelsea" (a cat) or "coffee" as a uint8 RGB image (H, W, 3)."""
    with (resources.files("skimage") / "data" / f"{name}.png").open("rb") as file:
        return np.array(Image.open(file).convert("RGB"))
