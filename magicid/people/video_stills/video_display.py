"""Turn decoded video frames into the pictures that a player shows, and remove the black bars around them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import cast

import av
import av.filter
import cv2
import numpy as np
from av.sidedata.sidedata import SideDataContainer, Type
from numpy.typing import NDArray

from magicid.people.images import hdr
from magicid.people.video_stills._declared_crop import NO_MARGINS, Margins

_MAX_SIDE_PX = 1920  # more than any training clip has
_UNKNOWN_MATRICES = (2, 3)  # H.273 calls these codes "unspecified" and "reserved".
_MAX_BLACK = 20  # of 255 levels. An editor that mistakes the range writes black as 16.
_BAR_TOLERANCE = 4  # The levels by which compression changes a line's mean.
_EDGE_PX = 3  # Scaling and compression blend this many lines at the edge of a bar.


def as_displayed(
    frames: Sequence[av.VideoFrame], pixel_aspect: float, margins: Margins = NO_MARGINS
) -> NDArray[np.uint8]:
    """Return a frame as sRGB (H, W, 3): deinterlaced, with square pixels, and cropped and oriented as declared.

    Args:
        frames: The previous frame, the frame itself and the next frame.
        pixel_aspect: A stored pixel's width divided by its height.
        margins: The fractions of the stored picture that are hidden at its left, top, right and bottom.
    """
    frame = _deinterlaced(frames) if frames[1].interlaced_frame else frames[1]
    scale = min(1.0, _MAX_SIDE_PX / max(frame.width * pixel_aspect, frame.height))
    width, height = (max(1, round(scale * side)) for side in (frame.width * pixel_aspect, frame.height))
    matrix = None
    if frame.colorspace in _UNKNOWN_MATRICES:  # Players guess from the size, but FFmpeg always assumes BT.601.
        matrix = "ITU709" if frame.width >= 1280 or frame.height >= 720 else "ITU601"
    image = frame.to_image(width=width, height=height, interpolation="BICUBIC", src_colorspace=matrix)
    if any(margins):
        left, top, right, bottom = (round(margin * side) for margin, side in zip(margins, 2 * (width, height)))
        image = image.crop((left, top, max(left + 1, width - right), max(top + 1, height - bottom)))
    if signal := hdr.signal_from_codes(frame.color_primaries, frame.color_trc):
        image = hdr.tone_mapped(image, signal)
    return _oriented(np.asarray(image), frame)


def _deinterlaced(frames: Sequence[av.VideoFrame]) -> av.VideoFrame:
    """Deinterlace the second of three frames. The other two show which parts stand still and can keep all rows."""
    frame = frames[1]
    graph = av.filter.Graph()
    source = graph.add_buffer(width=frame.width, height=frame.height, format=frame.format, time_base=Fraction(1))
    graph.link_nodes(source, graph.add("bwdif", mode="send_frame"), graph.add("buffersink")).configure()
    for each in frames:
        graph.vpush(each.reformat(frame.width, frame.height, frame.format.name))  # A stream can change its size.
    graph.vpull()
    return graph.vpull()


def _oriented(pixels_HWC: NDArray[np.uint8], frame: av.VideoFrame) -> NDArray[np.uint8]:
    """Apply the frame's display matrix, which maps (x, y) to (ax + cy, bx + dy), to the nearest quarter turn."""
    # `frame.side_data` creates a reference cycle, which would keep every full-size frame in memory.
    matrix = SideDataContainer(frame).get(Type.DISPLAYMATRIX)  # type: ignore[call-arg]
    if matrix is None:
        return pixels_HWC
    a, b, _, c, d = np.frombuffer(cast(bytes, matrix), np.int32)[:5].tolist()
    if abs(b) > abs(a):
        pixels_HWC = pixels_HWC.swapaxes(0, 1)
        a = c
        d = b
    return pixels_HWC[:: -1 if d < 0 else 1, :: -1 if a < 0 else 1]


def without_black_bars(frames: Mapping[float, NDArray[np.uint8]]) -> dict[float, NDArray[np.uint8]]:
    """Crop the black bars that all RGB frames (H, W, 3) of one size share. PyAV's FFmpeg has no `cropdetect`."""
    crops = {}
    for shape in {pixels.shape for pixels in frames.values()}:
        greys = (cv2.cvtColor(pixels, cv2.COLOR_RGB2GRAY) for pixels in frames.values() if pixels.shape == shape)
        rows, columns = zip(*((grey.mean(axis=1), grey.mean(axis=0)) for grey in greys))
        crops[shape] = _between_bars(np.stack(rows).max(axis=0)), _between_bars(np.stack(columns).max(axis=0))
    return {seconds: pixels[crops[pixels.shape]] for seconds, pixels in frames.items()}


def _between_bars(levels: NDArray[np.float64]) -> slice:
    return slice(_bar_width(levels), len(levels) - _bar_width(levels[::-1]))


def _bar_width(levels: NDArray[np.float64]) -> int:
    """Return how many of the first lines are a bar, given each line's mean level in the frame where that is highest."""
    black = levels[0]
    width = int(np.argmax(levels > black + _BAR_TOLERANCE))
    inside = levels[width : width + 4 * _EDGE_PX] - black
    if black > _MAX_BLACK or not width or len(inside) <= _EDGE_PX:
        return 0
    # A bar ends in a step. A dark background brightens gradually towards the person.
    if inside[_EDGE_PX] < max(3 * _BAR_TOLERANCE, 0.75 * inside[-1]):
        return 0
    return width + int(np.argmax(inside >= 0.8 * inside[_EDGE_PX]))
