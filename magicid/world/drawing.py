"""Paints anti-aliased shapes into a batch of images and computes the optical flow of their movement.

A shape is defined by a signed distance function, which is negative inside it. A drawn person consists of flat 2D
layers. Each layer has its own coordinate system and an affine map from those coordinates to screen pixels.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

type Floats = NDArray[np.floating[Any]]


def affine(
    centre_x: Floats, centre_y: Floats, scale: Floats, roll: Floats, dx: Floats, dy: Floats, ax: Floats, ay: Floats
) -> Floats:
    """Build N affine maps (N, 2, 3) from a layer's coordinates to screen pixels. Each argument has shape (N,).

    Each map stretches by (ax, ay), shifts by (dx, dy), rotates by `roll`, scales by `scale` and moves the origin to
    (centre_x, centre_y), in that order.
    """
    cos = np.cos(roll) * scale
    sin = np.sin(roll) * scale
    out = np.empty((len(scale), 2, 3), np.float32)
    out[:, 0, 0] = cos * ax
    out[:, 0, 1] = -sin * ay
    out[:, 1, 0] = sin * ax
    out[:, 1, 1] = cos * ay
    out[:, 0, 2] = centre_x + cos * dx - sin * dy
    out[:, 1, 2] = centre_y + sin * dx + cos * dy
    return out


def inverse(maps: Floats) -> Floats:
    """Invert affine maps of shape (..., 2, 3)."""
    a = maps[..., 0, 0]
    b = maps[..., 0, 1]
    c = maps[..., 1, 0]
    d = maps[..., 1, 1]
    x = maps[..., 0, 2]
    y = maps[..., 1, 2]
    det = a * d - b * c
    out = np.empty_like(maps)
    out[..., 0, 0] = d / det
    out[..., 0, 1] = -b / det
    out[..., 1, 0] = -c / det
    out[..., 1, 1] = a / det
    out[..., 0, 2] = -(d * x - b * y) / det
    out[..., 1, 2] = (c * x - a * y) / det
    return out


def col(values: Floats) -> Floats:
    """Reshape one value per image from (N,) to (N, 1, 1), so that it broadcasts over that image's pixels."""
    return values[:, None, None]


def ellipse(x: Floats, y: Floats, rx: Floats | float, ry: Floats | float) -> Floats:
    """Return the approximate signed distance from (x, y) to an ellipse at the origin with radii `rx` and `ry`.

    The result is a first-order approximation in the units of `x` and `y`. It is negative inside the ellipse.
    """
    qx = x / rx
    qy = y / ry
    k0 = np.sqrt(qx * qx + qy * qy)
    qx /= rx
    qy /= ry
    k1 = np.sqrt(qx * qx + qy * qy) + np.float32(1e-6)
    return k0 * (k0 - 1) / k1


def box(x: Floats, y: Floats, rx: Floats | float, ry: Floats | float, radius: Floats | float) -> Floats:
    """Return the signed distance to a rounded box centred at the origin, with half-width rx and half-height ry."""
    qx = np.abs(x) - rx + radius
    qy = np.abs(y) - ry + radius
    outside = np.hypot(np.maximum(qx, 0), np.maximum(qy, 0))
    return outside + np.minimum(np.maximum(qx, qy), 0) - radius


class Painter:
    """Composites shapes back to front into images (N, H, W, 3) and records the topmost layer of each pixel.

    For speed, each shape is evaluated only in a window around it, and colours are stored as planes (3, N * H * W).
    """

    def __init__(self, pictures_NHWC: Floats) -> None:
        self.count, self.height, self.width, _ = pictures_NHWC.shape
        self._planes = np.ascontiguousarray(pictures_NHWC.reshape(-1, 3).T)
        self._layers = np.zeros(self._planes.shape[1], np.uint8)
        self._current_window: Window | None = None

    def window(self, maps: Floats, left: Floats, top: Floats, right: Floats, bottom: Floats) -> Window:
        """Select the pixels that cover a rectangle in each of the N images, and return them for painting.

        The rectangle's four edges each have shape (N,) and are given in a drawing layer's coordinates. `maps` (N, 2, 3)
        transforms those coordinates to pixels.
        """
        self._flush()
        cx = (left + right) / 2
        cy = (top + bottom) / 2
        hx = (right - left) / 2
        hy = (bottom - top) / 2
        mx = maps[:, 0, 0] * cx + maps[:, 0, 1] * cy + maps[:, 0, 2]
        my = maps[:, 1, 0] * cx + maps[:, 1, 1] * cy + maps[:, 1, 2]
        ex = np.abs(maps[:, 0, 0]) * hx + np.abs(maps[:, 0, 1]) * hy + 1.0
        ey = np.abs(maps[:, 1, 0]) * hx + np.abs(maps[:, 1, 1]) * hy + 1.0
        # Parts outside the frame need no pixels.
        x0 = np.clip(np.floor(mx - ex), 0, self.width)
        x1 = np.clip(np.ceil(mx + ex), 0, self.width)
        y0 = np.clip(np.floor(my - ey), 0, self.height)
        y1 = np.clip(np.ceil(my + ey), 0, self.height)
        w = max(int((x1 - x0).max()), 1)
        h = max(int((y1 - y0).max()), 1)
        xs = np.minimum(x0, self.width - w).astype(np.int64)[:, None] + np.arange(w)
        ys = np.minimum(y0, self.height - h).astype(np.int64)[:, None] + np.arange(h)
        rows = np.arange(self.count)[:, None] * self.height + ys
        index = rows[:, :, None] * self.width + xs[:, None, :]
        to_layer = inverse(maps)
        u = xs.astype(np.float32) + np.float32(0.5)
        v = ys.astype(np.float32) + np.float32(0.5)
        x = (to_layer[:, 0, 0, None] * u)[:, None, :] + (to_layer[:, 0, 1, None] * v + to_layer[:, 0, 2, None])[
            :, :, None
        ]
        y = (to_layer[:, 1, 0, None] * u)[:, None, :] + (to_layer[:, 1, 1, None] * v + to_layer[:, 1, 2, None])[
            :, :, None
        ]
        self._current_window = Window(index, x, y, self._planes.take(index, axis=1), self._layers.take(index))
        return self._current_window

    def _flush(self) -> None:
        if self._current_window is not None:
            for plane, patch in zip(self._planes, self._current_window.planes, strict=True):
                plane[self._current_window.index] = patch
            self._layers[self._current_window.index] = self._current_window.layers
            self._current_window = None

    def pictures(self) -> Floats:
        """Return the painted images (N, 3, H, W), with values in 0..255."""
        self._flush()
        return self._planes.reshape(3, self.count, self.height, self.width).transpose(1, 0, 2, 3)

    def layers(self) -> NDArray[np.uint8]:
        """Return the index of each pixel's topmost layer (N, H, W), or 0 where nothing was painted."""
        self._flush()
        return self._layers.reshape(self.count, self.height, self.width)


class Window:
    """A rectangular region of h x w pixels in each of N images, into which shapes are painted.

    ``x`` and ``y`` (N, h, w) give each pixel's position in the coordinates of the layer that is being drawn.
    """

    def __init__(
        self, index: NDArray[np.int64], x: Floats, y: Floats, planes: Floats, layers: NDArray[np.uint8]
    ) -> None:
        self.index = index
        self.x = x
        self.y = y
        self.planes = planes
        self.layers = layers

    def paint(
        self, cover: Floats, colour: Floats | Sequence[Floats], layer: int | None, light: Floats | None = None
    ) -> None:
        """Blend ``colour`` into the window, using ``cover`` (N, h, w) in 0..1 as the opacity.

        ``colour`` is either one RGB colour per image (N, 3) or three per-pixel channels, each (N, h, w). If ``light``
        (N, h, w) is given, it multiplies the colour. Unless ``layer`` is None, it is recorded as the topmost layer of
        every pixel whose opacity exceeds 0.5.
        """
        planes = [col(colour[:, c]) for c in range(3)] if isinstance(colour, np.ndarray) else colour
        for patch, plane in zip(self.planes, planes, strict=True):
            change = plane - patch if light is None else plane * light - patch
            change *= cover
            patch += change
        if layer is not None:
            self.layers[cover > 0.5] = layer


def coverage(distance: Floats, pixels: Floats) -> Floats:
    """Return the fraction (0..1) of each pixel that a shape covers, given the pixel's signed distance to its outline.

    `pixels` (N,) is the number of pixels per unit of `distance` in each of the N images.
    """
    return np.clip(0.5 - distance * col(pixels), 0, 1)


def layer_flow(layers: NDArray[np.uint8], maps: Floats) -> tuple[Floats, NDArray[np.bool_]]:
    """Compute the forward optical flow of each pixel's topmost layer, and a mask of where that flow is valid.

    Args:
        layers: The topmost layer of each pixel (B, F, H, W), where 0 is the background.
        maps: The affine maps (B, F, L, 2, 3) from the coordinates of each of the L layers to screen pixels. The
            background's map is the identity transform.

    Returns:
        The flow (B, F-1, H, W, 2) as (x, y) in pixels, and the mask (B, F-1, H, W). A pixel is valid if its destination
        lies inside the next frame and shows the same layer.
    """
    batch, frames, height, width = layers.shape
    from_screen = inverse(maps[:, :-1])
    to_next_screen = maps[:, 1:]
    step = np.empty_like(to_next_screen)
    step[..., :2] = to_next_screen[..., :2] @ from_screen[..., :2]
    step[..., 2] = (to_next_screen[..., :2] @ from_screen[..., 2:])[..., 0] + to_next_screen[..., 2]
    step[..., 0, 0] -= 1
    step[..., 1, 1] -= 1
    layer_count = maps.shape[2]
    first_row = np.arange(batch * (frames - 1), dtype=np.int64).reshape(batch, frames - 1, 1, 1) * layer_count
    rows = step.reshape(-1, 6)[first_row + layers[:, :-1]]
    x = np.arange(width, dtype=np.float32) + np.float32(0.5)
    y = (np.arange(height, dtype=np.float32) + np.float32(0.5))[:, None]
    flow = np.empty((batch, frames - 1, height, width, 2), np.float32)
    flow[..., 0] = rows[..., 0] * x + rows[..., 1] * y + rows[..., 2]
    flow[..., 1] = rows[..., 3] * x + rows[..., 4] * y + rows[..., 5]
    to_x = np.floor(x + flow[..., 0]).astype(np.int64)
    to_y = np.floor(y + flow[..., 1]).astype(np.int64)
    inside = (to_x >= 0) & (to_x < width) & (to_y >= 0) & (to_y < height)
    np.clip(to_x, 0, width - 1, out=to_x)
    np.clip(to_y, 0, height - 1, out=to_y)
    next_frame = np.arange(batch * frames, dtype=np.int64).reshape(batch, frames, 1, 1)[:, 1:]
    target = layers.reshape(-1)[(next_frame * height + to_y) * width + to_x]
    return flow, inside & (target == layers[:, :-1])
