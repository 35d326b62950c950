"""Continues a video: reads its last frame, and appends the clip that starts from that frame.

The video's compressed frames are copied, so they lose no quality however often it is continued, and the memory needed
is a small multiple of the file's size.
"""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, islice

import av
import numpy as np
from numpy.typing import NDArray

from magicid.clips.mp4 import Frames, encode_mp4, open_mp4, rgb_frames
from magicid.errors import MagicIDError, StorageError
from magicid.videos.h264_levels import equal_but_for_level

MAX_JOINED_FRAMES = 481  # 20 seconds at 24 fps. A file is signed in memory, and every continuation stores it again.
_CHUNK_FRAMES = 32  # The number of decoded frames in memory while a video is re-encoded.

Encoder = Callable[[Frames, int], bytes]


@dataclass(frozen=True)
class VideoTail:
    """A video's last frame as uint8 RGB (H, W, 3), its number of frames and its rounded frame rate."""

    last_frame: NDArray[np.uint8]
    frames: int
    fps: int


def check_length(video_frames: int, clip_frames: int) -> None:
    """Raise MagicIDError if a video and a clip that starts with its last frame exceed `MAX_JOINED_FRAMES` together."""
    if (total := video_frames + clip_frames - 1) > MAX_JOINED_FRAMES:
        raise MagicIDError(
            f"the joined video would have {total} frames, and the limit is {MAX_JOINED_FRAMES}",
            "add fewer frames, or start a new video",
        )


def read_tail(video: bytes) -> VideoTail:
    """Decode an MP4 from its last keyframe on. Raises StorageError if it is not a video."""
    with open_mp4(video) as container:
        stream = container.streams.video[0]
        container.seek(stream.duration or 0, stream=stream)
        last = deque(rgb_frames(container), maxlen=1)
        if not last:
            raise StorageError("the video's last frame cannot be decoded", "give a complete copy")
        return VideoTail(last[0], stream.frames, round(float(stream.average_rate or 1)))


def join(video: bytes, clip_FHWC: Frames, fps: int, *, encode: Encoder = encode_mp4) -> bytes:
    """Return an unsigned MP4 of `video`, followed by the clip without its first frame, which repeats the video's last.

    A video from another encoder, or with the settings of another magicid version, is re-encoded this one time.

    Args:
        clip_FHWC: At least two uint8 RGB frames of the video's size.
        encode: `encode_mp4` or `encode_compact`.

    Raises:
        StorageError: `video` is not a video.
        ValueError: The frames have the wrong size or dtype.
    """
    added = encode(clip_FHWC[1:], fps)
    with open_mp4(video) as first, open_mp4(added) as second:
        old = first.streams.video[0].codec_context
        new = second.streams.video[0].codec_context
        if (old.width, old.height) != (new.width, new.height):
            raise ValueError(f"the video is {old.width}x{old.height}, but the clip is {new.width}x{new.height}")
        can_copy = equal_but_for_level(old.extradata or b"", new.extradata or b"")
    return _concatenate(chain([video] if can_copy else _reencoded(video, fps, encode), [added]), fps)


def _reencoded(video: bytes, fps: int, encode: Encoder) -> Iterator[bytes]:
    with open_mp4(video) as container:
        frames = rgb_frames(container)
        while chunk := list(islice(frames, _CHUNK_FRAMES)):
            yield encode(np.stack(chunk), fps)


def _concatenate(parts: Iterable[bytes], fps: int) -> bytes:
    """Copy the frames of MP4s from our encoders into one. They have no B-frames, so their packets are in order."""
    buffer = io.BytesIO()
    position = 0
    with av.open(buffer, "w", format="mp4") as target:
        for part in parts:
            with open_mp4(part) as source:
                if not position:
                    stream = target.add_stream_from_template(source.streams.video[0])
                for packet in source.demux(video=0):
                    if packet.size:  # The last packet is an empty end-of-stream marker.
                        packet.stream = stream
                        packet.time_base = Fraction(1, fps)
                        packet.pts = position
                        packet.dts = position
                        packet.duration = 1
                        target.mux(packet)
                        position += 1
    return buffer.getvalue()
