"""Find published adapters that may not be used, because the person has not consented, withdrew or was deleted."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.errors import AdapterError, IdentityError
from magicid.people.privacy import permission
from magicid.storage._quoting import as_argument

_THREADS = 32  # An object store needs tens of milliseconds per manifest.


def denied_identities(run: str) -> dict[str, str]:
    """Map each person who has a published adapter, but was deleted or has no consent, to the reason.

    Each adapter's manifest is read once.

    Raises:
        StorageError: The adapters cannot be listed, or a manifest cannot be read.
    """
    files = adapters.list_adapter_files(run)
    permissions = permission.read(run)
    versions = [(person, version) for person in sorted(files) for version in adapters.complete_versions(files[person])]

    def denial_reason(version_key: tuple[str, str]) -> str | None:
        try:
            consent = adapters.read_manifest(storage.join(run, "adapters", *version_key)).get("consent")
        except AdapterError:  # `magicid adapters verify` reports the damage.
            consent = None
        return permissions.denial_reason(version_key[0], str(consent or ""))

    with ThreadPoolExecutor(_THREADS) as pool:
        reasons = pool.map(denial_reason, versions)
        return {person: reason for (person, _), reason in zip(versions, reasons) if reason is not None}


def check(location: str) -> None:
    """Check that the published adapter at `<run>/adapters/<id>/<version>` may generate videos.

    Raises:
        AdapterError: The adapter does not exist, was removed, was rejected or lacks a required approval.
        IdentityError: The person was deleted or has no consent.
        StorageError: The run cannot be read.
    """
    run, _, identity_id, version = location.rstrip("/").rsplit("/", 3)
    manifest = adapters.read_manifest(location)
    consent = str(manifest.get("consent") or "")
    permissions = permission.read(run, only=[identity_id])
    if not permissions.may_be_served(identity_id, consent) and (error := permissions.why(identity_id, consent)):
        raise error
    _decisions.check_usable(run, identity_id, version, adapters.release_of(manifest))


def errors(run: str, refusals: Mapping[str, str]) -> dict[str, IdentityError]:
    """Turn a mapping from identity id to denial reason into errors that suggest the command to delete each person."""
    return {
        person: IdentityError(
            f"{person} {reason}, and an adapter is back"
            if reason == permission.DELETED
            else f"{person} has an adapter and has not consented: {permission.format_denial_reason(reason)}",
            f"magicid identities delete {person} --run {as_argument(run)}",
        )
        for person, reason in refusals.items()
    }
