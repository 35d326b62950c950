"""Keeps compact copies of a version's test clips, so that no review encodes or moderates a clip again.

A run's own clips are nearly lossless, and too large to download by the dozen. The job stores a copy when it measures a
clip. A server adds any copy that is truncated or missing, such as one with a label or a watermark. Copies are
unsigned, because each server has its own certificate. All methods can raise StorageError.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

import av
import numpy as np

from magicid import storage
from magicid.adapters._measurements import REVIEW_COPIES
from magicid.adapters.versions import MANIFEST_NAME, PREVIEW, VERSION_LENGTH, folder_of, read_manifest, release_of
from magicid.clips._h264 import transcode_compact
from magicid.clips.label import label_layout
from magicid.clips.mp4 import decode_mp4, encode_mp4
from magicid.people.privacy import permission
from magicid.runs.directory import Run
from magicid.schema import EVALUATION_CLIP, Clip
from magicid.storage._single_files import read_if_present
from magicid.videos._mp4_index import with_index_first

if TYPE_CHECKING:
    from magicid.adapters.provenance import Claim
    from magicid.videos._watermarks import Marking

MAX_CLIP_BYTES = 700_000  # Twelve clips and the photos then stay below 10 MB.
_BOX_HEADER_BYTES = 8
_BLACK_LUMA, _WHITE_LUMA, _GREY_CHROMA = 16, 235, 128  # In the limited range of stored clips.


@dataclass(frozen=True)
class ReviewCopies:
    """The copies of one test clip. The ids become part of a path, so they must come from the run."""

    run: str
    identity_id: str
    version: str
    clip_id: str

    def read_video(self, *, labelled: bool, marking: Marking | None = None) -> bytes | None:
        """Return the stored MP4 with this label and watermark, or None if it is missing or truncated."""
        video = read_if_present(self._video_file(labelled, marking))
        return video if video and _is_complete(video) else None

    def store_video(self, video: bytes, *, labelled: bool, marking: Marking | None = None) -> None:
        """Store a result of `encode_copy`."""
        self._store(self._video_file(labelled, marking), video)

    def read_category(self, check_sha256: str) -> str | None:
        """Return the category for which a moderation check blocked the clip, "" if it passed, or None if unknown."""
        try:
            return str(json.loads(read_if_present(self._category_file(check_sha256)) or b"")["category"])
        except ValueError, KeyError, TypeError:
            return None

    def store_category(self, check_sha256: str, category: str) -> None:
        """Store the result of a moderation check. The hash must change with any setting that could change it."""
        self._store(self._category_file(check_sha256), json.dumps({"category": category}).encode())

    @property
    def _person_folder(self) -> str:
        return storage.join(self.run, REVIEW_COPIES, self.identity_id)

    def _video_file(self, labelled: bool, marking: Marking | None) -> str:
        suffix = "-labelled" if labelled else ""
        if marking:
            suffix += f"-marked-{storage.sha256_json(marking.path)[:16]}"
        return storage.join(self._person_folder, self.version, f"{self.clip_id}{suffix}.mp4")

    def _category_file(self, check_sha256: str) -> str:
        return storage.join(self._person_folder, self.version, f"{self.clip_id}-moderation-{check_sha256[:16]}.json")

    def _store(self, file: str, data: bytes) -> None:
        storage.write_bytes(file, data)
        # A deletion that ran during the encoding has missed the new file.
        if permission.is_deleted(self.run, self.identity_id):
            storage.remove(self._person_folder)
        elif not storage.exists(storage.join(folder_of(self.run, self.identity_id), self.version, MANIFEST_NAME)):
            storage.remove(storage.join(self._person_folder, self.version))


def _is_complete(video: bytes) -> bool:
    """Return whether an MP4 has its index and its frames, and ends with its last box. This decodes nothing."""
    kinds = set()
    position = 0
    while position < len(video):
        size = int.from_bytes(video[position : position + 4], "big")  # A box starts with its size and its kind.
        if size < _BOX_HEADER_BYTES:
            return False
        kinds.add(video[position + 4 : position + _BOX_HEADER_BYTES])
        position += size
    return position == len(video) and {b"moov", b"mdat"} <= kinds


def encode_copy(stored: bytes, *, labelled: bool) -> bytes:
    """Transcode a run's clip into a compact MP4 of the same frame size. Raises StorageError if it is damaged."""
    return with_index_first(*transcode_compact(stored, MAX_CLIP_BYTES, _label_picture if labelled else None))


def with_watermark(stored: bytes, marking: Marking, claim: Claim) -> bytes:
    """Return a run's clip with a watermark, as input for `encode_copy`. Raises StorageError if it is damaged."""
    frames, fps = decode_mp4(stored)
    return encode_mp4(marking.apply(frames, claim), fps)


def prepare(run: Run, clip: Clip) -> None:
    """Store the copy of a generated clip, if it is a test clip of a finished version and has none yet.

    Raises:
        AdapterError: The version's manifest is damaged.
        StorageError: The clip cannot be read, or the copy cannot be written.
    """
    is_test_clip = clip.kind == EVALUATION_CLIP and clip.method in ("sft", "hpo")
    if not (is_test_clip and clip.identity_id and clip.adapter_sha256 and clip.video_uri):
        return
    version = clip.adapter_sha256[:VERSION_LENGTH]
    folder = storage.join(folder_of(run.location, clip.identity_id), version)
    if not storage.exists(storage.join(folder, MANIFEST_NAME)) or release_of(read_manifest(folder)) == PREVIEW:
        return
    copies = ReviewCopies(run.location, clip.identity_id, version, clip.clip_id)
    if copies.read_video(labelled=False) is None:
        copies.store_video(encode_copy(storage.read_bytes(run.path(clip.video_uri)), labelled=False), labelled=False)


def _label_picture(picture: av.VideoFrame) -> av.VideoFrame:
    """Do what `with_label` does for one decoded yuv420p frame, without converting it to RGB."""
    height = picture.height
    width = picture.width
    (rows, columns), label = label_layout(height, width)
    planes = np.array(picture.to_ndarray(), np.uint8)  # The decoder still needs the original.
    planes[:height][rows, columns] = np.where(label, _WHITE_LUMA, _BLACK_LUMA)
    chroma = planes[height:].reshape(2, height // 2, width // 2)
    chroma[:, rows.start // 2 : rows.stop // 2, columns.start // 2 : columns.stop // 2] = _GREY_CHROMA
    return av.VideoFrame.from_ndarray(planes, format="yuv420p")
