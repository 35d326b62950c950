"""What is published under a run's `adapters/` now, listed rarely and read once.

Adapters and aliases are published and changed while the endpoint runs, perhaps on an object store: a look at it is one
listing of one identity (of all, for `people`; of names alone, for one not seen before), at most once in `refresh_s`. A
file is opened only when it is asked for and the listing says that it is new or changed. Names out of a request are
looked up in listings and never become part of a path.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from magicid import adapters, storage
from magicid.adapters import ALIASES_NAME, LATEST, MANIFEST_NAME, Alias
from magicid.errors import AdapterError, StorageError
from serve.records.tenants import Tenant, may_use

DEFAULT_ALIAS = "prod"  # what a name without @ means, where it is set
_EVERYBODY, _NAMES = "*", "/"  # what is listed beside single identities, none of which has such a name
_OLD_S = 30  # so long a list of all people may be out of date where a newer one is on its way
READERS = 16  # small files read at once: an object store answers each after tens of milliseconds

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Version:
    """A published adapter."""

    version: str
    location: str
    owner: str
    consent: str | None
    created: str  # ISO 8601


@dataclass(frozen=True)
class Person:
    """What a tenant may use of an identity: versions oldest first; aliases None where their file cannot be read."""

    identity_id: str
    versions: tuple[Version, ...] = ()
    aliases: dict[str, Alias] | None = field(default_factory=dict)

    def choose(self, reference: str | None, draw: float) -> Version | None:
        """The version that a version, an alias, `latest` or (None) no reference means.

        Args:
            draw: uniform in [0, 1); below an alias's canary share it means the canary.
        """
        known = {version.version: version for version in self.versions}
        if not known or reference == LATEST:
            return self.versions[-1] if known else None
        if reference in known:
            return known[reference]
        if self.aliases is None:  # which version its owner chose cannot be known: none is better than the wrong one
            return None
        alias = self.aliases.get(DEFAULT_ALIAS if reference is None else reference)
        if alias is None:
            return self.versions[-1] if reference is None else None
        if alias.canary_version in known and draw < alias.canary_share:
            return known[alias.canary_version]
        return known.get(alias.version)


class PublishedAdapters:
    """The adapters of one base model in one run directory. Safe for several threads; its calls read storage.

    Args:
        run: run directory, a path or URL.
        base_sha256: the base's hash; adapters of another one are not there.
        refresh_s: for how long a listing is believed.
        clock: monotonic seconds.
    """

    def __init__(
        self, run: str, base_sha256: str, *, refresh_s: float = 2, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._run, self._folder, self._base_sha256 = run, storage.join(run, "adapters"), base_sha256
        self.refresh_s, self._clock = refresh_s, clock
        self._lock = threading.Lock()  # of the listings; nobody reads storage while holding it
        self._turns: dict[str, threading.Lock] = {}  # whoever asks for the same waits for one reading of it
        self._listed: dict[str, dict[str, str]] = {}  # identity -> file below its folder -> fingerprint
        self._listed_at: dict[str, float] = {}  # by identity, and `_EVERYBODY`, `_NAMES`
        self._files: dict[str, tuple[str, Any]] = {}  # location -> fingerprint in the listing, content
        self._warned: set[str] = set()

    def people(self, tenant: Tenant) -> list[Person]:
        """The identities of which this tenant may use a version, by id. Raises StorageError."""
        # While another lists them all, which may take seconds, what was known until now is good enough.
        turn = self._turn(_EVERYBODY)
        if turn.acquire(blocking=self._age(_EVERYBODY) > _OLD_S):
            try:
                if self._age(_EVERYBODY) >= self.refresh_s:
                    self._list_everybody()
                self._read_changed(dict(self._listed))
            finally:
                turn.release()
        with self._lock:
            listed = sorted(self._listed.items())
        found = [self._person(identity_id, files, tenant) for identity_id, files in listed]
        return [person for person in found if person.versions]

    def person(self, identity_id: str, tenant: Tenant) -> Person:
        """One identity; without versions where there is none of this name, or not for this tenant."""
        if identity_id not in self._listed:
            with self._turn(_NAMES):
                self._list_names()
            if identity_id not in self._listed:
                return Person(identity_id)
        with self._turn(identity_id):
            if min(self._age(identity_id), self._age(_EVERYBODY)) >= self.refresh_s:
                now, found = self._clock(), adapters.listing(self._run, identity_id)
                with self._lock:  # others may look meanwhile: who is there is never missing for a moment
                    self._listed |= found
                    self._listed_at[identity_id] = now
                    if identity_id not in found:
                        self._listed.pop(identity_id, None)
            files = self._listed.get(identity_id, {})
            self._read_changed({identity_id: files})
        return self._person(identity_id, files, tenant)

    def _turn(self, what: str) -> threading.Lock:
        return self._turns.setdefault(what, threading.Lock())

    def _age(self, what: str) -> float:
        """Seconds since this was listed."""
        return self._clock() - self._listed_at.get(what, float("-inf"))

    def _list_names(self) -> None:
        """Note identities that are new, unless that was done less than `refresh_s` ago."""
        if min(self._age(_NAMES), self._age(_EVERYBODY)) >= self.refresh_s:
            now, names = self._clock(), adapters.list_folders(self._run)
            with self._lock:
                self._listed = {name: {} for name in names} | self._listed
                self._listed_at[_NAMES] = now

    def _list_everybody(self) -> None:
        """List all identities; what was listed of one meanwhile is newer, and stays."""
        now, found = self._clock(), adapters.listing(self._run)
        with self._lock:
            newer = {what: at for what, at in self._listed_at.items() if at > now}
            found = {name: files for name, files in found.items() if name not in newer}
            self._listed = found | {name: files for name, files in self._listed.items() if name in newer}
            self._listed_at = {_EVERYBODY: now} | newer
            wanted = {self._location(person, name) for person, files in self._listed.items() for name in files}
            for location in set(self._files) - wanted:  # in place: others add to them
                self._files.pop(location, None)

    def _location(self, identity_id: str, name: str) -> str:
        return f"{self._folder}/{identity_id}/{name}"

    def _read_changed(self, listed: dict[str, dict[str, str]]) -> None:
        """Read those of these identities' files that are new or changed."""
        changed = {}
        for identity_id, files in listed.items():
            manifests = [f"{version}/{MANIFEST_NAME}" for version in adapters.whole_versions(files)]
            for name in (ALIASES_NAME, *manifests):
                location = self._location(identity_id, name)
                if name in files and self._files.get(location, ("",))[0] != files[name]:
                    changed[location] = files[name]
        if changed:
            with ThreadPoolExecutor(min(READERS, len(changed))) as pool:
                list(pool.map(self._read_file, changed, changed.values()))

    def _read_file(self, location: str, fingerprint: str) -> None:
        """Content None where a file is damaged; one that cannot be read now keeps what it held and is tried again."""
        parse: Callable[[bytes, str], Any] = (
            adapters.parse_aliases if location.endswith(ALIASES_NAME) else adapters.parse_manifest
        )
        try:
            self._files[location] = (fingerprint, parse(storage.read_bytes(location), location))
            self._warned.discard(location)
        except (AdapterError, StorageError) as error:
            if isinstance(error, AdapterError):
                self._files[location] = (fingerprint, None)
            if location not in self._warned:  # once until it is whole again
                self._warned.add(location)
                _log.warning("not offered: %s", error)

    def _person(self, identity_id: str, listed: dict[str, str], tenant: Tenant) -> Person:
        def content(name: str) -> Any:
            return self._files.get(self._location(identity_id, name), ("", None))[1]

        versions: dict[tuple[int, str, str], Version] = {}
        for version in adapters.whole_versions(listed):
            manifest = content(f"{version}/{MANIFEST_NAME}")
            if manifest is None or manifest["base_sha256"] != self._base_sha256:
                continue
            owner = str(manifest.get("owner") or "")
            if may_use(tenant, identity_id, owner):
                consent, created = str(manifest.get("consent") or "") or None, str(manifest.get("created") or "")
                location = self._location(identity_id, version)
                versions[adapters.version_order(manifest, version)] = Version(
                    version, location, owner, consent, created
                )
        oldest_first = tuple(versions[order] for order in sorted(versions))
        return Person(identity_id, oldest_first, content(ALIASES_NAME) if ALIASES_NAME in listed else {})
