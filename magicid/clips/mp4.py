"""Encodes and decodes clips as H.264 MP4, and turns a photo into a clip.

Frames are uint8 RGB (F, H, W, 3). Rewards are measured on small clips, so the encoding is nearly lossless. At the
quality settings used, most of the error comes from the chroma subsampling of yuv420p. That pixel format is used
because it is the only one that every browser plays.
"""

from __future__ import annotations

from collections.abc import Iterator

import av
import cv2
import numpy as np
from av.container import InputContainer
from av.video.reformatter import ColorRange, Colorspace, VideoReformatter
from numpy.typing import NDArray
from PIL import Image

from magicid.clips._h264 import (
    EXACT,
    QUICK_PIXELS,
    QUICK_X264,
    X264,
    Frames,
    compact_options,
    encode_pictures,
    open_mp4,
    to_rgb,
)
from magicid.errors import StorageError
from magicid.storage import read_bytes


def encode_mp4(frames_FHWC: Frames, fps: int, *, crf: int | None = None) -> bytes:
    """Encode uint8 RGB frames (F, H, W, 3), with even H and W, as an H.264 MP4 that plays at `fps`.

    The MP4's frame index is written last, so a truncated file cannot be mistaken for a complete one.

    Args:
        crf: x264's constant rate factor, up to 51; higher values give smaller files. The default is nearly lossless.
            With a value, large frames also use the slower preset `medium`.

    Raises:
        ValueError: the frames are empty or not uint8 (F, H, W, 3), their height or width is odd, or `fps` is below 1.
    """
    frames = _checked(frames_FHWC, fps)
    if crf is not None:
        return _encode(frames, fps, X264 | {"crf": str(crf)})
    return _encode(frames, fps, QUICK_X264 if frames.shape[1] * frames.shape[2] >= QUICK_PIXELS else X264)


def encode_compact(frames_FHWC: Frames, fps: int) -> bytes:
    """Do what `encode_mp4` does, but at an ordinary bit rate for viewing. Small frames stay nearly lossless."""
    frames = _checked(frames_FHWC, fps)
    return _encode(frames, fps, compact_options(frames.shape[1] * frames.shape[2], fps))


def _checked(frames_FHWC: Frames, fps: int) -> Frames:
    frames = np.asarray(frames_FHWC)
    if frames.dtype != np.uint8 or frames.ndim != 4 or frames.shape[-1] != 3 or len(frames) == 0:
        raise ValueError(f"frames must be uint8 (F, H, W, 3) with F > 0, not {frames.dtype} {frames.shape}")
    height, width = frames.shape[1:3]
    if height % 2 or width % 2 or fps < 1:
        raise ValueError(f"height and width must be even and fps at least 1, not {height}x{width} at {fps} fps")
    return frames


def _encode(frames: Frames, fps: int, options: dict[str, str]) -> bytes:
    converter = VideoReformatter()  # `VideoFrame.reformat` would set up a new one for every frame.
    pictures = (
        converter.reformat(
            av.VideoFrame.from_ndarray(np.ascontiguousarray(pixels), format="rgb24"),
            format="yuv420p",
            dst_colorspace=Colorspace.ITU709,
            dst_color_range=ColorRange.MPEG,
            interpolation=EXACT,
        )
        for pixels in frames
    )
    height, width = frames.shape[1:3]
    return encode_pictures(pictures, height, width, fps, options)


def rgb_frames(container: InputContainer) -> Iterator[NDArray[np.uint8]]:
    """Decode the rest of the first video stream, one uint8 RGB frame (H, W, 3) at a time."""
    yield from to_rgb(container.decode(video=0))


def decode_mp4(data: bytes) -> tuple[Frames, int]:
    """Decode a file's first video stream, and return its uint8 RGB frames (F, H, W, 3) and its rounded frame rate.

    Raises:
        StorageError: the data is not a video, or has fewer frames than its index lists.
    """
    with open_mp4(data) as container:
        stream = container.streams.video[0]
        frames = list(rgb_frames(container))
        expected = stream.frames
        rate = stream.average_rate
    if not frames or len(frames) < expected:
        raise StorageError(
            f"the clip is truncated: {len(frames)} of {expected} frames can be decoded", "remove the file and run again"
        )
    return np.stack(frames), round(float(rate or 1))


def read_clip(location: str) -> tuple[Frames, int]:
    """Read a stored clip's frames and frame rate. Raises StorageError if it is missing, invalid or truncated."""
    data = read_bytes(location)
    try:
        return decode_mp4(data)
    except StorageError as error:
        raise StorageError(f"{location}: {error.problem}", error.action) from error


def inflate_photo(image_HWC: NDArray[np.uint8], frames: int, height: int, width: int) -> Frames:
    """Turn a photo into a static uint8 clip (frames, height, width, 3), as the paper does for SFT and static pairs.

    The photo is centre-cropped to the clip's aspect ratio, resized with antialiasing and repeated.
    """
    photo_height, photo_width = image_HWC.shape[:2]
    scale = min(photo_height / height, photo_width / width)
    # Rounding can make a product exceed the photo's side, and Pillow rejects a box outside the photo.
    crop_height = min(photo_height, scale * height)
    crop_width = min(photo_width, scale * width)
    top = (photo_height - crop_height) / 2
    left = (photo_width - crop_width) / 2
    resized = Image.fromarray(image_HWC).resize(
        (width, height), Image.Resampling.LANCZOS, box=(left, top, left + crop_width, top + crop_height)
    )
    return np.repeat(np.asarray(resized)[None], frames, axis=0)


def pan_photo(image_HWC: NDArray[np.uint8], frames: int, height: int, width: int, seed: int) -> Frames:
    """Turn a photo into a uint8 clip (F, height, width, 3) that smoothly pans, rotates and zooms.

    The photo shifts by up to 10% of its width and 8.3% of its height, and rotates by up to 8 degrees. It is enlarged by
    6%, and zooms by up to 8% around that size. Each of these motions oscillates 0.5 to 1.5 times per clip. Areas beyond
    the border are mirrored.

    Args:
        seed: the seed for the phases and frequencies.
    """
    random = np.random.default_rng(seed)
    phases = random.uniform(0, 2 * np.pi, 4)
    frequencies = random.uniform(0.5, 1.5, 4)
    swings = np.sin(np.linspace(0, 2 * np.pi, frames)[:, None] * frequencies + phases)  # (F, 4)
    photo = inflate_photo(image_HWC, 1, height, width)[0]
    warped = []
    for x, y, turn, size in swings:
        matrix = cv2.getRotationMatrix2D((width / 2, height / 2), 8 * turn, 1.06 * (1 + 0.08 * size))
        matrix[:, 2] += (0.1 * width * x, 0.083 * height * y)
        warped.append(
            cv2.warpAffine(photo, matrix, (width, height), flags=cv2.INTER_LINEAR, borderMode=cv2.BORDER_REFLECT)
        )
    return np.stack(warped)
