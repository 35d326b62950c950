"""Embeds images and clips in the report as data URIs, downscaling large ones to stay within a size budget."""

from __future__ import annotations

import base64
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np
from PIL import Image

from magicid import storage
from magicid.clips.mp4 import Frames, decode_mp4, encode_mp4
from magicid.errors import MagicIDError, StorageError
from magicid.runs.directory import Run

BUDGET = 16 * 2**20  # Total MP4 bytes per report. Base64 encoding adds another third.
KEEP_BYTES = 96 * 2**10  # Clips up to this size are embedded without re-encoding.
PREVIEW_SIDE = 320  # The longer side of re-encoded clips, in pixels.
_PREVIEW_CRF = 26
PHOTO_SIDE = 240
POSTER_SIDE = 192
THUMBNAIL_SIDE = 128  # For the photo and the clip in each row of the opening table.
_THUMBNAIL_S = 3  # Such a clip is cut to this length.


@dataclass(frozen=True)
class Video:
    """A clip that is embedded in the report.

    `key` is the key of its MP4 data in `Media.clips`, and `poster` is its first frame as a data URI.
    """

    key: str
    poster: str
    frames: int
    fps: int
    width: int
    height: int


@dataclass
class Media:
    """Collects the clips of one report. Each file is embedded once, however often it is shown."""

    run: Run
    clips: dict[str, str] = field(default_factory=dict)  # Maps a video's key to its data URI.
    spent: int = 0
    allowed: int = BUDGET  # The limit on `spent`, in bytes, until the next call of `share`.
    left_out: int = 0
    _cache: dict[str, Video | str] = field(default_factory=dict)

    def share(self, people: int) -> None:
        """Limit the size of the next identity's clips to an equal share of the report's remaining size budget.

        `people` is the number of identities that remain, including the next one.
        """
        self.allowed = self.spent + (BUDGET - self.spent) // people

    @contextmanager
    def _outside_budget(self) -> Iterator[None]:
        """Embed every clip within the block, without taking any of the budget from other clips."""
        spent = self.spent
        allowed = self.allowed
        self.allowed = sys.maxsize
        self._cache = {uri: clip for uri, clip in self._cache.items() if isinstance(clip, Video)}
        try:
            yield
        finally:
            self.spent = spent
            self.allowed = allowed

    def video(self, uri: str) -> Video | str:
        """Embed a clip and return it, or return a message that says why it cannot be shown.

        `uri` is relative to the run directory.
        """
        if uri not in self._cache:
            self._cache[uri] = self._load(uri)
        return self._cache[uri]

    def thumbnail(self, uri: str) -> Video | str:
        """Return a clip that is already embedded, or embed a small copy of its start outside the size budget.

        If that fails, return a short message.
        """
        if isinstance(embedded := self._cache.get(uri), Video):
            return embedded
        try:
            frames, fps = decode_mp4(storage.read_bytes(self.run.path(uri)))
        except MagicIDError:
            return "cannot be read"
        frames = frames[: _THUMBNAIL_S * fps]
        return self._embed(preview(frames, fps, THUMBNAIL_SIDE), frames, fps, THUMBNAIL_SIDE)

    def still(self, uri: str) -> str | None:
        """Return a clip's first frame as a data URI, or None if the clip cannot be read."""
        try:
            frames, _ = decode_mp4(storage.read_bytes(self.run.path(uri)))
        except MagicIDError:
            return None
        return picture(Image.fromarray(frames[0]), POSTER_SIDE)

    def photo(self, uri: str, side: int = PHOTO_SIDE) -> str | None:
        """Return a reference photo or a still as a data URI, or None if it cannot be read."""
        try:
            with Image.open(io.BytesIO(storage.read_bytes(self.run.path(uri)))) as image:
                return picture(image.convert("RGB"), side)
        except MagicIDError, OSError, ValueError:
            return None

    def _load(self, uri: str) -> Video | str:
        try:
            data = storage.read_bytes(self.run.path(uri))
        except StorageError:
            return f"cannot read {uri}"
        try:
            frames, fps = decode_mp4(data)
        except MagicIDError as error:
            return error.problem
        if len(data) > KEEP_BYTES:
            data = preview(frames, fps)
        if self.spent + len(data) > self.allowed:
            self.left_out += 1
            return f"omitted to keep the report small; see {uri}"
        self.spent += len(data)
        return self._embed(data, frames, fps, POSTER_SIDE)

    def _embed(self, data: bytes, frames: Frames, fps: int, poster_side: int) -> Video:
        key = f"c{len(self.clips)}"
        self.clips[key] = data_uri("video/mp4", data)
        height, width = frames.shape[1:3]
        return Video(key, picture(Image.fromarray(frames[0]), poster_side), len(frames), fps, width, height)


def data_uri(kind: str, data: bytes) -> str:
    """Encode bytes with the MIME type `kind` as a base64 data URI."""
    return f"data:{kind};base64,{base64.b64encode(data).decode()}"


def picture(image: Image.Image, side: int) -> str:
    """Encode an image as a data URI, shrinking it so that its longer side is at most `side` pixels.

    Images of up to 96 pixels are encoded as PNG, and larger ones as JPEG.
    """
    if max(image.size) > side:
        image = image.copy()
        image.thumbnail((side, side), Image.Resampling.LANCZOS)
    buffer = io.BytesIO()
    if max(image.size) <= 96:
        image.save(buffer, "PNG")
        return data_uri("image/png", buffer.getvalue())
    image.save(buffer, "JPEG", quality=86)
    return data_uri("image/jpeg", buffer.getvalue())


def preview(frames_FHWC: Frames, fps: int, longer_side: int = PREVIEW_SIDE) -> bytes:
    """Re-encode a clip as a small MP4 with even dimensions of at most `longer_side` pixels."""
    height, width = frames_FHWC.shape[1:3]
    scale = min(1.0, longer_side / max(height, width))
    new_height, new_width = (max(2, round(side * scale / 2) * 2) for side in (height, width))
    small = [Image.fromarray(frame).resize((new_width, new_height), Image.Resampling.LANCZOS) for frame in frames_FHWC]
    return encode_mp4(np.array(small), fps, crf=_PREVIEW_CRF)
