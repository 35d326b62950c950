"""Chooses a watermarker and the number that it embeds, and finds watermarks in a file.

Anyone who has the watermarker can copy or remove a mark, so a mark is a hint and no proof.
"""

from __future__ import annotations

import functools
import io
import pkgutil
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import av
import numpy as np

from magicid.clips._h264 import Frames, to_rgb
from magicid.clips._tile_watermark import TileWatermarker
from magicid.errors import MagicIDError, error_message
from magicid.utils.external import is_import_path

if TYPE_CHECKING:
    from magicid.adapters.provenance import Claim

DIGITS = 12  # A mark holds this many hexadecimal digits, which are 48 bits.
CAVEAT = "a watermark is a hint and no proof, because anyone can copy it into another video"
_SAMPLES_PER_SECOND = 6
_LONG_STRETCH_S = 4
_REMOVED_SHARES = (1, 0.4, 0.4)  # Compression alters a mark, so a weaker one can remain after it is subtracted.
# A reported file is untrusted, and other formats, such as playlists, would make FFmpeg open files and URLs.
_FORMATS = {"format_whitelist": "mov,matroska,avi,mpegts,gif,image2pipe,jpeg_pipe,png_pipe,webp_pipe"}


@runtime_checkable
class Watermarker(Protocol):
    """Embeds and reads a number of 48 bits in uint8 RGB frames (F, H, W, 3). Several threads may call it at once."""

    def embed(self, frames: Frames, number: int) -> Frames:
        """Return marked frames of the same shape and dtype, and leave the given ones unchanged."""

    def read(self, frames: Frames) -> int | None:
        """Return the number in frames from at most four seconds of a video, or None if they have no mark."""


@dataclass(frozen=True)
class Marking:
    """A watermarker by its import path, which is empty for the built-in one. It can be sent to other processes."""

    path: str = ""

    def apply(self, frames: Frames, claim: Claim) -> Frames:
        """Mark uint8 RGB frames (F, H, W, 3) with the start of the video's id, or else of the adapter's version.

        Raises:
            MagicIDError: The watermarker cannot be loaded, or has returned other frames.
        """
        name = (claim.video_id or "").removeprefix("video_") or claim.adapter_version or claim.base_sha256
        marked = load_watermarker(self.path).embed(frames, int(name[:DIGITS], 16))
        if not isinstance(marked, np.ndarray) or (marked.shape, marked.dtype) != (frames.shape, frames.dtype):
            raise MagicIDError(f"the watermarker {self.path} changed the frames' shape or dtype", "correct its `embed`")
        return marked

    def remove(self, frame: Frames) -> Frames:
        """Return an RGB frame (H, W, 3) without its mark, if it has one, so that a continuation does not inherit it."""
        watermarker = load_watermarker(self.path)
        for share in _REMOVED_SHARES:
            number = watermarker.read(frame[None])
            if number is None:
                break
            change = watermarker.embed(frame[None], number)[0].astype(np.int16) - frame
            frame = np.clip(np.rint(frame - share * change), 0, 255).astype(np.uint8)
        return frame


def marking_from(watermark: bool, watermarker: str) -> Marking | None:
    """Return the marking that the two options select, or None if it is off. Raises MagicIDError if they are invalid."""
    if watermarker and not watermark:
        raise MagicIDError("a watermarker is named, but the watermark is off", "also switch `watermark` on")
    load_watermarker(watermarker)
    return Marking(watermarker) if watermark else None


@functools.cache
def load_watermarker(path: str) -> Watermarker:
    """Return the object at `package.module:ATTRIBUTE`, or the built-in watermarker. Raises MagicIDError.

    An import runs code, so the path must come from the operator, and never from a request or a stored file.
    """
    if not path:
        return TileWatermarker()
    if not is_import_path(path):
        raise MagicIDError(f"the watermarker {path!r} is not an import path", "write it as package.module:ATTRIBUTE")
    try:
        watermarker = pkgutil.resolve_name(path)
    except Exception as error:  # The module's own code may raise anything.
        problem = f"cannot import the watermarker {path}: {error_message(error)}"
        raise MagicIDError(problem, "install its package on every node, or correct the path") from error
    if isinstance(watermarker, type) or not isinstance(watermarker, Watermarker):
        raise MagicIDError(f"{path} is not a watermarker", "name an instance that has the methods `embed` and `read`")
    return watermarker


def find_marks(data: bytes, watermarker: str = "") -> list[str]:
    """Return the hexadecimal digits of each watermark in a video or an image, in the order of their appearance.

    Args:
        watermarker: The import path of a watermarker to try before the built-in one. Raises MagicIDError if it is bad.
    """
    watermarkers = [load_watermarker(path) for path in dict.fromkeys([watermarker, ""])]
    numbers = (each.read(frames) for frames in stretches(data) for each in watermarkers)
    return [f"{number:0{DIGITS}x}" for number in dict.fromkeys(numbers) if number is not None]


def stretches(data: bytes) -> Iterator[Frames]:
    """Yield frames (F, H, W, 3) from a file's first and last second, every two adjacent seconds, and every four.

    Short stretches separate the parts of a joined video, whose marks differ. Long ones bring out a weak mark.
    """
    recent: deque[Sequence[Frames]] = deque(maxlen=_LONG_STRETCH_S)
    for count, second in enumerate(_sampled_seconds(data), 1):
        recent.append(second)
        yield _stacked(list(recent)[-2:])
        if count % _LONG_STRETCH_S == 0:
            yield _stacked(recent)
    if len(recent) > 1:
        yield _stacked([recent[-1]])
    if len(recent) > 2 and count % _LONG_STRETCH_S:
        yield _stacked(recent)


def _stacked(seconds: Iterable[Sequence[Frames]]) -> Frames:
    frames = list(chain.from_iterable(seconds))
    return np.stack([frame for frame in frames if frame.shape == frames[-1].shape])  # A video's size may change.


def _sampled_seconds(data: bytes) -> Iterator[Sequence[Frames]]:
    """Yield some RGB frames of each second, as far as the file can be decoded."""
    try:
        with av.open(io.BytesIO(data), "r", container_options=_FORMATS) as container:
            for _, second in groupby(container.decode(video=0), lambda picture: int(picture.time or 0)):
                intervals = groupby(second, lambda picture: int((picture.time or 0) * _SAMPLES_PER_SECOND))
                yield list(to_rgb(next(pictures) for _, pictures in intervals))
    except (av.FFmpegError, IndexError, OSError):
        return
