"""Upload the stills of a manifest's local videos. The videos and their sound stay on this machine.

Stills are the frames of a person's video that serve as training photos. They go to the run directory, where the cluster
can read them.
"""

from __future__ import annotations

import logging
import posixpath
import threading
from collections.abc import Mapping
from typing import Any

from magicid import storage
from magicid.errors import MagicIDError
from magicid.people.images.photo_formats import VIDEO
from magicid.people.lists.rows import ManifestRow
from magicid.people.video_stills._listed_videos import file_sha256
from magicid.people.video_stills._row_stills import Stills, take_stills
from magicid.recipe import Recipe
from magicid.runs.directory import SENT_PHOTOS, Run, identity_uri

ESTIMATED_BYTES = 10**7  # of one video's stills
_log = logging.getLogger(__name__)


class StillSender:
    """Sends videos' stills to one run, from any thread.

    Args:
        recipe: Supplies the face models.
        previous: The rows of the previously uploaded manifest, by id.
        uploaded_sizes: The size of each uploaded file, by `<id>/<file name>`.
    """

    def __init__(
        self, run: Run, recipe: Recipe | None, previous: Mapping[str, Any], uploaded_sizes: Mapping[str, int]
    ) -> None:
        self._run = run
        self._recipe = recipe
        self._previous = previous
        self._uploaded = {f"{SENT_PHOTOS}/{name}" for name in uploaded_sizes}
        self._decoding = threading.Lock()  # The samples of one video take hundreds of megabytes.

    def send(self, video: str, row: ManifestRow) -> list[str]:
        """Return the paths that stand for a video in the uploaded manifest. Raises StorageError.

        A video without stills keeps its own path, like a missing photo.
        """
        try:
            sha256 = file_sha256(video)
        except MagicIDError as error:  # For example, its part of an archive is damaged.
            _log.warning("a video of %s is not sent: %s", row.id, error)
            return [video]
        # Another machine or version could choose other stills, and the person would then look changed.
        prefix = f"{SENT_PHOTOS}/{row.id}/{sha256[:12]}-"
        earlier = [path for path in self._previous.get(row.id, {}).get("photos", ()) if path.startswith(prefix)]
        if earlier and self._uploaded.issuperset(earlier):
            return list(dict.fromkeys(earlier))
        if self._was_read_by_job(video, sha256, row.id):
            _log.warning("%s was started with the video %s itself, so the job keeps reading it there", row.id, video)
            return [video]
        stills = self._take_stills(video, row)
        for message in filter(None, (stills.problem, *stills.remarks)):
            _log.warning("%s: %s", row.id, message)
        files = {prefix + location.rpartition("-")[2]: jpeg for location, jpeg in stills.files.items()}
        for path, jpeg in files.items():
            storage.write_bytes(self._run.path(path), jpeg)
        return list(files) or [video]

    def _was_read_by_job(self, video: str, sha256: str, identity_id: str) -> bool:
        if not self._run.has(identity_uri(identity_id)):
            return False
        person = self._run.identity(identity_id)
        # Earlier versions stored no hash of a video that exceeded a photo's size, but only a warning.
        was_skipped = any(f"/{posixpath.basename(video)} " in each and VIDEO.action in each for each in person.warnings)
        return was_skipped or sha256 in person.originals

    def _take_stills(self, video: str, row: ManifestRow) -> Stills:
        from magicid.people.contact_sheet import load_face_reader  # Its imports are slow.

        if self._recipe is None:
            return Stills(problem=f"{video} is not sent, because its stills need a recipe; pass one")
        with self._decoding:
            try:
                faces = load_face_reader(self._recipe)
            except MagicIDError as error:
                return Stills(problem=f"{video} is not sent, because its stills need the face models here: {error}")
            return take_stills(video, row, self._recipe, faces)
