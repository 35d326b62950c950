"""Finds the files of a person's adapter versions, reads their manifests, and puts the versions in order."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from magicid import storage
from magicid.errors import AdapterError, StorageError
from magicid.runs._adapter_files import REPAIR_VERSION
from magicid.storage import join, public_name, read_bytes

WEIGHTS_NAME = "pytorch_lora_weights.safetensors"  # what `load_lora_weights` looks for in a folder
MANIFEST_NAME = "manifest.json"
_IDENTITY = re.compile(r"[A-Za-z0-9_-]+")


@dataclass(frozen=True)
class AdapterRef:
    """A reference to a published adapter. `location` is its folder, and `sha256` is the hash of its weights file."""

    identity_id: str
    version: str
    location: str
    sha256: str

    @property
    def weights(self) -> str:
        """The location of the weights file."""
        return join(self.location, WEIGHTS_NAME)


def version_order(manifest: Mapping[str, Any], version: str) -> tuple[int, str, str]:
    """Return the key that sorts an identity's versions, oldest first.

    Versions are ordered by their manifest's `sequence` number. Manifests from earlier releases of magicid have no such
    number, so they come first and are ordered by creation time. Concurrently published versions may have the same
    number. Such ties are broken by version name, so that every process sees the same order.
    """
    sequence = manifest.get("sequence")
    if isinstance(sequence, int) and sequence > 0:
        return sequence, "", version
    return 0, str(manifest.get("created") or ""), version


def read_manifest(location: str) -> dict[str, Any]:
    """Read the manifest in an adapter's folder.

    Raises:
        AdapterError: The manifest is missing, is not JSON or lacks required keys.
        StorageError: The storage is unavailable. The adapter itself may be intact.
    """
    try:
        return parse_manifest(read_adapter_file(location, MANIFEST_NAME), location)
    except AdapterError as error:  # The parser's advice is for a pushed copy, whose source still exists.
        raise AdapterError(error.problem, REPAIR_VERSION) from error


def read_adapter_file(location: str, name: str) -> bytes:
    try:
        return read_bytes(join(location, name))
    except StorageError as error:
        if not storage.is_missing(error):
            raise
        raise AdapterError(f"adapter {location} is incomplete: {error.problem}", REPAIR_VERSION) from error


def parse_manifest(data: bytes, location: str) -> dict[str, Any]:
    """Parse the bytes of a manifest. `location` is for messages. Raises AdapterError if they are invalid."""
    try:
        manifest = json.loads(data)
    except ValueError as error:
        problem = f"adapter {public_name(location)} is incomplete: {MANIFEST_NAME} is not valid JSON: {error}"
        raise AdapterError(problem, "publish it again") from error
    if not isinstance(manifest, dict) or not {"sha256", "base_sha256", "rank", "alpha"} <= manifest.keys():
        raise AdapterError(f"adapter {public_name(location)}: {MANIFEST_NAME} lacks required keys", "publish it again")
    return manifest


def complete_versions(files: dict[str, str]) -> list[str]:
    """Return the sorted names of the complete versions, which have both a weights file and a manifest.

    `files` is one identity's entry in the result of `list_adapter_files`.
    """
    folders = {name.split("/")[0] for name in files if name.count("/") == 1}
    return sorted(v for v in folders if f"{v}/{MANIFEST_NAME}" in files and f"{v}/{WEIGHTS_NAME}" in files)


def ordered_manifests(run: str, identity_id: str, files: dict[str, str]) -> list[tuple[AdapterRef, dict[str, Any]]]:
    manifests = []
    for version in complete_versions(files):
        location = join(folder_of(run, identity_id), version)
        try:
            manifest = read_manifest(location)
        except AdapterError:  # `verify` reports the damage.
            continue
        manifests.append((AdapterRef(identity_id, version, location, manifest["sha256"]), manifest))
    return sorted(manifests, key=lambda item: version_order(item[1], item[0].version))


def folder_of(run: str, identity_id: str) -> str:
    """Return an identity's adapter folder. The id is validated, because it may come from a command or a request."""
    if not _IDENTITY.fullmatch(identity_id):
        raise AdapterError(f"{identity_id!r} is not an identity's id", "use letters, digits, - and _")
    return join(run, "adapters", identity_id)
