"""Encodes a finished job's frames as an MP4 with signed provenance metadata, and stores it."""

from __future__ import annotations

import numpy as np

from magicid import storage
from magicid.adapters.provenance import Signer
from magicid.clips.label import without_label
from magicid.videos._generation.safeguards import new_claim, signed_mp4
from magicid.videos._watermarks import Marking
from magicid.videos.joining import read_tail
from serve.clips import clip_uri
from serve.replica.sources import read_source
from serve.schema import Job, Source


class ClipWriter:
    """Encodes clips as MP4, signs their provenance metadata, and stores them in the folder or URL `location`.

    Args:
        visible_label: Whether to draw "AI" on every frame.
        marking: The invisible watermark, or None if it is off.
    """

    def __init__(
        self,
        location: str,
        base_sha256: str,
        signer: Signer,
        *,
        visible_label: bool = False,
        marking: Marking | None = None,
    ) -> None:
        self.location = location
        self.base_sha256 = base_sha256
        self.signer = signer
        self.visible_label = visible_label
        self.marking = marking

    def write(self, job: Job, frames: np.ndarray) -> tuple[str, str]:
        """Encode and store a job's video. Return the file's path relative to `location`, and its SHA-256.

        `frames` is a uint8 array of shape (frames, height, width, 3). They follow the video that the job continues.

        Raises:
            StorageError: The file cannot be written.
            SourceUnavailable: The source video was deleted.
            SigningUnavailable: The time-stamp authority has failed, or the certificate has expired.
        """
        source = job.request.source
        fps = job.request.fps
        versions = [str(adapter.target.version) for adapter in job.adapters]
        claim = new_claim(job.target.model.split(":")[0], self.base_sha256, versions, source, job.id)
        earlier = read_source(self.location, source) if source and source.kind == "video" else b""
        video = signed_mp4(
            frames, fps, claim, self.signer, visible_label=self.visible_label, marking=self.marking, earlier=earlier
        )
        uri = clip_uri(job.id, job.fence)
        return uri, storage.write_bytes(storage.join(self.location, uri), video)

    def last_frame(self, video: Source) -> np.ndarray:
        """Return a stored video's last frame (H, W, 3) without its label and its watermark.

        Raises:
            SourceUnavailable, StorageError: The video was deleted or cannot be read.
        """
        frame = read_tail(read_source(self.location, video)).last_frame
        return without_label((self.marking or Marking()).remove(frame))  # The watermark may have been on earlier.

    def remove(self, uri: str) -> None:
        """Remove a clip that is no longer needed. Raises StorageError."""
        storage.remove(storage.join(self.location, uri))
