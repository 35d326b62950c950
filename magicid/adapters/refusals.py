"""Published adapters of people who may not be used: who did not agree, or no longer, or was deleted and is back."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from magicid import adapters, storage
from magicid.errors import AdapterError, IdentityError
from magicid.people import permission

_READERS = 32  # manifests at once: an object store answers each after tens of milliseconds


def refused(run: str) -> dict[str, str]:
    """The identities of a run with an adapter that may not be used, and what says so; every manifest is read once.

    Raises:
        StorageError: the adapters cannot be listed, or a manifest not be read.
    """
    files, now = adapters.listing(run), permission.read(run)
    places = [(person, version) for person in sorted(files) for version in adapters.whole_versions(files[person])]

    def said(place: tuple[str, str]) -> str | None:
        try:
            consent = adapters.read_manifest(storage.join(run, "adapters", *place)).get("consent")
        except AdapterError:  # `magicid adapters verify` says why
            consent = None
        return now.said(place[0], str(consent or ""))

    with ThreadPoolExecutor(_READERS) as pool:
        return {person: no for (person, _), no in zip(places, pool.map(said, places)) if no is not None}


def check(location: str) -> None:
    """See that videos may be made with a published adapter, `<run>/adapters/<id>/<version>`.

    Raises:
        AdapterError: it is not there, or no longer.
        IdentityError: the person may not be used.
        StorageError: that cannot be known.
    """
    run, _, identity_id, _ = location.rstrip("/").rsplit("/", 3)
    consent = str(adapters.read_manifest(location).get("consent") or "")
    now = permission.read(run, only=[identity_id])
    if not now.may_be_served(identity_id, consent) and (error := now.why(identity_id, consent)):
        raise error


def errors(run: str, refusals: Mapping[str, str]) -> dict[str, IdentityError]:
    """What `refused` found as errors by identity, which say how to delete the person."""
    return {
        person: IdentityError(
            f"{person} {said}, and an adapter is back"
            if said == permission.DELETED
            else f"{person} has an adapter and has not consented: {permission.told(said)}",
            f"magicid identities delete {person} --run {storage.public_name(run)}",
        )
        for person, said in refusals.items()
    }
