"""Keeps an import from bringing rejected weights back as another version, or under another name."""

from __future__ import annotations

from collections.abc import Collection

from magicid import storage
from magicid.adapters._decisions import REJECTED, Decisions, NotApproved, Policy
from magicid.adapters.versions import VERSION_LENGTH, list_adapter_files


def check(run: str, name: str, sha256: str, *, source_files: Collection[str] = (), original_id: str = "") -> None:
    """Check the hash of weights that are about to be published for the identity `name`.

    An admin's rejection counts under every name. An owner's counts only for `name` and `original_id`, so that one
    tenant cannot block a style for the others. The rejected version itself may return, because it stays rejected.

    Args:
        source_files: The files from which the weights were converted, which changes their hash.

    Raises:
        NotApproved: The weights, or one of the files, are a rejected version of this run.
        StorageError: The run or a file cannot be read.
    """
    new_version = sha256[:VERSION_LENGTH]
    versions = {new_version, *(storage.sha256_stream(file)[:VERSION_LENGTH] for file in source_files)}
    for person, files in list_adapter_files(run).items():
        for version, decision in Decisions.from_listing(files, Policy()).latest.items():
            applies = decision.binds_owner or (decision.state == REJECTED and person in (name, original_id))
            if applies and version in versions and (person, version) != (name, new_version):
                problem = f"these are the weights of {person}@{version}, which a reviewer has rejected"
                raise NotApproved(problem, "import other weights, or approve that version first")
