"""Writes a training's adapters together with their hashes, and compares a run's adapters with them while reading.

A published version's hash is in its manifest. That of any other adapter is in a receipt: `receipt.json` if a job may
clean up the stage, and otherwise `<file's stem>.receipt.json`. Releases up to 0.9.0 wrote no receipts, and 0.10.0 wrote
only the first kind. A retraining's receipts also hold the revision of its inputs (`_training_inputs`).
Functions raise StorageError.
"""

from __future__ import annotations

import json
import posixpath
from typing import Any

from magicid import storage
from magicid._faults import Rejection
from magicid.errors import AdapterError, StorageError
from magicid.runs import _training_inputs
from magicid.runs.directory import Run
from magicid.storage._single_files import read_if_present, remove_unconfirmed

RECEIPT = "receipt.json"
REPAIR_VERSION = "restore it with `magicid restore`, or run `magicid adapters delete` and then `magicid retrain`"
_UNREADABLE = "unreadable"  # No file has this hash.


class DamagedAdapter(AdapterError, Rejection):
    """A stored adapter differs from its known hash. It fails only its person, however many others are damaged too."""


def write(run: Run, uri: str, weights: bytes, *, allows_clean_up: bool = False) -> None:
    """Write an adapter of a training. Its receipt comes first, so that a kill leaves no adapter without its hash."""
    *outranking, receipt = _hash_files(uri)[:1] if allows_clean_up else _hash_files(uri)
    for outdated in outranking:
        remove_unconfirmed(run.path(outdated))
    content: dict[str, object] = {"sha256": storage.sha256_bytes(weights)}
    if inputs := _current_inputs(run, uri):  # The writer's claim ensures that they are those which it has used.
        content["inputs"] = inputs
    storage.write_json(run.path(receipt), content)
    storage.write_bytes(run.path(uri), weights)


def has_current(run: Run, uri: str) -> bool:
    """Return whether an adapter of a training exists, and does not come from earlier photos or settings."""
    if not run.has(uri):
        return False
    if not (current := _current_inputs(run, uri)):
        return True
    receipt = _read_receipt(run, uri) or {}
    # A damaged receipt proves nothing, and `read` reports it.
    return receipt.get("sha256") == _UNREADABLE or not _training_inputs.is_outdated(receipt.get("inputs", 0), current)


def _current_inputs(run: Run, uri: str) -> int:
    _, identity_id, stage, *_ = uri.split("/")
    return _training_inputs.read_revision(run, identity_id, stage)


def read(run: Run, uri: str, sha256: str | None = None) -> tuple[bytes, str]:
    """Read an adapter once, and return its bytes and their SHA-256.

    Args:
        sha256: The expected hash. By default, it is the one in the adapter's receipt or manifest, if it has one.

    Raises:
        DamagedAdapter: The bytes have another hash, or a published version is missing.
    """
    try:
        data = storage.read_bytes(run.path(uri))
    except StorageError as error:
        if _is_published(uri) and storage.is_missing(error):
            raise DamagedAdapter(f"{uri} is missing", REPAIR_VERSION) from error
        raise
    actual = storage.sha256_bytes(data)
    if (sha256 or known_hash(run, uri)) not in (None, actual):
        raise damaged(run, uri)
    return data, actual


def known_hash(run: Run, uri: str) -> str | None:
    """Return the hash in an adapter's receipt or manifest, or None if it has neither. A damaged one matches no file."""
    receipt = _read_receipt(run, uri)
    return None if receipt is None else str(receipt["sha256"])


def _read_receipt(run: Run, uri: str) -> dict[str, Any] | None:
    for name in _hash_files(uri):
        if (content := read_if_present(run.path(name))) is not None:
            try:
                return {"sha256": _UNREADABLE} | dict(json.loads(content))
            except ValueError, TypeError:
                return {"sha256": _UNREADABLE}
    return None


def damaged(run: Run, uri: str) -> DamagedAdapter:
    """Return the error for an adapter that differs from its known hash."""
    name = run.stored_name(uri)
    if _is_published(name):
        return DamagedAdapter(f"{name} differs from the hash in its manifest", REPAIR_VERSION)
    stage, is_snapshot, _ = name.rpartition("/steps/step-")
    # An HPO round may already have chosen the snapshot, so the whole round must be repeated.
    target = f"the folder {stage}" if is_snapshot and not stage.endswith("/sft") else "that file"
    return DamagedAdapter(
        f"{name} differs from the adapter that its training wrote",
        f"remove {target} from the run, and run the job again, which repeats that stage if it still needs it",
    )


def _is_published(uri: str) -> bool:
    return uri.startswith("adapters/")


def _hash_files(uri: str) -> list[str]:
    """List the files that may hold an adapter's hash. The first one that exists counts."""
    folder, name = posixpath.split(uri)
    if _is_published(uri):
        return [f"{folder}/manifest.json"]
    own_receipt = f"{uri.removesuffix('.safetensors')}.{RECEIPT}"
    return [own_receipt] if name.startswith("step-") else [f"{folder}/{RECEIPT}", own_receipt]
