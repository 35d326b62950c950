"""Read the edges of the picture that a container tells players to hide. PyAV neither applies nor reports them."""

from __future__ import annotations

import io
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import IO

Margins = tuple[float, float, float, float]
"""The hidden fractions of the stored picture at its left, top, right and bottom."""
NO_MARGINS: Margins = (0, 0, 0, 0)

_Span = tuple[int, int]  # The offsets at which an element's content starts and ends.
_Children = Callable[[IO[bytes], _Span], Iterator[tuple[bytes, _Span]]]
_MAX_CHILDREN = 100  # Headers come early, so this only skips the fragments of a long recording.
_SAMPLE_ENTRY_BYTES = 78  # The fixed fields of a video's sample entry, which its boxes follow.
_MATROSKA_SIGNATURE = b"\x1a\x45\xdf\xa3"
_MATROSKA_TRACKS = (b"\x18\x53\x80\x67", b"\x16\x54\xae\x6b", b"\xae")  # Segment, Tracks and TrackEntry
_MATROSKA_VIDEO = b"\xe0"
_MATROSKA_SIZE = (b"\xb0", b"\xba")  # PixelWidth and PixelHeight
_MATROSKA_CROP = (b"\x54\xcc", b"\x54\xbb", b"\x54\xdd", b"\x54\xaa")  # PixelCropLeft, Top, Right and Bottom


def read_margins(file: IO[bytes], stream_index: int) -> Margins:
    """Return the margins of an MP4, MOV or Matroska file's stream. A missing or invalid declaration hides nothing."""
    whole = (0, file.seek(0, io.SEEK_END))
    is_matroska = _read(file, 0, len(_MATROSKA_SIGNATURE)) == _MATROSKA_SIGNATURE
    with suppress(struct.error, LookupError, ZeroDivisionError):
        left, top, right, bottom = (_pixel_crop if is_matroska else _clean_aperture)(file, whole, stream_index)
        if min(left, top, right, bottom) >= 0 and max(left + right, top + bottom) < 1:
            return left, top, right, bottom
    return NO_MARGINS


def _clean_aperture(file: IO[bytes], whole: _Span, stream_index: int) -> Margins:
    track = _find(file, _boxes, whole, (b"moov", b"trak"))[stream_index]
    start, end = _find(file, _boxes, track, (b"mdia", b"minf", b"stbl", b"stsd"))[0]
    entry = start + 8  # The entries follow a version and their count.
    entry_bytes, width, height = struct.unpack(">I28x2H", _read(file, entry, 36))
    entry_boxes = (entry + 8 + _SAMPLE_ENTRY_BYTES, min(end, entry + entry_bytes))
    start, _ = _find(file, _boxes, entry_boxes, (b"clap",))[0]
    fractions = struct.iter_unpack(">iI", _read(file, start, 32).ljust(32, b"\0"))
    shown_width, shown_height, shift_x, shift_y = (numerator / denominator for numerator, denominator in fractions)
    left = ((width - shown_width) / 2 + shift_x) / width
    top = ((height - shown_height) / 2 + shift_y) / height
    right = ((width - shown_width) / 2 - shift_x) / width
    bottom = ((height - shown_height) / 2 - shift_y) / height
    return left, top, right, bottom


def _pixel_crop(file: IO[bytes], whole: _Span, stream_index: int) -> Margins:
    track = _find(file, _elements, whole, _MATROSKA_TRACKS)[stream_index]
    video = _find(file, _elements, track, (_MATROSKA_VIDEO,))[0]
    values = {
        name: int.from_bytes(_read(file, start, min(8, end - start))) for name, (start, end) in _elements(file, video)
    }
    width, height = (values[name] for name in _MATROSKA_SIZE)
    left, top, right, bottom = (values.get(name, 0) for name in _MATROSKA_CROP)
    return left / width, top / height, right / width, bottom / height


def _find(file: IO[bytes], children: _Children, parent: _Span, path: Sequence[bytes]) -> list[_Span]:
    """Return the elements at a path of names. Above the last level, the first match is followed."""
    spans = [parent]
    for wanted in path:
        spans = [span for name, span in islice(children(file, spans[0]), _MAX_CHILDREN) if name == wanted]
    return spans


def _boxes(file: IO[bytes], parent: _Span) -> Iterator[tuple[bytes, _Span]]:
    position, end = parent
    while position + 8 <= end:
        size, name = struct.unpack(">I4s", _read(file, position, 8))
        start = position + 8
        if size == 1:  # The size follows in 64 bits.
            size = int.from_bytes(_read(file, start, 8))
            start += 8
        position = min(end, max(start, position + size)) if size else end
        yield name, (start, position)


def _elements(file: IO[bytes], parent: _Span) -> Iterator[tuple[bytes, _Span]]:
    position, end = parent
    while position + 2 <= end:
        name = _variable_length_field(file, position)
        size = _variable_length_field(file, position + len(name))
        start = position + len(name) + len(size)
        position = min(end, start + int.from_bytes(size) % (1 << 7 * len(size)))
        yield name, (start, position)


def _variable_length_field(file: IO[bytes], position: int) -> bytes:
    """Return a Matroska name or size, whose leading zero bits give its length."""
    data = _read(file, position, 8).ljust(8, b"\0")
    return data[: 9 - data[0].bit_length()]


def _read(file: IO[bytes], position: int, count: int) -> bytes:
    file.seek(position)
    return file.read(max(0, count))
