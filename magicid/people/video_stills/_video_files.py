"""Sample evenly spaced frames from a video file, which may be damaged or incomplete.

The file is read twice: first to list its packets, and then to decode those that the samples need. Seeking would be
inexact in a file without an index, such as a camcorder's MPEG-TS or a browser's recording.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import av
import numpy as np
from av.container import InputContainer
from numpy.typing import NDArray

from magicid.errors import MagicIDError
from magicid.people.video_stills._declared_crop import Margins, read_margins
from magicid.people.video_stills.video_display import as_displayed

SAMPLED_FRAMES = 48
# FFmpeg's playlist formats would open further files and URLs.
_CONTAINERS = "mov,matroska,avi,mpegts,mpeg,asf,flv,ogg,dv,mxf"
_DECODER_OPTIONS = {"max_pixels": str(8192 * 8192)}
_MAX_DECODED = 15_000  # frames for all samples together
_MAX_DELAY = 64  # The packets after which a decoder's reordering and threads have returned a frame.
_MIN_INTACT = 0.25  # If a smaller fraction of the samples is intact, the damaged ones are used too.
_MAX_SHORTFALL_S = 1.0  # A declared duration may be an estimate.
_MAX_GAP = 10  # as a multiple of the usual time between frames
_ACTION = "give a video that a player can show, such as an MP4, MOV, WebM, MKV, AVI or MTS file"
# The logger keeps its released name, because it is the default of an argument of `sample_frames`.
_log = logging.getLogger("magicid.people.video_stills.video_files")


class NoVideoStream(MagicIDError):
    """The container is readable, but it has no video, or only one that is encrypted or in an unknown codec."""


@dataclass(frozen=True, order=True, slots=True)
class _Position:
    """A frame's time, the number of its packet, and that of the keyframe at which its decoding starts."""

    seconds: float
    packet: int
    keyframe: int


@dataclass(frozen=True)
class VideoSource:
    """A video, and the limits within which FFmpeg reads it.

    Attributes:
        name: The video's name in messages.
        file: Its path, or an open file that can seek.
        max_decoded_pixels: The approximate number of pixels that may be decoded for all samples together.
    """

    name: str
    file: Path | IO[bytes]
    container_options: Mapping[str, str] = field(default_factory=lambda: {"format_whitelist": _CONTAINERS})
    decoder_options: Mapping[str, str] = field(default_factory=lambda: _DECODER_OPTIONS)
    max_decoded_pixels: float = math.inf

    @contextmanager
    def open(self) -> Iterator[tuple[InputContainer, av.VideoStream]]:
        """Yield the container and its main video stream. Raises MagicIDError, FFmpegError or OSError."""
        if not isinstance(self.file, Path):
            self.file.seek(0)
        # Without this option, av 18 rejects metadata that is not UTF-8. av 19 accepts it, and has no such option.
        lenient: dict[str, Any] = {"metadata_errors": "ignore"} if av.__version__.startswith("18.") else {}
        with av.open(
            f"file:{self.file}" if isinstance(self.file, Path) else self.file,
            "r",
            options=dict(self.decoder_options),
            container_options=dict(self.container_options),
            **lenient,
        ) as container:
            stream = container.streams.best("video")  # The first one may be a cover or a preview.
            if not isinstance(stream, av.VideoStream) or not stream.codec_context:
                raise NoVideoStream(f"{self.name} has no video frames in a known format", _ACTION)
            yield container, stream

    def margins(self) -> Margins:
        """Return the margins that the container hides. The video must not be open. Raises as `open` does."""
        with self.open() as (_, stream):
            index = stream.index
        with self.file.open("rb") if isinstance(self.file, Path) else nullcontext(self.file) as file:
            return read_margins(file, index)


def sample_frames(
    video: Path, count: int, warn: Callable[[str], object] = _log.warning
) -> dict[float, NDArray[np.uint8]]:
    """Return up to `count` evenly spaced RGB frames (H, W, 3) as a player shows them, by their time in seconds.

    Args:
        warn: Receives a message about each kind of frames that was skipped.

    Raises:
        MagicIDError: The file is missing, it is not a video, or none of its frames can be decoded.
    """
    return sample_source(VideoSource(str(video), Path(video)), count, warn)


def sample_source(video: VideoSource, count: int, warn: Callable[[str], object]) -> dict[float, NDArray[np.uint8]]:
    try:
        positions, frame_pixels = _list_frames(video, warn)
        wanted = _evenly_spaced(positions, count, min(_MAX_DECODED, video.max_decoded_pixels / frame_pixels), warn)
        frames, damaged = _decode(video, positions, wanted, "AUTO")
        if damaged:  # Parallel decoding reports an error several packets late, and loses intact frames with it.
            frames.clear()
            frames, damaged = _decode(video, positions, wanted, "NONE")
    except (av.FFmpegError, OSError) as error:
        raise MagicIDError(f"cannot read {video.name} as a video: {error.strerror}", _ACTION) from error
    if not frames:
        raise MagicIDError(f"{video.name} has no video frames that can be decoded", _ACTION)

    # Damage smears the following frames, up to the next keyframe.
    kept = [each for each in frames if damaged.isdisjoint(range(each.keyframe, each.packet + 1))]
    if len(kept) < _MIN_INTACT * len(frames):
        warn("most of the video is damaged: check the photos for smears and blocks")
        kept = list(frames)
    elif damaged:
        warn(f"parts of the video are damaged and were skipped, which left {len(kept)} of {len(wanted)} samples")
    return {each.seconds - wanted[0].seconds: frames[each] for each in kept}


def read_packets(container: InputContainer) -> Iterator[av.Packet]:
    """Yield the packets of all streams, up to the end of the file or of its readable part. Raises MagicIDError."""
    with suppress(av.InvalidDataError, av.EOFError):
        for packet in container.demux():
            is_video = packet.stream is not None and packet.stream.type == "video"
            if is_video and packet.has_sidedata("encryption_info"):
                raise NoVideoStream("the video is encrypted", "give the camera's original file")
            if packet.size:
                yield packet


def _list_frames(video: VideoSource, warn: Callable[[str], object]) -> tuple[dict[int, _Position], int]:
    """Return the frames that a player shows, by the numbers of their packets, and the pixels per frame."""
    positions = {}
    keyframes: deque[_Position] = deque(maxlen=2)
    numbers = itertools.count()
    seconds = start_s = offset_s = latest_s = end_s = 0.0
    with video.open() as (container, stream):
        frame_pixels = max(1, stream.codec_context.width * stream.codec_context.height)
        frame_s = float(1 / (stream.guessed_rate or 25))
        for packet in read_packets(container):
            ticks = packet.dts if packet.pts is None else packet.pts
            if ticks is not None:
                start_s = float(ticks * packet.time_base)
                end_s = max(end_s, start_s + float((packet.duration or 0) * packet.time_base))
            if packet.stream is not stream:
                continue
            number = next(numbers)
            seconds = seconds + frame_s if ticks is None else start_s + offset_s
            if number and packet.is_keyframe and seconds < latest_s:  # The clock restarts in joined recordings.
                offset_s += latest_s + frame_s - seconds
                seconds = latest_s + frame_s
            latest_s = max(latest_s, seconds) if number else seconds
            if packet.is_keyframe or not number:
                keyframes.append(_Position(seconds, number, number))
            # A frame that is stored after a keyframe but shown before it also needs the previous keyframe.
            earlier = [each.packet for each in keyframes if each.seconds <= seconds]
            if earlier and not packet.is_discard:  # A trimmed video hides frames.
                positions[number] = _Position(seconds, number, earlier[-1])
        declared_s = (container.duration or 0) / av.time_base
    if end_s < declared_s - _MAX_SHORTFALL_S:
        warn(f"the file ends after {end_s:.0f} of its {declared_s:.0f} seconds: copy it again to use the rest")
    gaps = np.diff(sorted(each.seconds for each in positions.values()))
    if len(gaps) and (missing_s := gaps[gaps > _MAX_GAP * np.median(gaps)].sum()):
        warn(f"the video has no frames for {missing_s:.1f} seconds, so it was paused or has lost a part")
    return positions, frame_pixels


def _evenly_spaced(
    positions: dict[int, _Position], count: int, max_decoded: float, warn: Callable[[str], object]
) -> list[_Position]:
    """Choose up to `count` frames, each so near its keyframe that all can be decoded in a bounded time."""
    starts = min(count, len({each.keyframe for each in positions.values()}))
    near = sorted(each for each in positions.values() if (each.packet - each.keyframe) * starts <= max_decoded)
    if skipped := len(positions) - len(near):
        warn(f"the video has few keyframes, so {skipped} of its {len(positions)} frames were skipped to save time")
    return [near[round(index)] for index in np.linspace(0, len(near) - 1, min(count, len(near)))]


def _decode(
    video: VideoSource, positions: dict[int, _Position], wanted: list[_Position], thread_type: str
) -> tuple[dict[_Position, NDArray[np.uint8]], set[int]]:
    """Return the wanted frames, or the next ones where they are missing, and the numbers of the damaged packets."""
    pending = deque(wanted)
    frames = {}
    damaged: set[int] = set()
    margins = video.margins()
    with video.open() as (container, stream):
        stream.codec_context.thread_type = thread_type
        stream.codec_context.options = dict(video.decoder_options)
        for neighbours in _with_neighbours(_decode_pending(container, stream, pending, damaged)):
            position = positions.get(neighbours[1].pts or 0)
            if position and pending and position >= pending[0]:
                frames[position] = as_displayed(neighbours, float(stream.sample_aspect_ratio or 1), margins)
                while pending and position >= pending[0]:
                    pending.popleft()
    return frames, damaged


def _decode_pending(
    container: InputContainer, stream: av.VideoStream, pending: deque[_Position], damaged: set[int]
) -> Iterator[av.VideoFrame]:
    """Yield the frames that lead to the first pending one, with their packets' numbers as `pts`, and note damage."""

    def decode(packet: av.Packet | None) -> list[av.VideoFrame]:
        try:
            frames = stream.decode(packet)
        except av.FFmpegError:
            damaged.add(last)
            return []
        damaged.update(frame.pts or 0 for frame in frames if frame.is_corrupt)
        return frames

    last = -1
    for number, packet in enumerate(packet for packet in read_packets(container) if packet.stream is stream):
        while pending and number > pending[0].packet + _MAX_DELAY:
            damaged.add(pending.popleft().packet)
        if not pending:
            return
        if number < pending[0].keyframe:
            continue
        if number > last + 1:
            stream.codec_context.flush_buffers()
        packet.pts = last = number
        if packet.is_corrupt or (number == 0 and not packet.is_keyframe):
            damaged.add(number)
        yield from decode(packet)
    yield from decode(None)


def _with_neighbours(frames: Iterator[av.VideoFrame]) -> Iterator[tuple[av.VideoFrame, ...]]:
    """Yield each frame between the previous and the next one. At either end, the only neighbour stands for both."""
    previous = None
    frame = next(frames, None)
    while frame:
        following = next(frames, None)
        yield previous or following or frame, frame, following or previous or frame
        previous = frame
        frame = following
