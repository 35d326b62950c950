"""Chooses a watermarker and the number that it embeds, and finds watermarks in a file.

Anyone who has the watermarker can copy or remove a mark, so a mark is a hint and no proof.
"""

from __future__ import annotations

import functools
import io
import pkgutil
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, groupby
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

import av
import numpy as np

from magicid.clips._h264 import Frames, to_rgb
from magicid.clips._tile_watermark import TileWatermarker
from magicid.errors import MagicIDError, error_message
from magicid.utils.external import is_import_path
from magicid.videos._screen_areas import Area, video_areas

if TYPE_CHECKING:
    from magicid.adapters.provenance import Claim

Spans = tuple[tuple[float, float], ...]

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


@dataclass(frozen=True)
class Mark:
    """A watermark in a file. Its spans are (start, end) in seconds, and cover the whole video. An image has none.

    Attributes:
        found_in: The seconds in each of which at least one frame carries the mark.
        somewhere_in: The seconds that give the mark only if they are read together, so some of them may lack it.
        not_found_in: The other seconds, which show other footage or have lost the mark.
    """

    digits: str
    found_in: Spans = ()
    somewhere_in: Spans = ()
    not_found_in: Spans = ()

    def rows(self) -> list[tuple[str, str]]:
        """Return the names and texts of the spans, for a command's output."""
        named = {"found in": self.found_in, "somewhere in": self.somewhere_in, "not found in": self.not_found_in}
        return [
            (name, ", ".join(f"{start:g} to {end:g} s" for start, end in spans))
            for name, spans in named.items()
            if spans
        ]


class _Second(NamedTuple):
    """Some RGB frames of one second of a video, and the times of its start and its end."""

    frames: list[Frames]
    start: float
    end: float


def find_marks(data: bytes, watermarker: str = "") -> list[str]:
    """Return the hexadecimal digits of the marks that `locate_marks` finds."""
    return [mark.digits for mark in locate_marks(data, watermarker)]


def locate_marks(data: bytes, watermarker: str = "") -> list[Mark]:
    """Return each watermark in a video or an image, in the order of their appearance.

    Args:
        watermarker: The import path of a watermarker to try before the built-in one. Raises MagicIDError if it is bad.
    """
    watermarkers = [load_watermarker(path) for path in dict.fromkeys([watermarker, ""])]
    sightings: defaultdict[int, dict[int, str]] = defaultdict(dict)  # By number and second: a field of `Mark`.
    times: dict[int, tuple[float, float]] = {}
    is_video = False
    for stretch in _stretches(data):
        times |= {index: (second.start, second.end) for index, second in stretch.items()}
        frames = [frame for second in stretch.values() for frame in second.frames]
        is_video |= len(frames) > 1
        if len(stretch) == 2 and any("found_in" in map(seen.get, stretch) for seen in sightings.values()):
            continue  # The pair would only repeat the mark of one of its seconds.
        same_size = np.stack([frame for frame in frames if frame.shape == frames[-1].shape])  # The size may change.
        for number in _read_areas(watermarkers, same_size, always_halves=len(stretch) > 2):
            if len(stretch) == 2 or sightings[number].keys().isdisjoint(stretch):
                sightings[number] |= dict.fromkeys(stretch, "found_in" if len(stretch) == 1 else "somewhere_in")
    in_order = sorted(sightings, key=lambda number: min(sightings[number]))
    return [_mark(number, sightings[number], times if is_video else {}) for number in in_order]


def _mark(number: int, fields: dict[int, str], times: dict[int, tuple[float, float]]) -> Mark:
    spans: defaultdict[str, Spans] = defaultdict(tuple)
    for field, run in groupby(times, lambda index: fields.get(index, "not_found_in")):
        indices = list(run)
        spans[field] += ((round(times[indices[0]][0], 2), round(times[indices[-1]][1], 2)),)
    return Mark(f"{number:0{DIGITS}x}", **spans)


def _read_areas(watermarkers: list[Watermarker], frames: Frames, *, always_halves: bool) -> list[int]:
    """Return the numbers in the whole picture and in the areas that may show a video.

    A reading gives only one number, so the halves of the first marked area are read too, for two videos side by side.
    """

    def read(area: Area) -> list[int]:
        part = area.crop(frames)
        return [number for each in watermarkers if (number := each.read(part)) is not None]

    whole = Area(0, 0, frames.shape[2], frames.shape[1])
    readings = {area: read(area) for area in (*video_areas(frames), whole)}
    marked = [area for area, numbers in readings.items() if numbers]
    if marked or always_halves:
        readings |= {half: read(half) for half in (marked[0] if marked else whole).halves()}
    return list(chain.from_iterable(readings.values()))


def _stretches(data: bytes) -> Iterator[dict[int, _Second]]:
    """Yield each second of a file, every two adjacent seconds, and every four, by their positions.

    Single seconds show where a mark is. Longer stretches bring out a weak mark.
    """
    recent: deque[tuple[int, _Second]] = deque(maxlen=_LONG_STRETCH_S)
    for count, second in enumerate(_sampled_seconds(data), 1):
        recent.append((count, second))
        yield {count: second}
        if count > 1:
            yield dict(list(recent)[-2:])
        if count % _LONG_STRETCH_S == 0:
            yield dict(recent)
    if len(recent) > 2 and count % _LONG_STRETCH_S:
        yield dict(recent)


def _sampled_seconds(data: bytes) -> Iterator[_Second]:
    """Yield each second, as far as the file can be decoded. Its times count from the first frame, as in a player."""
    try:
        with av.open(io.BytesIO(data), "r", container_options=_FORMATS) as container:
            origin = (container.start_time or 0) / av.time_base
            end = 0.0

            def time_of(picture: av.VideoFrame) -> float:
                return max(0, (picture.time or 0) - origin)

            for _, second in groupby(container.decode(video=0), lambda picture: int(time_of(picture))):
                start = end
                samples: dict[int, av.VideoFrame] = {}
                for picture in second:
                    samples.setdefault(int(time_of(picture) * _SAMPLES_PER_SECOND), picture)
                    end = time_of(picture) + float(picture.duration * (picture.time_base or 0))
                yield _Second(list(to_rgb(iter(samples.values()))), start, end)
    except av.FFmpegError, IndexError, OSError:
        return
