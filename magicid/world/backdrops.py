"""Draws the backgrounds of the face world's eight places, such as the kitchen and the beach.

Each place has its own layout and palette. A seed varies the details.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from magicid.world.drawing import Floats, box, ellipse
from magicid.world.language import PLACES

Colour = tuple[int, int, int]


class _Scene:
    """A canvas for drawing one background. Both coordinates run from 0 to 1, starting at the top left corner."""

    def __init__(self, size: int, rng: np.random.Generator) -> None:
        self.size = size
        self.rng = rng
        line = (np.arange(size, dtype=np.float32) + np.float32(0.5)) / size
        self.x = np.broadcast_to(line[None, :], (size, size))
        self.y = np.broadcast_to(line[:, None], (size, size))
        self.picture = np.zeros((3, size, size), np.float32)

    def fill(self, top: Colour, bottom: Colour) -> None:
        """Fill the whole canvas with a vertical colour gradient."""
        first = np.array(top, np.float32)[:, None, None]
        last = np.array(bottom, np.float32)[:, None, None]
        self.picture[:] = first * (1 - self.y) + last * self.y

    def paint(self, distance: Floats, colour: Colour, region: tuple[slice, slice] = (slice(None), slice(None))) -> None:
        """Paint a shape in `colour`, changing only the pixels in `region`.

        `distance` is each pixel's signed distance to the shape's outline, as a fraction of the canvas width. It is
        negative inside the shape.
        """
        cover = np.minimum(np.maximum(0.5 - distance * self.size, 0), 1)
        pixels = self.picture[(slice(None), *region)]
        pixels += cover * (np.array(colour, np.float32)[:, None, None] - pixels)

    def _region_around(
        self, x: np.float32, y: np.float32, rx: float, ry: float
    ) -> tuple[Floats, Floats, tuple[slice, slice]]:
        """Find the pixels in a rectangle centred at (x, y), with half-width `rx` and half-height `ry` plus a margin.

        Returns:
            The pixels' x offsets from the centre, their y offsets, and the (row, column) slices that select them.
        """
        low = [max(int((a - r) * self.size) - 2, 0) for a, r in ((y, ry), (x, rx))]
        high = [max(int((a + r) * self.size) + 3, 0) for a, r in ((y, ry), (x, rx))]
        region = (slice(low[0], high[0]), slice(low[1], high[1]))
        return self.x[0:1, region[1]] - x, self.y[region[0], 0:1] - y, region

    def disc(self, x: float, y: float, rx: float, ry: float, colour: Colour) -> None:
        dx, dy, region = self._region_around(np.float32(x), np.float32(y), rx, ry)
        self.paint(ellipse(dx, dy, rx, ry), colour, region)

    def block(self, x1: float, y1: float, x2: float, y2: float, colour: Colour, radius: float = 0.0) -> None:
        x = np.float32((x1 + x2) / 2)
        y = np.float32((y1 + y2) / 2)
        rx = abs(x2 - x1) / 2
        ry = abs(y2 - y1) / 2
        dx, dy, region = self._region_around(x, y, rx, ry)
        self.paint(box(dx, dy, rx, ry, radius), colour, region)

    def hill(self, base: float, height: float, waves: float, phase: float, colour: Colour) -> None:
        """Paint ground whose upper edge is a sine wave."""
        edge = base - height * np.sin(2 * np.pi * (waves * self.x + phase))
        self.paint((edge - self.y).astype(np.float32), colour)

    def triangle(self, x: float, top: float, bottom: float, half_width: float, colour: Colour) -> None:
        slope = half_width / (bottom - top)
        sides = (np.abs(self.x - x) - (self.y - top) * slope) / np.hypot(1, slope)
        self.paint(np.maximum(sides, self.y - bottom).astype(np.float32), colour)

    def jitter(self, amount: float) -> float:
        return float(self.rng.uniform(-amount, amount))


def _kitchen(scene: _Scene) -> None:
    scene.fill((252, 230, 188), (246, 214, 164))
    for i in range(9):  # tiles
        scene.block(i / 8 - 0.008, 0.30, i / 8 + 0.008, 0.75, (232, 196, 148))
    for y in (0.42, 0.55, 0.68):
        scene.block(0, y - 0.008, 1, y + 0.008, (232, 196, 148))
    shift = scene.jitter(0.05)
    for x in (-0.12, 0.14, 0.66, 0.92):  # cupboards
        scene.block(x + shift, -0.05, x + 0.23 + shift, 0.25, (196, 98, 62), 0.02)
        scene.disc(x + 0.19 + shift, 0.19, 0.018, 0.018, (250, 220, 150))
    scene.block(0, 0.78, 1, 0.84, (250, 246, 236))  # counter
    scene.block(0, 0.84, 1, 1.1, (168, 82, 54))
    pot_x = scene.rng.choice([0.13, 0.87]) + scene.jitter(0.02)
    scene.block(pot_x - 0.11, 0.62, pot_x + 0.11, 0.79, (70, 110, 130), 0.03)  # pot
    scene.block(pot_x - 0.14, 0.64, pot_x + 0.14, 0.68, (50, 80, 100), 0.02)
    fruit_x = 1 - pot_x
    scene.disc(fruit_x, 0.72, 0.08, 0.075, (226, 60, 48))  # fruit
    scene.disc(fruit_x + 0.09, 0.74, 0.055, 0.055, (246, 190, 50))


def _beach(scene: _Scene) -> None:
    scene.fill((104, 196, 240), (196, 236, 250))
    x = scene.rng.choice([0.14, 0.86]) + scene.jitter(0.05)
    scene.disc(x, 0.14, 0.10, 0.10, (255, 240, 150))
    horizon = 0.50 + scene.jitter(0.03)
    scene.block(-0.1, horizon, 1.1, 0.8, (30, 136, 190))
    scene.block(-0.1, horizon + 0.09, 1.1, 0.8, (64, 180, 204))
    scene.hill(0.70, 0.02, 1.5, scene.rng.random(), (246, 250, 246))
    scene.hill(0.73, 0.02, 1.5, scene.rng.random(), (246, 218, 158))
    umbrella_x = 1 - x  # umbrella
    scene.block(umbrella_x - 0.012, 0.42, umbrella_x + 0.012, 0.86, (250, 246, 236))
    dome = ellipse(scene.x - np.float32(umbrella_x), scene.y - np.float32(0.45), 0.20, 0.17)
    scene.paint(np.maximum(dome, scene.y - np.float32(0.45)), (236, 72, 66))
    stripe = ellipse(scene.x - np.float32(umbrella_x), scene.y - np.float32(0.45), 0.08, 0.17)
    scene.paint(np.maximum(stripe, scene.y - np.float32(0.45)), (252, 246, 236))
    scene.disc(x, 0.86, 0.06, 0.06, (250, 120, 60))


def _forest(scene: _Scene) -> None:
    scene.fill((52, 106, 64), (26, 66, 44))
    for i in range(6):
        x = (i + 0.5) / 6 + scene.jitter(0.06)
        scene.block(x - 0.02, 0.1, x + 0.02, 0.9, (34, 60, 42))
    for x in (0.06, 0.25, 0.76, 0.95):
        x += scene.jitter(0.04)
        half_width = 0.045 + abs(scene.jitter(0.02))
        scene.block(x - half_width, -0.1, x + half_width, 1.0, (96, 64, 40))
        scene.block(x - half_width, -0.1, x - half_width * 0.3, 1.0, (122, 84, 52))
    for i in range(8):
        x = i / 7 + scene.jitter(0.05)
        y = 0.03 + scene.jitter(0.05)
        scene.disc(x, y, 0.12, 0.11, (40, 128, 62) if i % 2 else (70, 152, 70))
    scene.hill(0.86, 0.03, 2, scene.rng.random(), (58, 96, 46))
    for x in (0.1, 0.9):
        x += scene.jitter(0.05)
        scene.disc(x, 0.88, 0.12, 0.08, (36, 116, 58))
    mushroom_x = scene.rng.choice([0.2, 0.8])
    scene.block(mushroom_x - 0.02, 0.84, mushroom_x + 0.02, 0.94, (246, 232, 210))
    scene.disc(mushroom_x, 0.84, 0.055, 0.04, (216, 58, 50))


def _city(scene: _Scene) -> None:
    scene.fill((18, 20, 58), (66, 44, 104))
    moon = scene.rng.choice([0.16, 0.84])
    scene.disc(moon, 0.12, 0.085, 0.085, (250, 240, 200))
    scene.disc(moon + 0.04, 0.10, 0.07, 0.07, (24, 24, 64))
    for _ in range(6):
        scene.disc(scene.rng.random(), scene.rng.uniform(0, 0.25), 0.012, 0.012, (240, 236, 255))
    left = -0.03
    while left < 1:
        width = scene.rng.uniform(0.15, 0.22)
        top = scene.rng.uniform(0.22, 0.46)
        scene.block(left, top, left + width - 0.01, 1.1, (34, 34, 82) if scene.rng.random() < 0.5 else (46, 40, 96))
        for wx in np.arange(left + 0.035, left + width - 0.04, 0.06):
            for wy in np.arange(top + 0.05, 0.95, 0.085):
                if scene.rng.random() < 0.62:
                    scene.block(wx - 0.004, wy, wx + 0.028, wy + 0.038, (255, 206, 92))
        left += width
    scene.block(-0.1, 0.92, 1.1, 1.1, (28, 26, 54))


def _desert(scene: _Scene) -> None:
    scene.fill((244, 128, 74), (254, 214, 130))
    scene.disc(0.5 + scene.rng.choice([-0.32, 0.32]) + scene.jitter(0.05), 0.24, 0.13, 0.13, (255, 244, 190))
    mesa = scene.rng.choice([0.1, 0.9])
    scene.block(mesa - 0.18, 0.44, mesa + 0.18, 0.75, (176, 84, 62), 0.02)
    scene.block(mesa - 0.11, 0.37, mesa + 0.11, 0.5, (190, 94, 66), 0.02)
    scene.hill(0.64, 0.06, 1.0, scene.rng.random(), (232, 158, 82))
    scene.hill(0.80, 0.05, 1.3, scene.rng.random(), (214, 132, 62))
    x = 1 - mesa + scene.jitter(0.03)
    green = (48, 124, 84)
    scene.block(x - 0.04, 0.38, x + 0.04, 0.90, green, 0.04)
    scene.block(x - 0.12, 0.55, x, 0.61, green, 0.03)
    scene.block(x - 0.12, 0.46, x - 0.065, 0.61, green, 0.027)
    scene.block(x, 0.63, x + 0.12, 0.69, green, 0.03)
    scene.block(x + 0.065, 0.52, x + 0.12, 0.69, green, 0.027)


def _office(scene: _Scene) -> None:
    scene.fill((214, 222, 230), (190, 200, 212))
    x = scene.rng.choice([0.04, 0.60]) + scene.jitter(0.03)
    scene.block(x - 0.02, 0.06, x + 0.38, 0.50, (250, 250, 250))  # window with blinds
    scene.block(x, 0.08, x + 0.36, 0.48, (130, 184, 220))
    for y in np.arange(0.10, 0.48, 0.075):
        scene.block(x, y, x + 0.36, y + 0.03, (240, 244, 248))
    shelf = 0.62 if x < 0.3 else 0.02
    scene.block(shelf, 0.08, shelf + 0.36, 0.56, (120, 92, 72))
    books: tuple[Colour, ...] = ((60, 90, 150), (190, 70, 60), (230, 180, 70), (70, 140, 110), (236, 232, 222))
    for y in (0.11, 0.35):
        for i in range(6):
            left = shelf + 0.025 + i * 0.053
            scene.block(left, y + scene.rng.uniform(0, 0.05), left + 0.042, y + 0.18, books[int(scene.rng.integers(5))])
    scene.block(-0.1, 0.82, 1.1, 0.88, (150, 112, 80))  # desk
    scene.block(-0.1, 0.88, 1.1, 1.1, (92, 100, 116))
    screen = scene.rng.choice([0.13, 0.87])
    scene.block(screen - 0.13, 0.58, screen + 0.13, 0.78, (44, 50, 62), 0.015)
    scene.block(screen - 0.105, 0.605, screen + 0.105, 0.755, (96, 190, 210))
    scene.block(screen - 0.03, 0.77, screen + 0.03, 0.83, (44, 50, 62))


def _snow(scene: _Scene) -> None:
    scene.fill((158, 188, 222), (222, 234, 246))
    scene.triangle(0.2 + scene.jitter(0.1), 0.14, 0.72, 0.42, (128, 150, 188))
    scene.triangle(0.82 + scene.jitter(0.1), 0.06, 0.72, 0.46, (144, 166, 202))
    scene.hill(0.66, 0.04, 1.0, scene.rng.random(), (236, 242, 250))
    for x in (0.08, 0.24, 0.78, 0.93):
        x += scene.jitter(0.04)
        size = scene.rng.uniform(0.85, 1.15)
        for top, bottom, half in ((0.40, 0.56, 0.08), (0.48, 0.68, 0.105), (0.58, 0.82, 0.13)):
            scene.triangle(x, top, bottom, half * size, (38, 92, 96))
            scene.triangle(x, top, top + 0.06, half * size * 0.42, (250, 252, 255))
    scene.hill(0.84, 0.03, 1.4, scene.rng.random(), (250, 252, 255))
    for _ in range(26):
        scene.disc(scene.rng.random(), scene.rng.random(), 0.017, 0.017, (255, 255, 255))


def _garden(scene: _Scene) -> None:
    scene.fill((168, 220, 246), (214, 242, 250))
    scene.disc(0.2 + scene.jitter(0.15), 0.12, 0.13, 0.05, (255, 255, 255))
    scene.disc(0.8 + scene.jitter(0.12), 0.2, 0.12, 0.045, (255, 255, 255))
    for i in range(7):  # hedge
        scene.disc(i / 6 + scene.jitter(0.04), 0.50 + scene.jitter(0.02), 0.12, 0.13, (88, 168, 72))
    scene.block(-0.1, 0.50, 1.1, 0.9, (88, 168, 72))
    phase = scene.rng.uniform(0, 0.1)
    for i in range(11):  # picket fence
        x = i * 0.1 - 0.05 + phase
        scene.block(x - 0.03, 0.56, x + 0.03, 0.82, (252, 250, 244), 0.012)
        scene.triangle(x, 0.52, 0.565, 0.03, (252, 250, 244))
    scene.block(-0.1, 0.62, 1.1, 0.66, (240, 236, 226))
    scene.block(-0.1, 0.80, 1.1, 1.1, (124, 196, 84))
    flowers: tuple[Colour, ...] = ((240, 80, 120), (250, 200, 60), (170, 90, 210), (250, 120, 60))
    for i in range(10):
        x = (i + 0.5) / 10 + scene.jitter(0.03)
        y = 0.84 + scene.rng.uniform(0, 0.12)
        scene.block(x - 0.008, y, x + 0.008, y + 0.1, (60, 140, 60))
        scene.disc(x, y, 0.036, 0.036, flowers[int(scene.rng.integers(4))])
        scene.disc(x, y, 0.013, 0.013, (255, 244, 200))


_PLACE_PAINTERS: tuple[Callable[[_Scene], None], ...] = (
    _kitchen,
    _beach,
    _forest,
    _city,
    _desert,
    _office,
    _snow,
    _garden,
)
assert len(_PLACE_PAINTERS) == len(PLACES)


def draw_backdrops(places: NDArray[np.int64], seeds: NDArray[np.int64], size: int) -> Floats:
    """Draw B backgrounds, one per entry of `places` and `seeds`, as float32 (B, size, size, 3) in 0..255.

    The same place and seed always give the same image.
    """
    out = np.empty((len(places), size, size, 3), np.float32)
    for i, (place, seed) in enumerate(zip(places, seeds, strict=True)):
        scene = _Scene(size, np.random.default_rng([int(seed), int(place), 303]))
        _PLACE_PAINTERS[int(place)](scene)
        tint = scene.rng.uniform(0.93, 1.06) * (1 + scene.rng.uniform(-0.04, 0.04, 3))
        out[i] = np.clip(scene.picture.transpose(1, 2, 0) * tint.astype(np.float32), 0, 255)
    return out
