"""Ties a run to the weights of its reward models, because scores from other weights are on another scale."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath

from magicid import storage
from magicid.errors import StorageError
from magicid.models import locations
from magicid.models.download.hash_record import HASHES
from magicid.models.record import RECORD, file_hashes

REWARD_MODELS = "reward_models.json"
# A reward may keep its weights in any format, so only notes, pictures and leftovers are ignored.
_IGNORED_SUFFIXES = (".md", ".log", ".pdf", ".png", ".jpg", ".gif", ".pyc", ".bak", ".lock")
_IGNORED_NAMES = (RECORD, HASHES, "Thumbs.db", "desktop.ini")


def pin(run: str, models: Mapping[str, str]) -> None:
    """Record the hash of each reward's model in the run, or compare it with the recorded one.

    Args:
        models: The models' locations by reward name.

    Raises:
        StorageError: A model has changed since the run recorded it, or the storage is unavailable.
        BackboneError: A model does not exist.
    """
    if not models:
        return
    file = storage.join(run, REWARD_MODELS)
    stored = storage.read_json(file) if storage.exists(file) else {}
    current = {name: _model_sha256(location) for name, location in models.items()}
    for name, sha256 in current.items():
        if stored.get(name, sha256) != sha256:
            raise StorageError(
                f"the files of the reward {name} in {storage.public_name(models[name])} have changed since "
                f"{storage.public_name(run)} was started, so its stored scores cannot be compared with new ones",
                "restore the earlier files, or give another --out",
            )
    if current.keys() - stored.keys():
        storage.write_json(file, stored | current)


def _model_sha256(location: str) -> str:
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
