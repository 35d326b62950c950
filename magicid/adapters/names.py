"""Names that stand for versions of an identity's adapter, and canaries: `adapters/<identity>/aliases.json`.

One small file, replaced as a whole, so that a reader sees the old names or the new ones and of two writers the last one
wins.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field, TypeAdapter, ValidationError

from magicid import storage
from magicid.adapters.versions import (
    MANIFEST_NAME,
    VERSION,
    VERSION_LENGTH,
    AdapterRef,
    folder_of,
    list_versions,
    listing,
    read_manifest,
    spelled,
    verify,
    whole_versions,
)
from magicid.errors import AdapterError
from magicid.people import permission
from magicid.storage import join, public_name, read_bytes, write_json

ALIASES_NAME = "aliases.json"

LATEST = "latest"  # always the newest version; no alias of its own

_ALIAS = re.compile(r"[A-Za-z0-9_-]{1,63}")


@dataclass(frozen=True)
class Alias:
    """A name that stands for a version of an identity's adapter.

    Attributes:
        canary_version: the version that `canary_share` (0..1) of the requests get instead; None: no canary runs.
        previous: the versions it stood for before, the last one last.
    """

    version: str
    canary_version: str | None = None
    canary_share: Annotated[float, Field(ge=0, le=1)] = 0.0
    previous: tuple[str, ...] = ()


_ALIASES = TypeAdapter(dict[str, Alias])


def find(run: str, adapter: str) -> AdapterRef:
    """The published adapter that a name stands for.

    Args:
        adapter: `IDENTITY` (the newest version), `IDENTITY@VERSION` (its first digits will do) or `IDENTITY@ALIAS`.

    Raises:
        AdapterError: the identity has no such adapter, or several that begin so.
    """
    identity_id, _, version = adapter.partition("@")
    identity_id = spelled(run, identity_id)
    there = list_versions(run, identity_id)
    version = "" if version == LATEST else version
    if version and not VERSION.fullmatch(version):
        alias = aliases(run, identity_id).get(version)
        version = alias.version if alias else version
    found = [ref for ref in there if ref.version.startswith(version)]
    if not found:
        known = ", ".join(ref.version for ref in there) or "none"
        raise AdapterError(f"run {run} has no adapter {adapter}", f"versions of {identity_id}: {known}")
    if version and len(found) > 1:
        several = ", ".join(ref.version for ref in found)
        raise AdapterError(f"{adapter} may be {len(found)} versions: {several}", "give more digits")
    return found[-1]


def check_may_enter(run: str, name: str, owner: str, consent: str = "") -> str:
    """See that an adapter from elsewhere may have this name in a run.

    Args:
        consent: what is said of the person's.

    Returns:
        The name as the run writes it.

    Raises:
        AdapterError: it is another owner's, or of a person who was deleted there or has not consented.
        StorageError: that cannot be known.
    """
    name = spelled(run, name)
    owners = {str(read_manifest(ref.location).get("owner")) for ref in list_versions(run, name)}
    if owners - {owner}:
        raise AdapterError(
            f"{name} is there already, of {min(owners - {owner})!r}", "choose another name, or that owner"
        )
    if refused := permission.read(run, only=[name]).why(name, consent):
        raise AdapterError(refused.problem, f"choose another name, or {refused.action}")
    return name


def aliases(run: str, identity_id: str) -> dict[str, Alias]:
    """The aliases of an identity by name; {} where none was set. Raises AdapterError when the file is damaged."""
    file = join(folder_of(run, identity_id), ALIASES_NAME)
    return parse_aliases(read_bytes(file), file) if storage.exists(file) else {}


def parse_aliases(data: bytes, location: str) -> dict[str, Alias]:
    """Aliases from a file's bytes; `location` is for messages. Raises AdapterError: not JSON, or not of this form."""
    try:
        return _ALIASES.validate_json(data)
    except ValidationError as error:
        problem = f"{public_name(location)} is damaged: {error.errors()[0]['msg']}"
        raise AdapterError(problem, "remove it and set the aliases again") from error


def set_alias(
    run: str,
    identity_id: str,
    alias: str,
    version: str,
    *,
    canary_version: str | None = None,
    canary_share: float = 0.0,
) -> Alias:
    """Make a name stand for a version; what it stood for before is kept for `rollback`. Ends a canary that runs.

    Args:
        alias: letters, digits, `-` and `_`; neither `latest` nor of the form of a version.
        canary_version: a second version for `canary_share` (above 0, at most 1) of the requests; both or neither.

    Raises:
        AdapterError: a name that cannot be an alias, a version that is not published or damaged, or a canary without
            share or share without canary.
        StorageError: the location cannot be written.
    """
    if not _ALIAS.fullmatch(alias) or alias == LATEST or VERSION.fullmatch(alias):
        raise AdapterError(
            f"{alias!r} cannot be an alias",
            f"use up to 63 letters, digits, - and _; neither {LATEST!r} nor {VERSION_LENGTH} hex digits as a version",
        )
    if not (0 < canary_share <= 1 if canary_version else canary_share == 0):
        raise AdapterError(
            f"alias {alias}: a canary share of {canary_share:g} with canary {canary_version or 'none'}",
            "give a canary version together with a share above 0 and at most 1",
        )
    identity_id = spelled(run, identity_id)
    there = whole_versions(listing(run, identity_id).get(identity_id, {}))
    for wanted in (version, canary_version) if canary_version else (version,):
        if wanted not in there:
            raise AdapterError(f"{identity_id} has no adapter {wanted!r}", f"it has: {', '.join(there) or 'none'}")
        verify(join(folder_of(run, identity_id), wanted))
    table = aliases(run, identity_id)
    old = table.get(alias)
    previous = () if old is None else old.previous if old.version == version else (*old.previous, old.version)
    return _write_alias(run, identity_id, table, alias, Alias(version, canary_version, canary_share, previous))


def rollback(run: str, identity_id: str, alias: str) -> Alias:
    """Undo the last change of an alias: end the canary if one runs, else go back to the version before.

    Raises:
        AdapterError: no such alias, or nothing to go back to.
    """
    identity_id = spelled(run, identity_id)
    table = aliases(run, identity_id)
    if alias not in table:
        known = ", ".join(sorted(table)) or "none"
        raise AdapterError(f"identity {identity_id} has no alias {alias!r}", f"its aliases: {known}")
    now = table[alias]
    if now.canary_version is not None:
        return _write_alias(run, identity_id, table, alias, Alias(now.version, previous=now.previous))
    others = [place for place, version in enumerate(now.previous) if version != now.version]
    if not others:  # none, or what was between two times of this one is deleted
        raise AdapterError(
            f"alias {alias} of {identity_id} has only ever been {now.version}, of the versions that are there",
            "set it to another version instead",
        )
    before = now.previous[: others[-1]]
    return _write_alias(run, identity_id, table, alias, Alias(now.previous[others[-1]], previous=before))


def delete(run: str, identity_id: str, version: str | None = None) -> list[str]:
    """Remove one version, whole or damaged, or everything of an identity; returns the versions removed.

    Raises:
        AdapterError: no such adapter, or a single version that an alias names.
        StorageError: a file cannot be removed.
    """
    identity_id = spelled(run, identity_id)
    folder = folder_of(run, identity_id)
    files = listing(run, identity_id).get(identity_id)
    if not files:
        raise AdapterError(f"run {run} has no adapter of {identity_id}", "`magicid adapters list` shows those it has")
    there = sorted({name.split("/")[0] for name in files if "/" in name})
    removed = there if version is None else [version]
    if version is not None:
        if version not in there:
            raise AdapterError(f"{identity_id} has no adapter {version!r}", f"it has: {', '.join(there)}")
        _forget(run, identity_id, version)
    for each in removed:  # first what marks it whole, so that no reader meets half of it
        storage.remove(join(folder, each, MANIFEST_NAME))
    for place in [folder] if removed == there else [join(folder, each) for each in removed]:
        storage.remove(place)
    return removed


def _forget(run: str, identity_id: str, version: str) -> None:
    """Take a version out of the aliases' pasts. Raises AdapterError when one of them names it."""
    table = aliases(run, identity_id)
    named = sorted(name for name, alias in table.items() if version in (alias.version, alias.canary_version))
    if named:
        raise AdapterError(
            f"{identity_id}@{version} is in use as {', '.join(named)}",
            "let the alias stand for another version first, or delete all versions",
        )
    kept = {name: replace(a, previous=tuple(v for v in a.previous if v != version)) for name, a in table.items()}
    if kept != table:
        _write_aliases(run, identity_id, kept)


def _write_alias(run: str, identity_id: str, table: dict[str, Alias], name: str, alias: Alias) -> Alias:
    _write_aliases(run, identity_id, table | {name: alias})
    return alias


def _write_aliases(run: str, identity_id: str, table: dict[str, Alias]) -> None:
    content = _ALIASES.dump_python(table, mode="json")
    write_json(join(folder_of(run, identity_id), ALIASES_NAME), content)
