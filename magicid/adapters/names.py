"""Resolves the names of an identity's adapter versions, moves its aliases, and deletes its versions.

An identity (a person) has several published versions of its adapter. A name is `ada`, `ada@VERSION` or `ada@ALIAS`.
An alias, such as `prod`, points to a version. It can also have a canary, which is a second version that receives a
share of its requests. A version is unusable if a reviewer rejected it, or if it lacks a required approval. For
`ada` and `ada@prod`, the last approved version then takes its place.

- `resolve_usable_version` returns the version with which to generate a video, and raises an error if that version is
  unusable and has no replacement.
- `served_version` does the same for an identity's id, but returns None instead of raising that error.
- `look_up_version` ignores reviews, so that a command can inspect or delete any version.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from dataclasses import replace

from magicid import storage
from magicid.adapters import _decisions, _measurements, _standing
from magicid.adapters._aliases import (
    ALIASES_NAME,
    DEFAULT_ALIAS,
    LATEST,
    Alias,
    aliases,
    parse_aliases,
    select_version,
    write_aliases,
)
from magicid.adapters._lookup import look_up_version as look_up_version
from magicid.adapters._lookup import resolve_unchecked
from magicid.adapters.versions import (
    FINAL,
    MANIFEST_NAME,
    VERSION,
    VERSION_LENGTH,
    AdapterRef,
    canonical_id,
    complete_versions,
    default_version,
    folder_of,
    list_adapter_files,
    list_manifests,
    list_versions,
    read_manifest,
    release_of,
    verify,
)
from magicid.errors import AdapterError
from magicid.people.privacy import permission
from magicid.runs import _links
from magicid.runs.directory import Run
from magicid.storage import join

__all__ = [
    "ALIASES_NAME",
    "DEFAULT_ALIAS",
    "LATEST",
    "Alias",
    "aliases",
    "check_import_allowed",
    "delete",
    "look_up_version",
    "parse_aliases",
    "resolve_usable_version",
    "rollback",
    "select_version",
    "served_version",
    "set_alias",
]

_ALIAS = re.compile(r"[A-Za-z0-9_-]{1,63}")
_log = logging.getLogger(__name__)


def resolve_usable_version(run: str, adapter: str) -> AdapterRef:
    """Return the version with which to generate videos for a name.

    `IDENTITY` selects the `served_version`. `look_up_version` describes the other forms of `adapter`.

    Raises:
        AdapterError: The identity has no such adapter, or its aliases are damaged or point to a missing version. If
            the version was rejected or lacks a required approval, the error's `code` is `not_approved`.
        StorageError: The run cannot be read, or is a migration's standby copy, which lacks later rejections.
    """
    _links.reject_standby(run)
    ref = resolve_unchecked(run, adapter)
    _decisions.check_usable(run, ref.identity_id, ref.version, release_of(read_manifest(ref.location)))
    return ref


def served_version(run: str, identity_id: str) -> AdapterRef | None:
    """Return the version that the endpoint serves for an identity's bare name, or None if there is none.

    This is the version of the alias `prod`, without its canary, or else the default version. If that was rejected or
    lacks a required approval, it is the last approved version.

    Raises:
        AdapterError: The aliases file is damaged.
        StorageError: The run cannot be read.
    """
    standing = _standing.read(run, identity_id)
    return standing.ref_of(standing.in_use)


def check_import_allowed(run: str, name: str, owner: str, consent: str = "") -> str:
    """Check that an imported adapter may be published under this name in a run.

    Args:
        consent: The consent reference that comes with the adapter.

    Returns:
        The name, with the capitalisation that the run already uses for it.

    Raises:
        AdapterError: The name belongs to another owner, or to a person who was deleted or has not consented.
        StorageError: The run cannot be read.
    """
    _links.reject_standby(run)
    name = canonical_id(run, name)
    owners = {str(read_manifest(ref.location).get("owner")) for ref in list_versions(run, name)}
    if owners - {owner}:
        raise AdapterError(
            f"{name} already exists and belongs to {min(owners - {owner})!r}", "choose another name, or that owner"
        )
    if denial := permission.read(run, only=[name]).why(name, consent):
        raise AdapterError(denial.problem, f"choose another name, or {denial.action}")
    return name


def set_alias(
    run: str,
    identity_id: str,
    alias: str,
    version: str,
    *,
    canary_version: str | None = None,
    canary_share: float = 0.0,
    verify_weights: bool = True,
) -> Alias:
    """Point an alias to a version, and remember its previous version for `rollback`. Any running canary is replaced.

    Args:
        alias: Letters, digits, `-` and `_`. It may not be `latest` or look like a version.
        canary_version: A second version that gets `canary_share` (above 0, at most 1) of the requests. Pass both
            arguments or neither.
        verify_weights: Whether to read and check the versions' weights, which imports torch. If false, it is enough
            that their files exist.

    Raises:
        AdapterError: The alias is invalid, a version is missing or damaged, or the canary arguments are inconsistent.
        StorageError: The run cannot be written.
    """
    _links.reject_standby(run)
    if not _ALIAS.fullmatch(alias) or alias == LATEST or VERSION.fullmatch(alias):
        raise AdapterError(
            f"{alias!r} cannot be an alias",
            f"use up to 63 letters, digits, - and _; {LATEST!r} and names of {VERSION_LENGTH} hex digits are reserved",
        )
    if not (0 < canary_share <= 1 if canary_version else canary_share == 0):
        raise AdapterError(
            f"alias {alias}: a canary share of {canary_share:g} is invalid with canary {canary_version or 'none'}",
            "give a canary version together with a share above 0 and at most 1",
        )
    identity_id = canonical_id(run, identity_id)
    versions = complete_versions(list_adapter_files(run, identity_id).get(identity_id, {}))
    for required in (version, canary_version) if canary_version else (version,):
        if required not in versions:
            raise AdapterError(f"{identity_id} has no adapter {required!r}", f"it has: {', '.join(versions) or 'none'}")
        if verify_weights:
            verify(join(folder_of(run, identity_id), required))
    table = aliases(run, identity_id)
    old = table.get(alias)
    if old is None and alias == DEFAULT_ALIAS:
        # Promoting a held version or a preview overrules the default version, so a rollback must return to that.
        releases = {ref.version: release_of(manifest) for ref, manifest in list_manifests(run, identity_id)}
        if releases.get(version, FINAL) != FINAL:
            old = Alias(default_version(releases) or version)
    previous = () if old is None else old.previous if old.version == version else (*old.previous, old.version)
    return _write_alias(run, identity_id, table, alias, Alias(version, canary_version, canary_share, previous))


def rollback(run: str, identity_id: str, alias: str) -> Alias:
    """Undo the last change to an alias: end its canary if it has one, and otherwise restore its previous version.

    Raises:
        AdapterError: The alias does not exist or has no earlier version.
    """
    _links.reject_standby(run)
    identity_id = canonical_id(run, identity_id)
    table = aliases(run, identity_id)
    if alias not in table:
        available = ", ".join(sorted(table)) or "none"
        raise AdapterError(f"identity {identity_id} has no alias {alias!r}", f"its aliases: {available}")
    current = table[alias]
    if current.canary_version is not None:
        return _write_alias(run, identity_id, table, alias, Alias(current.version, previous=current.previous))
    earlier = [index for index, version in enumerate(current.previous) if version != current.version]
    if not earlier:  # There is no history, or every other version in it was deleted.
        raise AdapterError(
            f"alias {alias} of {identity_id} has no existing version to restore before {current.version}",
            "set it to another version instead",
        )
    history = current.previous[: earlier[-1]]
    return _write_alias(run, identity_id, table, alias, Alias(current.previous[earlier[-1]], previous=history))


def delete(run: str, identity_id: str, version: str | None = None) -> list[str]:
    """Remove one version, even a damaged one, or all adapters and aliases of an identity. Return the removed versions.

    Their held-out measurements and clips are removed too. The decisions stay, so that a rejected version that returns
    from a backup is still rejected. The versions also leave the copies of the run that `magicid migrate` has linked.

    Raises:
        AdapterError: The adapter does not exist, or `version` is given and an alias still points to it, or it is in
            use in place of a pending or rejected version.
        StorageError: A file cannot be removed.
    """
    identity_id = canonical_id(run, identity_id)
    removed = _delete_files(run, identity_id, version)
    _delete_from_copies(run, identity_id, version)
    return removed


def _delete_files(run: str, identity_id: str, version: str | None, *, is_copy: bool = False) -> list[str]:
    folder = folder_of(run, identity_id)
    listed = list_adapter_files(run, identity_id).get(identity_id, {})
    files = [name for name in listed if not _decisions.parse_name(name)]
    if not files:
        raise AdapterError(f"run {run} has no adapter of {identity_id}", "`magicid adapters list` shows those it has")
    versions = sorted({name.split("/")[0] for name in files if "/" in name})
    removed = versions if version is None else [version]
    if version is not None:
        if version not in versions:
            raise AdapterError(f"{identity_id} has no adapter {version!r}", f"it has: {', '.join(versions)}")
        if not is_copy:  # A copy's aliases may be outdated, and the next migration replaces them.
            _check_not_standing_in(run, identity_id, version)
            _remove_from_history(run, identity_id, version)
    for target in removed:  # Remove the manifests first, so that no reader sees a partly deleted version.
        storage.remove(join(folder, target, MANIFEST_NAME))
    _measurements.remove(Run(run), identity_id, removed)
    entries = {name.split("/")[0] for name in files} if removed == versions else {*removed}
    has_decisions = len(files) < len(listed)
    for location in [folder] if removed == versions and not has_decisions else [join(folder, name) for name in entries]:
        storage.remove(location)
    return removed


def _delete_from_copies(run: str, identity_id: str, version: str | None) -> None:
    """Repeat a deletion in the linked copies of the active run, because a migration removes no adapter unasked."""

    def delete_from(other: str) -> None:
        if _links.are_copies(run, other):
            with suppress(AdapterError):  # The copy does not have the version yet.
                _delete_files(other, identity_id, version, is_copy=True)

    # The deletion of a person follows the links by itself.
    if _links.read(run).role == "active" and not permission.is_deleted(run, identity_id):
        try:
            _links.for_others(run, delete_from)
        except _links.LinkError as error:
            _log.warning("a linked run may still hold the deleted adapter: %s", error)


def _check_not_standing_in(run: str, identity_id: str, version: str) -> None:
    """Raise AdapterError if a version looks superseded, but is in use because the promoted one is unusable."""
    standing = _standing.read(run, identity_id)
    if version == standing.in_use != standing.promoted:
        raise AdapterError(
            f"{identity_id}@{version} is in use in place of {standing.promoted}, which is not approved",
            "approve a later version or reject this one first, or delete all versions",
        )


def _remove_from_history(run: str, identity_id: str, version: str) -> None:
    """Remove a version from every alias's rollback history. Raises AdapterError if an alias points to it."""
    table = aliases(run, identity_id)
    named = sorted(name for name, alias in table.items() if version in (alias.version, alias.canary_version))
    if named:
        raise AdapterError(
            f"{identity_id}@{version} is in use as {', '.join(named)}",
            "point the alias to another version first, or delete all versions",
        )
    kept = {name: replace(a, previous=tuple(v for v in a.previous if v != version)) for name, a in table.items()}
    if kept != table:
        write_aliases(run, identity_id, kept)


def _write_alias(run: str, identity_id: str, table: dict[str, Alias], name: str, alias: Alias) -> Alias:
    write_aliases(run, identity_id, table | {name: alias})
    return alias
