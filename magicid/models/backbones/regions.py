"""Tracks detected faces through a clip, and assigns video tokens to each person's head and body."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.floating[Any]]

HEAD = 1.0  # The radius of a head around the face's centre, in face widths and heights. It includes the hair and neck.
BODY = 1.5  # Half the width of a body, in face widths.


@dataclass(frozen=True)
class Grid:
    """The grid of a clip's video tokens.

    Attributes:
        frames, rows, columns: the grid's size. Tokens are numbered in row-major order, frame by frame.
        temporal: the number of video frames per token. The first frame has its own tokens.
        pixels: the side length of the square that a token covers, in pixels.
    """

    frames: int
    rows: int
    columns: int
    temporal: int
    pixels: int

    def __len__(self) -> int:
        return self.frames * self.rows * self.columns


def follow(found: Sequence[Floats], count: int, before: Floats | None = None) -> NDArray[np.int64] | None:
    """Track `count` people through a clip by matching the faces detected in consecutive frames.

    People are numbered from left to right in the first frame that shows them all.

    Args:
        found: for each of the F frames, the detected faces as rows of x1, y1, x2, y2 and score.
        before: boxes (count, F, 4) from an earlier detection in the same clip, so that people keep their numbers.

    Returns:
        An array (count, F) with the index of each person's face in each frame's `found`, or -1 where the person is not
        visible. The result is None if no frame shows `count` faces.
    """
    from scipy.optimize import linear_sum_assignment

    best = [np.argsort(-boxes[:, 4], kind="stable")[:count] for boxes in found]
    first = next((number for number, faces in enumerate(best) if len(faces) == count), None)
    if first is None:
        return None
    last = _centres(found[first][best[first]])
    last = last[np.argsort(last[:, 0])] if before is None else _centres(before[:, first])
    seen = np.full((count, len(found)), -1)
    for number in range(first, len(found)):
        middles = _centres(found[number][best[number]])
        people, faces = linear_sum_assignment(np.linalg.norm(last[:, None] - middles[None], axis=-1))
        seen[people, number] = best[number][faces]
        last[people] = middles[faces]
    return seen


def boxes_of(found: Sequence[Floats], seen: NDArray[np.int64]) -> Floats:
    """Return each person's face box in each frame, as (people, frames, 4).

    `found` holds each frame's detected boxes, and `seen` holds the indices into them that `follow` returns. Where a
    person is not visible, their box is interpolated linearly.
    """
    tracks = []
    for person in seen:
        visible_frames = np.flatnonzero(person >= 0).tolist()
        boxes = np.stack([found[frame][person[frame], :4] for frame in visible_frames])
        tracks.append(np.stack([np.interp(np.arange(len(found)), visible_frames, side) for side in boxes.T], 1))
    return np.stack(tracks)


def regions(tracks: Floats, grid: Grid) -> NDArray[np.int64]:
    """Return the owner of each video token: 0 for the background, or the person's number, counted from 1.

    `tracks` (people, frames, 4) holds the face boxes in pixels. A person's region covers their head and the body below
    it.

    A token in two people's regions goes to the nearer person, with distances measured in units of each person's face
    size. Heads take priority over bodies.
    """
    reach = [(max(0, grid.temporal * (f - 1) + 1), grid.temporal * f + 1) for f in range(grid.frames)]
    boxes = np.stack([tracks[:, start:end].mean(1) for start, end in reach], 1)[..., None, None]  # (K, F', 4, 1, 1)
    x1, y1, x2, y2 = (boxes[:, :, side] for side in range(4))
    x = grid.pixels * (np.arange(grid.columns) + 0.5)
    y = grid.pixels * (np.arange(grid.rows)[:, None] + 0.5)
    beside = np.abs(x - (x1 + x2) / 2) / (x2 - x1)
    below = (y - (y1 + y2) / 2) / (y2 - y1)
    head = np.hypot(beside, below) / HEAD
    body = beside / BODY
    distance = np.where(
        head <= 1, head, np.where((below > 0) & (body <= 1), 1 + body, np.inf)
    )  # (K, F', rows, columns)
    nearest = distance.argmin(0)
    return np.where(np.isfinite(distance.min(0)), nearest + 1, 0).reshape(-1)


def _centres(boxes: Floats) -> Floats:
    return (boxes[:, :2] + boxes[:, 2:4]) / 2
