"""A differentiable comparison of a head's colours with their range in the person's photos.

A grid follows the head's position, size and tilt, and each of its cells has one mean colour. Lengths are in
eye-to-mouth distances, and colours are RGB from 0 to 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

_CELLS, _SAMPLES = 8, 4  # Along each side of the grid, and of a cell.
_HALF_WIDTH, _HALF_HEIGHT = 2.4, 2.6  # Around the point between the eyes.
_FACE_CELLS = np.s_[4:6, 3:5]  # The cheeks, the nose and the mouth.
_COLLAR_CELLS = np.s_[7, 2:6]
_MIN_MASK_WEIGHT = 0.7
_MIN_PHOTOS = 2
# A cell shows the same thing in all photos if it varies by less than this, or by less than twice as much as the face,
# which only the light changes. The other cells show the background or a changing hairstyle.
_SAME_COLOUR = 0.08


@dataclass(frozen=True)
class HeadColours:
    """The lowest and highest colours (3, 8, 8) of a person's photos, and the cells (8, 8) on which the photos agree."""

    lowest: Tensor
    highest: Tensor
    used: Tensor

    @classmethod
    def of(
        cls, photos: Iterable[tuple[NDArray[np.uint8], NDArray[np.uint8], NDArray[np.float32]]]
    ) -> HeadColours | None:
        """Measure photos, each given as RGB pixels (H, W, 3), the head's mask (H, W) and landmarks (5, 2) in pixels.

        Returns:
            None if no cell is visible in two photos.
        """
        measured = []
        for pixels, mask, landmarks in photos:
            picture = torch.from_numpy(np.dstack([pixels, mask])).permute(2, 0, 1)
            cells, visible = _cell_means(picture[None], landmarks[None])
            measured.append(cells.where(visible, torch.nan))
        if len(measured) < _MIN_PHOTOS:
            return None
        colours = torch.cat(measured)[:, :3]
        weights = torch.cat(measured)[:, 3]
        deviation = (colours - colours.nanmedian(0).values).abs().nanmean((0, 1))
        used = deviation <= max(_SAME_COLOUR, 2 * float(deviation[_FACE_CELLS].nanmean().nan_to_num()))
        used &= (weights.nanmean(0) > _MIN_MASK_WEIGHT) & (weights.isfinite().sum(0) >= _MIN_PHOTOS)
        used[_COLLAR_CELLS] = False
        return cls(colours.nan_to_num(1).amin(0), colours.nan_to_num(0).amax(0), used) if used.any() else None

    @classmethod
    def plain_grey(cls) -> HeadColours:
        """Return a range of one colour, for measuring time and memory without photos."""
        grey = torch.full((3, _CELLS, _CELLS), 0.5)
        return cls(grey, grey, grey[0].bool())

    def distance(self, pictures_NCHW: Tensor, landmarks_N52: NDArray[np.floating]) -> Tensor:
        """Return the mean distance of N heads (RGB, 0..255) from the range. Cells beyond the pictures do not count."""
        cells, visible = _cell_means(pictures_NCHW, landmarks_N52)
        excess = F.relu(self.lowest.to(cells.device) - cells) + F.relu(cells - self.highest.to(cells.device))
        counted = visible & self.used.to(cells.device)
        return (excess.mean(1, keepdim=True) * counted).sum() / counted.sum().clamp(min=1)


def head_box(landmarks_N52: NDArray[np.floating]) -> tuple[float, float, float, float]:
    """Return the box x1, y1, x2, y2, in pixels, that encloses these heads' grids. It may exceed the image."""
    points = _sample_points(landmarks_N52).reshape(-1, 2)
    return (*points.min(0).tolist(), *points.max(0).tolist())


def _sample_points(landmarks_N52: NDArray[np.floating]) -> NDArray[np.floating]:
    """Return the pixel positions (x, y) of each head's samples, as (N, rows, columns, 2)."""
    eyes = landmarks_N52[:, :2].mean(1)
    mouth = landmarks_N52[:, 3:].mean(1)
    down = (mouth - eyes)[:, None, None]
    right = down[..., ::-1] * [1, -1]
    steps = np.linspace(-1, 1, _CELLS * _SAMPLES)
    return np.asarray(
        eyes[:, None, None] + _HALF_WIDTH * steps[:, None] * right + _HALF_HEIGHT * steps[:, None, None] * down
    )


def _cell_means(pictures_NCHW: Tensor, landmarks_N52: NDArray[np.floating]) -> tuple[Tensor, Tensor]:
    """Return the cells' means (N, C, 8, 8) from 0 to 1, and whether each cell (N, 1, 8, 8) lies within its picture."""
    points = _sample_points(landmarks_N52)
    # Averaging first gives every pixel of a large head a gradient. Sampling alone would train a pattern of dots.
    spacing = np.linalg.norm(points[:, 0, 1] - points[:, 0, 0], axis=-1).max()
    factor = int(np.clip(round(spacing), 1, min(pictures_NCHW.shape[-2:])))
    reduced = F.avg_pool2d(pictures_NCHW.float(), factor) / 255
    size = factor * np.array([reduced.shape[3], reduced.shape[2]])
    grid = torch.from_numpy((2 * points + 1) / size - 1).float().to(reduced.device)
    samples = F.grid_sample(reduced, grid, padding_mode="border", align_corners=False)
    return F.avg_pool2d(samples, _SAMPLES), F.max_pool2d(grid.abs().amax(-1)[:, None], _SAMPLES) <= 1
