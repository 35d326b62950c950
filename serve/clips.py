"""Reads and removes finished videos on storage, and renders their thumbnails and spritesheets.

Images are rendered on request and never stored, so deleting a video leaves nothing behind. Each image is signed with
the same C2PA provenance metadata as its video.
"""

from __future__ import annotations

import io
import math
import threading
from collections.abc import Iterator
from itertools import islice

import av
import numpy as np
from PIL import Image

from magicid.adapters import provenance
from magicid.adapters.provenance import Signer
from magicid.errors import StorageError
from magicid.storage import file_size, join, open_fs, public_name, read_bytes, remove, remove_partials
from serve.schema import Job

MEDIA_TYPES = {"video": "video/mp4", "thumbnail": "image/webp", "spritesheet": "image/jpeg"}
_CHUNK = 256 << 10
_TILES = 16  # Frames in a spritesheet, arranged row by row in time order.
_COLUMNS = 4
_TILE_PX = 240  # The length of a tile's longer side.
_THUMBNAIL_PX = 640
_DECODING = threading.BoundedSemaphore(2)  # Limits decoders per process; each uses a core and holds frames.


def clip_uri(job_id: str, fence: int) -> str:
    """Return the path of a job's video file, relative to the folder or URL where videos are stored.

    `fence` is a counter that increases each time a worker claims the job. It is part of the file name, so two workers
    never write the same file.
    """
    return f"{job_id[-2:]}/{job_id}-{fence}.mp4"


def remove_all(location: str, *jobs: Job) -> None:
    """Remove the video files of every attempt at these jobs, including partly written files.

    This also covers a file whose worker died before it recorded the file in the database.

    Args:
        location: The folder or URL where videos are stored.

    Raises:
        StorageError: A file cannot be removed.
    """
    for job in jobs:
        uris = {clip_uri(job.id, fence) for fence in range(1, job.fence + 1)}
        for uri in sorted(uris | ({job.video_uri} if job.video_uri is not None else set())):
            remove(join(location, uri))
            remove_partials(join(location, uri))


class Clips:
    """Reads stored videos and renders their preview images. Methods raise StorageError if the storage fails.

    Args:
        location: The folder or URL where videos are stored. Each method takes a `Job.video_uri` relative to it.
        signer: Signs the provenance metadata of thumbnails and spritesheets.
    """

    def __init__(self, location: str, signer: Signer) -> None:
        self._location, self._signer = location, signer

    def size(self, uri: str) -> int:
        """Return the size of a video in bytes."""
        return file_size(join(self._location, uri))

    def read(self, uri: str, start: int, stop: int) -> Iterator[bytes]:
        """Return an iterator over chunks of the video's bytes in the range [start, stop).

        If the file is missing, this call raises StorageError immediately, before iteration starts.
        """
        location = join(self._location, uri)
        fs, path = open_fs(location)
        try:
            file = fs.open(path, "rb")
        except Exception as error:  # Each object store raises its own exception types.
            raise StorageError(
                f"cannot read {public_name(location)}: {type(error).__name__}", "check that it exists and is readable"
            ) from error

        def chunks() -> Iterator[bytes]:
            with file:
                file.seek(start)
                remaining = stop - start
                while remaining > 0 and (data := file.read(min(_CHUNK, remaining))):
                    remaining -= len(data)
                    yield data

        return chunks()

    def thumbnail(self, uri: str) -> bytes:
        """Return the middle frame as a WebP image of at most 640 px on its longer side."""
        with _DECODING:
            data = read_bytes(join(self._location, uri))
            return self._sign_image(_encode_image(_sample_frames(uri, data, 1, _THUMBNAIL_PX)[0], "WEBP"), data)

    def spritesheet(self, uri: str) -> bytes:
        """Return a JPEG with up to 16 evenly spaced frames of the video, four per row."""
        with _DECODING:
            return self._spritesheet(uri, read_bytes(join(self._location, uri)))

    def _spritesheet(self, uri: str, data: bytes) -> bytes:
        tiles = _sample_frames(uri, data, _TILES, _TILE_PX)
        width, height = tiles[0].size
        sheet = Image.new("RGB", (width * min(_COLUMNS, len(tiles)), height * math.ceil(len(tiles) / _COLUMNS)))
        for number, tile in enumerate(tiles):
            sheet.paste(tile, (width * (number % _COLUMNS), height * (number // _COLUMNS)))
        return self._sign_image(_encode_image(sheet, "JPEG"), data)

    def _sign_image(self, image: bytes, video: bytes) -> bytes:
        """Sign the image with the video's C2PA provenance metadata, or return it unchanged if there is none."""
        claim = provenance.read(video).claim
        return image if claim is None else provenance.sign(image, claim, self._signer)


def _sample_frames(uri: str, data: bytes, max_frames: int, longest_px: int) -> list[Image.Image]:
    """Decode up to `max_frames` evenly spaced frames, scaled down to at most `longest_px` on the longer side."""
    try:
        with av.open(io.BytesIO(data), "r") as container:
            stream = container.streams.video[0]
            count = stream.frames
            max_frames = min(max_frames, count)
            chosen = {int((number + 0.5) * count / max_frames) for number in range(max_frames)}
            return [
                _downscale(frame, longest_px)
                for number, frame in enumerate(islice(container.decode(stream), max(chosen, default=0) + 1))
                if number in chosen
            ]
    except (av.FFmpegError, IndexError, ZeroDivisionError) as error:
        raise StorageError(f"the video {uri} cannot be decoded: {type(error).__name__}", "generate it again") from error


def _downscale(frame: av.VideoFrame, longest_px: int) -> Image.Image:
    image = Image.fromarray(np.asarray(frame.to_ndarray(format="rgb24")))
    image.thumbnail((longest_px, longest_px), Image.Resampling.LANCZOS)
    return image


def _encode_image(image: Image.Image, image_format: str) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, image_format, quality=90)
    return buffer.getvalue()
