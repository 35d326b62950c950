"""Computes the hash that identifies a model, and recognises the hashes that earlier releases stored for it.

Releases up to 0.3.0 also counted stray files, such as an editor's copy of `config.json` or a second precision.
"""

from __future__ import annotations

import logging
from functools import cache
from itertools import combinations, islice
from pathlib import PurePath

from magicid.errors import MagicIDError
from magicid.models.contents import Contents
from magicid.models.download.hash_record import HASHES
from magicid.models.record import RECORD
from magicid.storage import sha256_json

_HASHED_SUFFIXES = (".safetensors", ".onnx", ".json", ".txt", ".model")
_MAX_COMBINATIONS = 4096  # This covers every combination of twelve stray files.
_log = logging.getLogger(__name__)

# Callers of `adapters.verify` pass only a hash, so the process remembers each hash's counted and stray files.
_with_strays: dict[str, dict[Contents, tuple[tuple[str, ...], tuple[str, ...]]]] = {}


def of_model(contents: Contents, subfolders: tuple[str, ...], *, has_own_loader: bool) -> str:
    """Return one SHA-256 over the names and contents of the weights and configurations that are loaded.

    Args:
        has_own_loader: whether unknown code loads the model, so that only hidden files are surely stray.
    """
    select = contents.visible if has_own_loader else contents.loaded
    counted = [name for subfolder in subfolders for name in select(subfolder) if _is_hashed(name)]
    sha256 = sha256_json(contents.hashes(counted))
    names = (name for subfolder in subfolders for name in contents.names(subfolder))
    if strays := tuple(name for name in names if _is_hashed(name) and name not in counted):
        _with_strays.setdefault(sha256, {})[contents] = (tuple(counted), strays)
    return sha256


def is_same_model(stored: str, current: str) -> bool:
    """Return whether a run's or an adapter's stored hash identifies the model that this process hashed as `current`.

    Stray files are read only if the hashes differ, and then once.
    """
    if stored == current:
        return True
    for contents, (counted, strays) in list(_with_strays.get(current, {}).items()):
        try:
            if stored in _earlier_hashes(contents, counted, strays, current):
                return True
        except (MagicIDError, OSError) as error:
            _log.warning("cannot read the model's stray files, which an earlier release may have hashed: %s", error)
    return False


@cache
def _earlier_hashes(contents: Contents, counted: tuple[str, ...], strays: tuple[str, ...], current: str) -> list[str]:
    """Return the hashes with each combination of stray files, because some may be newer than a stored hash."""
    hashes = contents.hashes([*counted, *strays])

    def with_files(names: tuple[str, ...]) -> str:
        return sha256_json({name: hashes.get(name) for name in (*counted, *names)})

    if with_files(()) != current:  # The model has been replaced since this process hashed it.
        return []
    choices = (choice for count in range(len(strays), 0, -1) for choice in combinations(strays, count))
    return [with_files(choice) for choice in islice(choices, _MAX_COMBINATIONS)]


def _is_hashed(name: str) -> bool:
    return PurePath(name).suffix in _HASHED_SUFFIXES and PurePath(name).name not in (RECORD, HASHES)
