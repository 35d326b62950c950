"""The H.264 encoder's settings, and the steps that decode, convert and encode a clip's YUV pictures."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import cast

import av
import numpy as np
from av.container import InputContainer
from av.video.reformatter import ColorRange, Interpolation, VideoReformatter
from numpy.typing import NDArray

from magicid.errors import StorageError

Frames = NDArray[np.uint8]  # (F, H, W, 3) RGB
# x264's lookahead reads uninitialized memory for small frames, and depends on the thread count. Without it, and with
# one thread, the same frames give the same bytes in every process and on every machine.
X264 = {"crf": "8", "preset": "medium", "x264-params": "mbtree=0:bframes=0:scenecut=0:rc-lookahead=0:weightp=0"}
# Several times as fast with the same PSNR, for files of almost twice the size (benchmarks/bench_mp4.py).
QUICK_X264 = X264 | {"crf": "6", "preset": "ultrafast"}
QUICK_PIXELS = 256 * 256  # Clips with smaller frames take little time with either setting.
# The tools of slower presets that save the most bytes for their time (benchmarks/bench_delivery.py). `chromaloc` states
# where our conversion samples the colours. Without it, they would shift by half a pixel with every continuation.
_COMPACT_TOOLS = "cabac=1:deblock=0,0:8x8dct=1:subme=1:chromaloc=1"
_COMPACT_X264 = QUICK_X264 | {"crf": "19", "x264-params": f"{X264['x264-params']}:{_COMPACT_TOOLS}"}
_MAX_BITS_PER_PIXEL = 0.3  # Limits grainy clips, to 6.5 Mbit/s at 1280x704 and 24 fps.
_BUFFER_FRAMES = 24  # The number of frames over which that limit is averaged.
# Without these flags each conversion between RGB and YUV darkens the picture by a level.
EXACT = Interpolation.BICUBIC | Interpolation.ACCURATE_RND | Interpolation.FULL_CHR_H_INP | Interpolation.FULL_CHR_H_INT
_BT709 = 1  # AVCOL_SPC_BT709, AVCOL_PRI_BT709 and AVCOL_TRC_BT709 share this number


def transcode_compact(
    data: bytes, max_bytes: int, edit: Callable[[av.VideoFrame], av.VideoFrame] | None = None
) -> tuple[bytes, int]:
    """Return a clip of `encode_mp4` as `encode_compact` would encode it, and its frame rate. Raises StorageError.

    The frames stay in YUV, because the two exact conversions would take most of the time.

    Args:
        max_bytes: The size that lowers the bit rate of a long or large clip. Small frames stay nearly lossless.
        edit: Changes each frame.
    """
    with open_mp4(data) as container:
        stream = container.streams.video[0]
        fps = round(float(stream.average_rate or 1))
        height = stream.codec_context.height
        width = stream.codec_context.width
        pixels = height * width
        bits_per_pixel = 8 * max_bytes / (pixels * (stream.frames + _BUFFER_FRAMES))  # The buffer starts full.
        options = compact_options(pixels, fps, min(bits_per_pixel, _MAX_BITS_PER_PIXEL))
        pictures = (edit(picture) if edit else picture for picture in container.decode(stream))
        return encode_pictures(pictures, height, width, fps, options), fps


def compact_options(pixels: int, fps: int, bits_per_pixel: float = _MAX_BITS_PER_PIXEL) -> dict[str, str]:
    if pixels < QUICK_PIXELS:
        return X264
    frame_kbits = round(bits_per_pixel * pixels / 1000)
    return _COMPACT_X264 | {"maxrate": f"{frame_kbits * fps}k", "bufsize": f"{frame_kbits * _BUFFER_FRAMES}k"}


def encode_pictures(
    pictures: Iterable[av.VideoFrame], height: int, width: int, fps: int, options: dict[str, str]
) -> bytes:
    buffer = io.BytesIO()
    with av.open(buffer, "w", format="mp4") as container:
        stream = container.add_stream("libx264", rate=fps, options=options)
        context = stream.codec_context
        context.width = width
        context.height = height
        context.pix_fmt = "yuv420p"
        context.thread_count = 1
        context.colorspace = context.color_primaries = context.color_trc = _BT709
        context.color_range = ColorRange.MPEG
        for picture in pictures:
            container.mux(stream.encode(picture))
        container.mux(stream.encode())
    return buffer.getvalue()


@contextmanager
def open_mp4(data: bytes) -> Iterator[InputContainer]:
    """Open a video for reading. Raises StorageError if it cannot be opened, or cannot be decoded within the block."""
    try:
        with av.open(io.BytesIO(data), "r") as container:
            yield container
    except (av.FFmpegError, IndexError, OSError) as error:
        raise StorageError(f"cannot decode the clip: {error}", "remove the file and run again") from error


def decode_some(data: bytes, choose: Callable[[int], Iterable[int]]) -> Frames:
    """Return the frames (F, H, W, 3) whose indices `choose` returns for the clip's length. Raises StorageError."""
    with open_mp4(data) as container:
        chosen = set(choose(container.streams.video[0].frames))
        pictures = (picture for index, picture in enumerate(container.decode(video=0)) if index in chosen)
        return np.stack(list(to_rgb(pictures)))


def to_rgb(pictures: Iterable[av.VideoFrame]) -> Iterator[NDArray[np.uint8]]:
    converter = VideoReformatter()
    for frame in pictures:
        yield cast(NDArray[np.uint8], converter.reformat(frame, format="rgb24", interpolation=EXACT).to_ndarray())
