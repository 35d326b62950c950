"""Looks up the adapter version that a name refers to, whether or not it may be used."""

from __future__ import annotations

from magicid.adapters import _standing
from magicid.adapters._aliases import (
    DEFAULT_ALIAS,
    LATEST,
    aliases,
    select_version,
)
from magicid.adapters.versions import (
    VERSION,
    AdapterRef,
    canonical_id,
    list_manifests,
    release_of,
)
from magicid.errors import AdapterError


def resolve_unchecked(run: str, adapter: str) -> AdapterRef:
    """Resolve a name like `resolve_usable_version`, but return an unusable version instead of raising NotApproved."""
    identity_id, _, version = adapter.partition("@")
    if version not in ("", DEFAULT_ALIAS):
        return look_up_version(run, adapter)
    named = look_up_version(run, adapter) if version else None
    standing = _standing.read(run, canonical_id(run, identity_id))
    if ref := standing.ref_of(standing.select(version or None)) or named:
        return ref
    newest = look_up_version(run, adapter)  # This raises the error for an identity without versions.
    raise AdapterError(
        f"the alias {DEFAULT_ALIAS} of {newest.identity_id} points to a version that is missing or damaged",
        f"point it to another version, or name one, such as {newest.identity_id}@{newest.version}",
    )


def look_up_version(run: str, adapter: str) -> AdapterRef:
    """Look up a published version by name, even a rejected one. A name without `@` does not follow the alias `prod`.

    Args:
        adapter: `IDENTITY` for the newest final version (see `default_version`), `IDENTITY@VERSION` (a unique prefix is
            enough), `IDENTITY@ALIAS` or, for a pilot's variant, `IDENTITY@VARIANT`.

    Raises:
        AdapterError: The identity has no such adapter, or the prefix matches several versions.
    """
    identity_id, _, version = adapter.partition("@")
    identity_id = canonical_id(run, identity_id)
    manifests = list_manifests(run, identity_id)
    versions = [ref for ref, _ in manifests]
    prefix: str | None = version
    if version in ("", LATEST):
        prefix = select_version({ref.version: release_of(manifest) for ref, manifest in manifests}, {}, version or None)
    elif not VERSION.fullmatch(version):
        alias = aliases(run, identity_id).get(version)
        prefix = alias.version if alias else version
    matches = [ref for ref in versions if prefix and ref.version.startswith(prefix)]
    if not matches and version and prefix == version:
        matches = [ref for ref, manifest in manifests if manifest.get("variant") == version][-1:]
    if not matches:
        available = ", ".join(ref.version for ref in versions) or "none"
        raise AdapterError(f"run {run} has no adapter {adapter}", f"versions of {identity_id}: {available}")
    if len(matches) > 1:
        ambiguous = ", ".join(ref.version for ref in matches)
        raise AdapterError(f"{adapter} may be {len(matches)} versions: {ambiguous}", "give more digits")
    return matches[-1]
