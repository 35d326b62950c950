"""Hashes those files of a reward model that can change its scores."""

from __future__ import annotations

from pathlib import PurePath

from magicid import storage
from magicid.models import locations
from magicid.models.download.hash_record import HASHES
from magicid.models.record import RECORD, file_hashes

# A reward may keep its weights in any format, so only notes, pictures and leftovers are ignored.
_IGNORED_SUFFIXES = (".md", ".log", ".pdf", ".png", ".jpg", ".gif", ".pyc", ".bak", ".lock")
_IGNORED_NAMES = (RECORD, HASHES, "Thumbs.db", "desktop.ini")


def model_sha256(location: str) -> str:
    if locations.is_only_remote(location):
        from magicid.models.download import remote_hashes

        return storage.sha256_json(remote_hashes.of_model(location, _may_change_scores))
    folder = locations.resolve(location)
    names = [str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file()]
    return storage.sha256_json(file_hashes(folder, filter(_may_change_scores, names)))


def _may_change_scores(name: str) -> bool:
    path = PurePath(name)
    is_hidden = any(part.startswith(".") for part in path.parts)
    return not (is_hidden or path.suffix in _IGNORED_SUFFIXES or path.name in _IGNORED_NAMES)
