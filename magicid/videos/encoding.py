"""Builds the MP4 that a user receives: of an ordinary size, within its H.264 level, and with its index first."""

from __future__ import annotations

from magicid.clips.mp4 import Frames, encode_compact
from magicid.videos._mp4_index import with_index_first
from magicid.videos.joining import join


def encode_for_delivery(frames_FHWC: Frames, fps: int, *, after: bytes = b"") -> bytes:
    """Return an unsigned MP4 of uint8 RGB frames (F, H, W, 3), which can be played while it is downloaded.

    Args:
        after: The MP4 that the frames continue, if any. See `joining.join`.

    Raises:
        StorageError: `after` is not a video.
        ValueError: The frames have the wrong size or dtype.
    """
    video = join(after, frames_FHWC, fps, encode=encode_compact) if after else encode_compact(frames_FHWC, fps)
    return with_index_first(video, fps)
