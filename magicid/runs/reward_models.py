"""Ties a run to the weights of its reward models, because scores from other weights are on another scale."""

from __future__ import annotations

from collections.abc import Mapping

from magicid import storage
from magicid.errors import StorageError
from magicid.runs._model_hashes import model_sha256

REWARD_MODELS = "reward_models.json"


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
    current = {name: model_sha256(location) for name, location in models.items()}
    for name, sha256 in current.items():
        if stored.get(name, sha256) != sha256:
            raise StorageError(
                f"the files of the reward {name} in {storage.public_name(models[name])} have changed since "
                f"{storage.public_name(run)} was started, so its stored scores cannot be compared with new ones",
                "restore the earlier files, or give another --out",
            )
    if current.keys() - stored.keys():
        storage.write_json(file, stored | current)
