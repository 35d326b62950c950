"""A cache of base model clips that several runs share, so that each clip is generated only once.

A clip's id is a hash of everything that determines its pixels, so equal clips have the same id in every run. Base model
clips use no adapter, so they show none of the people whose photos were provided.
"""

from __future__ import annotations

import logging

from magicid import storage
from magicid.clips.wanted import BASE_METHODS
from magicid.errors import StorageError
from magicid.runs.directory import Run, clip_uri
from magicid.schema import Clip

_SUFFIXES = (".safetensors", ".mp4")  # Copied in this order, so that an existing MP4 implies a complete clip.
_log = logging.getLogger(__name__)


class SharedClips:
    """Copies base model clips between a run and the cache folder that runs share (`fleet.shared_clips`).

    Storage errors are logged and treated as cache misses.

    Args:
        location: any fsspec URL. An empty string disables sharing.
    """

    def __init__(self, location: str, run: Run) -> None:
        self.location = location
        self.run = run
        self._taken: set[str] = set()  # The ids of the clips that were copied from the shared folder.

    def take(self, clip: Clip) -> bool:
        """Copy a clip's files from the shared folder into the run, and return whether that succeeded."""
        if not self._is_shared(clip):
            return False
        try:
            if not storage.exists(self._video(clip)):
                return False
            self._taken.add(clip.clip_id)
            self._copy(clip, self.location, self.run.location)
        except StorageError as error:
            _log.warning("clip %s will be generated again: %s", clip.clip_id, error)
            return False
        return True

    def keep(self, clip: Clip) -> None:
        """Copy a newly generated base clip to the shared folder, unless an intact copy is already there."""
        if self._is_shared(clip) and clip.error is None:
            try:
                # If a clip was copied from there but still had to be generated, the shared copy is corrupt.
                if clip.clip_id in self._taken or not storage.exists(self._video(clip)):
                    self._copy(clip, self.run.location, self.location)
            except StorageError as error:
                _log.warning("clip %s is not shared with other runs: %s", clip.clip_id, error)

    def _video(self, clip: Clip) -> str:
        return storage.join(self.location, clip_uri(clip.clip_id, _SUFFIXES[-1]))

    def _is_shared(self, clip: Clip) -> bool:
        return bool(self.location) and clip.method in BASE_METHODS.values() and clip.adapter_uri is None

    @staticmethod
    def _copy(clip: Clip, source: str, target: str) -> None:
        for suffix in _SUFFIXES:
            uri = clip_uri(clip.clip_id, suffix)
            storage.write_bytes(storage.join(target, uri), storage.read_bytes(storage.join(source, uri)))
