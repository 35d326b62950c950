"""Sample frames from a phone's video as a player shows them: rotated, with square pixels, and in sRGB."""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from pathlib import Path

import av
import numpy as np
from av.container import InputContainer
from numpy.typing import NDArray

from magicid.errors import MagicIDError
from magicid.people import hdr

_CONTAINERS = "mov,matroska,avi"  # FFmpeg's playlist formats would open further files and URLs.
_MAX_SIDE_PX = 1920  # more than any training clip has
_ACTION = "give a complete MP4, MOV, WebM, MKV or AVI file"


def sample_frames(video: Path, count: int) -> dict[float, NDArray[np.uint8]]:
    """Return up to `count` evenly spaced RGB frames (H, W, 3), by their time in seconds and in that order.

    Raises:
        MagicIDError: The file is missing or damaged, or it is not a video.
    """
    frames = {}
    try:
        with av.open(f"file:{video}", "r", container_options={"format_whitelist": _CONTAINERS}) as container:
            for stream in container.streams.video[:1]:
                aspect = float(stream.sample_aspect_ratio or 1)
                frames = {frame.time: _as_displayed(frame, aspect) for frame in _decode(container, stream, count)}
    except (av.FFmpegError, OSError) as error:
        raise MagicIDError(f"cannot read {video} as a video: {error.strerror}", _ACTION) from error
    if not frames:
        raise MagicIDError(f"{video} has no video frames", _ACTION)
    return frames


def _decode(container: InputContainer, stream: av.VideoStream, count: int) -> Iterator[av.VideoFrame]:
    """Yield evenly spaced frames, each decoded from the keyframe before it, so that a long video costs little more."""
    # The packets give the times, because a browser's recording declares no duration.
    packets = [(packet.pts, packet.is_keyframe) for packet in container.demux(stream) if packet.pts is not None]
    times = sorted(time for time, _ in packets if time >= 0)  # A trimmed video hides its frames before time 0.
    keyframes = sorted(time for time, is_keyframe in packets if is_keyframe)
    stream.thread_type = "AUTO"
    decoded: Iterator[av.VideoFrame] = iter(())
    current_keyframe = None
    for position in np.linspace(0, len(times) - 1, min(count, len(times))):
        time = times[round(position)]
        if (keyframe := bisect.bisect(keyframes, time)) != current_keyframe:
            current_keyframe = keyframe
            container.seek(time, stream=stream)
            decoded = container.decode(stream)
        if frame := next((each for each in decoded if each.pts is not None and each.pts >= time), None):
            yield frame


def _as_displayed(frame: av.VideoFrame, pixel_aspect: float) -> NDArray[np.uint8]:
    scale = min(1.0, _MAX_SIDE_PX / max(frame.width * pixel_aspect, frame.height))
    width, height = round(scale * frame.width * pixel_aspect), round(scale * frame.height)
    image = frame.to_image(width=width, height=height, interpolation="BICUBIC")
    if signal := hdr.signal_from_codes(frame.color_primaries, frame.color_trc):
        image = hdr.tone_mapped(image, signal)
    return np.rot90(np.asarray(image), round(frame.rotation / 90))
