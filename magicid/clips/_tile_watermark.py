"""The built-in watermark, which needs no model. Every frame carries 48 bits as a faint blue-yellow pattern.

The eye is least sensitive to fine changes on that colour axis, and the brightness stays as it is. The pattern is a
square tile of band-limited noise that repeats across the frame. Some of its frequencies hold a fixed *pilot*, from
which the reader finds a copy's scale, offset and mirroring. The others hold four symbols of 12 bits and a check symbol.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Any, NamedTuple

import cv2
import numpy as np
from numpy.typing import NDArray

from magicid.clips._h264 import Frames

Array = NDArray[Any]

# These values define version 1 of the pattern. Published videos carry it, so it must stay readable: another pattern
# needs another version, and the reader must then try both.
_VERSION = 1
_TILE_PX = 512  # The tile's side in a frame whose shorter side is `_FRAME_PX`.
_FRAME_PX = 480
_SHORTEST_WAVE_PX, _LONGEST_WAVE_PX = 28, 96  # Compression removes shorter waves, and a crop keeps too few longer ones.
_SYMBOL_VALUES = 4096
_CHECK_FACTORS = (1, 1237, 2531, 3767)  # They are odd, so any single wrong symbol changes the check symbol.
_SYMBOLS = len(_CHECK_FACTORS) + 1

# These values may change without affecting published videos.
MIN_SIDE_PX = 256
_TO_RGB = np.array([[1, 1.793, 0], [1, -0.533, -0.213], [1, 0, 2.112]], np.float32)  # From brightness, Cr and Cb.
_FROM_RGB = np.linalg.inv(_TO_RGB)
_PLAIN_STRENGTH, _TEXTURED_STRENGTH = 0.6, 1.8  # The pattern's standard deviation in levels of Cb.
_PLAIN_DETAIL, _TEXTURED_DETAIL = 0.2, 1.0  # The mean variation of the frame's own Cb that these strengths belong to.
_MAX_RMS_STRENGTH = 1.26  # This keeps the PSNR above 44 dB.
_SHRINK = 4  # Strengths are chosen and copies are read at this fraction of `_FRAME_PX`.
_READ_PIXELS = 832 * 480 / _SHRINK**2
_SCALES = np.exp(np.arange(np.log(0.5), np.log(2.3), 0.01))
_ALIGNMENTS = 12  # The number of the pilot's best matches at which the symbols are read.
_VALUES_PER_SYMBOL = 8  # The number of each symbol's best values that are tried against the check symbol.
# In standard deviations of an unmarked frame's score. Gaussian noise exceeds it with a probability of 7e-21, or of
# 2e-5 for any of the 2**48 numbers at any of the alignments.
_THRESHOLD = 9.3


class _Layout(NamedTuple):
    """The tile's frequencies in cycles per tile, and the slices of them that hold the pilot and each symbol."""

    rows: Array
    columns: Array
    pilot: slice
    symbols: list[slice]


class TileWatermarker:
    """Embeds and reads the built-in watermark in uint8 RGB frames (F, H, W, 3)."""

    def embed(self, frames: Frames, number: int) -> Frames:
        """Return frames that carry a number of 48 bits. Frames with a side below `MIN_SIDE_PX` stay unmarked."""
        height, width = frames.shape[1:3]
        if min(height, width) < MIN_SIDE_PX:
            return frames
        pattern = _pattern(number, height // 2, width // 2)  # A video stores its colours at half the resolution.
        marked = np.empty(frames.shape, np.uint8)
        for frame, result in zip(frames, marked, strict=True):
            change = pattern * cv2.resize(_strength(frame), pattern.shape[::-1])
            # With an offset of 128, the change fits into uint8, which OpenCV processes several times as fast.
            rgb_change = cv2.merge([cv2.convertScaleAbs(change, alpha=float(each), beta=128) for each in _TO_RGB[:, 2]])
            rgb_change = cv2.resize(rgb_change, (width, height), interpolation=cv2.INTER_NEAREST)
            cv2.addWeighted(frame, 1, rgb_change, 1, -128, result)
        return marked

    def read(self, frames: Frames) -> int | None:
        """Return the number that the frames carry, or None if there is none."""
        height, width = frames.shape[1:3]
        zoom = (_READ_PIXELS / (height * width)) ** 0.5
        size = (round(width * zoom), round(height * zoom))
        if zoom > 1 or min(size) < 32:  # The frames are too small or too narrow to hold a mark.
            return None
        spectra = _spectra(np.sum([_residual(frame, size) for frame in frames], axis=0))
        score, number = max(_decode(spectrum) for spectrum in _aligned(spectra))
        return number if score > _THRESHOLD else None


def _random(name: str, count: int) -> Array:
    """Return numbers from 0 to 1 that no release of NumPy can change."""
    digest = hashlib.shake_128(f"magicid watermark {_VERSION} {name}".encode()).digest(2 * count)
    return np.frombuffer(digest, "<u2") / 65536


@functools.cache
def _layout() -> _Layout:
    highest = _TILE_PX / _SHORTEST_WAVE_PX
    lowest = _TILE_PX / _LONGEST_WAVE_PX
    limit = int(highest)
    rows, columns = (axis.ravel() for axis in np.mgrid[-limit : limit + 1, 1 : limit + 1])
    radius = np.hypot(rows, columns)
    used = np.flatnonzero((radius >= lowest) & (radius <= highest) & (rows != 0))  # Straight edges occupy the axes.
    used = used[np.argsort(_random("order", len(used)), kind="stable")]
    share = len(used) // (_SYMBOLS + 2)
    symbols = [slice(index * share, (index + 1) * share) for index in range(_SYMBOLS)]
    return _Layout(rows[used], columns[used], slice(_SYMBOLS * share, len(used)), symbols)


@functools.cache
def _codes(name: str, values: int, frequencies: int) -> Array:
    """Return a code word of unit phasors for each value, as (values, frequencies)."""
    turns = _random(name, values * frequencies).reshape(values, frequencies)
    return np.exp(2j * np.pi * turns).astype(np.complex64)


def _pilot_code() -> Array:
    pilot = _layout().pilot
    return _codes("pilot", 1, pilot.stop - pilot.start)[0]


def _symbol_codes(index: int) -> Array:
    return _codes(f"symbol {index}", _SYMBOL_VALUES, _layout().symbols[0].stop)


def _with_check_symbol(values: list[Any]) -> list[Any]:
    return [*values, sum(factor * value for factor, value in zip(_CHECK_FACTORS, values)) % _SYMBOL_VALUES]


def _pattern(number: int, height: int, width: int) -> Array:
    """Return the pattern (H, W) of a number, with a standard deviation of 1."""
    layout = _layout()
    values = _with_check_symbol([number // _SYMBOL_VALUES**index % _SYMBOL_VALUES for index in range(_SYMBOLS - 1)])
    spectrum = np.zeros((_TILE_PX, _TILE_PX // 2 + 1), np.complex64)
    words = [_symbol_codes(index)[value] for index, value in enumerate(values)]
    spectrum[layout.rows, layout.columns] = np.concatenate([*words, _pilot_code()])
    tile = np.fft.irfft2(spectrum).astype(np.float32)
    side = round(_TILE_PX * min(height, width) / _FRAME_PX)
    tile = cv2.resize(tile / tile.std(), (side, side), interpolation=cv2.INTER_CUBIC)
    return np.tile(tile, (height // side + 1, width // side + 1))[:height, :width].copy()


def _strength(frame: Frames) -> Array:
    """Return a small map of the pattern's strength, which is low wherever the frame's own colour is even."""
    zoom = _FRAME_PX / _SHRINK / min(frame.shape[:2])
    small = cv2.resize(frame, None, fx=zoom, fy=zoom, interpolation=cv2.INTER_AREA)
    blue = small.astype(np.float32) @ _FROM_RGB[2]
    detail = cv2.blur(np.abs(blue - cv2.blur(blue, (11, 11))), (5, 5))
    detail = cv2.blur(cv2.erode(detail, np.ones((5, 5), np.uint8)), (5, 5))  # This keeps it off a plain area's edge.
    strength = np.interp(detail, (_PLAIN_DETAIL, _TEXTURED_DETAIL), (_PLAIN_STRENGTH, _TEXTURED_STRENGTH))
    excess = np.sqrt(np.mean(strength**2)) / _MAX_RMS_STRENGTH
    return np.asarray(strength / max(1, excess), np.float32)


def _blur(image: Array, sigma: float) -> Array:
    return cv2.GaussianBlur(image, (0, 0), sigma)


def _residual(frame: Frames, size: tuple[int, int]) -> Array:
    """Return the details of a shrunken frame's Cb that its brightness and Cr do not explain. Calm areas count more."""
    small = cv2.transform(cv2.resize(frame.astype(np.float32), size, interpolation=cv2.INTER_AREA), _FROM_RGB)
    brightness, red, blue = cv2.split(small - _blur(small, 2))
    brightness = brightness / 4  # This makes its range similar to that of the colours.

    def covariance(first: Array, second: Array) -> Array:
        return _blur(first * second, 5)

    # An object's edge shows in all three planes, so a local ridge regression removes most of it from Cb.
    brightness_variance = covariance(brightness, brightness) + 0.1
    red_variance = covariance(red, red) + 0.1
    shared = covariance(brightness, red)
    with_brightness = covariance(blue, brightness)
    with_red = covariance(blue, red)
    explained = brightness * (with_brightness * red_variance - with_red * shared)
    explained += red * (with_red * brightness_variance - with_brightness * shared)
    residual = blue - explained / np.maximum(brightness_variance * red_variance - shared**2, 0.01)
    return residual / (_blur(residual**2, 4) + 0.1) ** 0.6


def _spectra(residual: Array) -> Array:
    """Return the values at the tile's frequencies for each scale, plain and mirrored, each with a mean power of 2."""
    layout = _layout()
    height, width = residual.shape
    side = cv2.getOptimalDFTSize(4 * max(height, width))  # Padding interpolates the spectrum.
    padded = np.pad(residual, [(0, side - height), (0, side - width)])
    spectrum = np.fft.rfft2(np.roll(padded, (-(height // 2), -(width // 2)), (0, 1)))
    steps = side * _SHRINK / (_TILE_PX * _SCALES[:, None])
    rows, columns = (np.rint(axis * steps).astype(int) for axis in (layout.rows, layout.columns))
    values = np.concatenate([spectrum[rows, columns], spectrum[-rows, columns].conj()])
    # Level the spectrum's slope, and limit the peaks that the picture itself causes.
    basis = np.vander(np.log(np.hypot(layout.rows, layout.columns)), 3)
    values /= np.exp(np.log(np.abs(values) + 1e-9) @ np.linalg.pinv(basis).T @ basis.T)
    values /= np.maximum(np.abs(values) / 2, 1)
    return (values / np.sqrt(np.mean(np.abs(values) ** 2, axis=1, keepdims=True) / 2 + 1e-9)).astype(np.complex64)


def _pilot_matches(spectra: Array, points: int) -> Array:
    """Return each spectrum's correlation with the pilot at `points` x `points` offsets in the tile, flattened."""
    layout = _layout()
    grid = np.zeros((len(spectra), points, points // 2 + 1), np.complex64)
    grid[:, layout.rows[layout.pilot], layout.columns[layout.pilot]] = spectra[:, layout.pilot] * _pilot_code().conj()
    return np.fft.irfft2(grid).reshape(len(spectra), -1)


def _aligned(spectra: Array) -> Array:
    """Return the spectra that match the pilot best, each shifted by its best offset."""
    layout = _layout()
    best = spectra[np.argsort(_pilot_matches(spectra, 96).max(axis=1))[-_ALIGNMENTS:]]
    points = 256
    down, across = np.divmod(_pilot_matches(best, points).argmax(axis=1)[:, None], points)
    return (best * np.exp(2j * np.pi * (layout.rows * down + layout.columns * across) / points)).astype(np.complex64)


def _decode(spectrum: Array) -> tuple[float, int]:
    """Return the score and the number whose five symbols match an aligned spectrum best."""
    symbols = _layout().symbols
    matches = [(_symbol_codes(index) @ spectrum[part].conj()).real for index, part in enumerate(symbols)]
    likely = [np.argpartition(match, -_VALUES_PER_SYMBOL)[-_VALUES_PER_SYMBOL:] for match in matches[:-1]]
    values = [axis.ravel() for axis in np.meshgrid(*likely)]
    totals = np.sum([match[value] for match, value in zip(matches, _with_check_symbol(values))], axis=0)
    best = totals.argmax()
    number = sum(int(value[best]) * _SYMBOL_VALUES**index for index, value in enumerate(values))
    return float(totals[best]) / symbols[-1].stop ** 0.5, number
