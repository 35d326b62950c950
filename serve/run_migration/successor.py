"""Gives a successor the rows from which the ordinary job trains everyone, and says who is ready.

Enrolled people get a row in its enrolment queue, and all others one in the manifest `migrated.jsonl`. A row's
`training_revision` rises when the old run has trained the person again, when the row changes, and after a failure.
Functions raise StorageError.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.adapters._aliases import Alias, write_aliases
from magicid.errors import AdapterError, IdentityError, RecipeError
from magicid.people import enrolment_queue
from magicid.people.lists.mask_files import is_mask, mask_location
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs import _inherited, ledger, lifecycle
from magicid.runs.directory import SENT_PHOTOS, Run, identity_uri
from magicid.runs.lock import hold_rewrite_lock
from magicid.schema import Identity
from magicid.storage import _streams
from magicid.storage._single_files import read_if_present
from magicid.utils import ids
from serve.backup import files, people
from serve.run_migration import stored_rows
from serve.run_migration.accounts import Stores
from serve.run_migration.evidence import MIGRATED_PHOTOS
from serve.run_migration.mirror import copy_file
from serve.run_migration.pair import Pair
from serve.run_migration.stored_rows import StoredRow

MANIFEST = f"{MIGRATED_PHOTOS}.jsonl"
State = Literal["ready", "not trained yet", "not approved", "cannot move", "denied"]
_TRAINED_COLUMNS = ("photos", "captions", "class_word", "overrides")
_BATCH = 100  # People between two reports of progress.


@dataclass(frozen=True)
class Person:
    """A person's state in the successor.

    Attributes:
        is_served: Whether the old run has a usable version of them.
        row: The columns from which the successor trains them, if it has or needs any.
        copied: The `files` and `bytes` that were copied for that row.
        obsolete: The person's files in the successor that a denial, a take-down or a retraining has made obsolete.
    """

    identity_id: str
    state: State
    detail: str = ""
    is_served: bool = False
    row: dict[str, Any] | None = None
    copied: Counter[str] = field(default_factory=Counter)
    obsolete: Collection[str] = ()

    @property
    def would_be_missed(self) -> bool:
        """Whether a switch would interrupt the person's videos or their training."""
        return self.state == "not trained yet" or (self.is_served and self.state in ("not approved", "cannot move"))


def served_version(run: Run, identity_id: str) -> adapters.AdapterRef | None:
    """Return the version that a person's bare name selects, or None if there is none or their aliases are damaged."""
    with suppress(AdapterError):
        return adapters.served_version(run.location, identity_id)
    return None


def write_settings(pair: Pair, recipe: Recipe) -> None:
    """Give the successor its recipe, and the old run's approval requirement unless its own is newer."""
    storage.create_bytes(pair.new.path("recipe.toml"), recipe.to_toml().encode())
    old_policy, new_policy = (_decisions.read_policy(run.location) for run in (pair.old, pair.new))
    if old_policy.changed_at >= new_policy.changed_at:
        copy_file(pair.old.path(_decisions.POLICY_NAME), pair.new.path(_decisions.POLICY_NAME))


def copy_aliases(pair: Pair, identity_id: str) -> None:
    """Point the aliases that clients may use in model names to the person's new version."""
    old = pair.old.location
    new = pair.new.location
    with suppress(AdapterError):  # Damaged aliases select nothing in the old run either.
        present = adapters.aliases(new, identity_id)
        missing = adapters.aliases(old, identity_id).keys() - present.keys()
        if missing and (adapter := served_version(pair.new, identity_id)):
            write_aliases(new, identity_id, present | dict.fromkeys(sorted(missing), Alias(adapter.version)))


class Successor:
    """One pass over the old run's people."""

    def __init__(
        self, pair: Pair, recipe: Recipe, stores: Stores | None, refusals: permission.Refusals, *, is_dry_run: bool
    ) -> None:
        self._pair = pair
        self._recipe = recipe
        self._stores = stores
        self._refusals = refusals
        self._is_dry_run = is_dry_run
        self._old_records = ledger.read(pair.old)
        self._new_records = ledger.read(pair.new)
        self._rows = _read_rows(pair.new)

    def update(self, on_progress: Callable[[int, int], None]) -> list[Person]:
        """Bring the rows up to date, and return everyone's state. `on_progress` receives two numbers of people."""
        known = people.with_files(self._pair.old.location) | self._old_records.keys()
        known |= set(storage.list_folder(self._pair.old.path(SENT_PHOTOS))[1])
        names = sorted(name for name in known if not self._refusals.is_deleted(name))
        found: list[Person] = []
        for start in range(0, len(names), _BATCH):
            found += filter(None, files.for_each(self._visit, names[start : start + _BATCH]))
            on_progress(min(start + _BATCH, len(names)), len(names))
        if not self._is_dry_run:
            self._write_rows({person.identity_id: person.row for person in found if person.row})
            obsolete = [self._pair.new.path(name) for person in found for name in person.obsolete]
            files.for_each(storage.remove, obsolete)
        return found

    def _visit(self, name: str) -> Person | None:
        old = self._pair.old
        versions = people.finished_versions(old, name)
        if ids.is_enrolled(name) and not versions:  # The endpoint passes a first training to the run that it serves.
            return None
        identity = old.identity(name) if old.has(identity_uri(name)) else None
        if not self._is_dry_run:
            _inherited.add(self._pair.new.location, name, stored_rows.history_of(old, name, identity))
        if (reason := self._refusals.denial_reason(name, (identity.consent or "") if identity else "")) is not None:
            return Person(name, "denied", permission.format_denial_reason(reason), obsolete=self._stored_photos(name))

        try:
            person = self._queue(name, self._stored_row(name, identity, has_versions=bool(versions)))
        except IdentityError as error:
            has_own_version = bool(people.finished_versions(self._pair.new, name))
            person = self._trained(name) if has_own_version else Person(name, "cannot move", str(error))
        is_served = served_version(old, name) is not None
        if person.state == "ready" and not is_served and (versions or _published_revision(self._old_records.get(name))):
            person = replace(person, detail="the old run has no usable version, but the new one will be served")
        return replace(person, is_served=is_served)

    def _stored_row(self, name: str, identity: Identity | None, *, has_versions: bool) -> StoredRow:
        record = self._old_records.get(name)
        if not has_versions and _published_revision(record):
            action = "train the person again if you want them back"
            raise IdentityError("all of their versions were deleted from the old run, or lost", action)
        if identity is None and has_versions:
            raise IdentityError("the adapter was imported without photos", "import one for the new video model")
        if identity is None or (record and record.state == ledger.CANCELLED and not has_versions):
            raise IdentityError("the old run has not trained this person", "submit their manifest to the new run")
        try:
            self._recipe.for_identity(identity.overrides)
        except RecipeError as error:
            raise IdentityError(error.problem, "train the person in the new run with other overrides") from error
        if ids.is_enrolled(name):
            # A repeat without the setting `enrolment_overrides` must not train everyone again.
            overrides = identity.overrides | self._rows.get(name, {}).get("overrides", {})
            return stored_rows.of_enrolled(replace(identity, overrides=overrides), self._recipe, self._stores)
        return stored_rows.of_listed(self._pair, identity, self._recipe, self._stores)

    def _queue(self, name: str, stored: StoredRow) -> Person:
        """Return the person with the row that they need, after copying its files."""
        previous = self._rows.get(name)
        record = self._new_records.get(name)
        revision = max(_published_revision(self._old_records.get(name)), (previous or {}).get("training_revision", 1))
        has_changed = bool(previous and any(previous.get(key) != stored.columns.get(key) for key in _TRAINED_COLUMNS))
        is_trained = _published_revision(record) >= revision and bool(people.finished_versions(self._pair.new, name))
        if is_trained and (self._pair.goes_back or not has_changed):
            return replace(self._trained(name), row=previous)

        if record and record.revision >= revision:
            is_in_progress = record.state in lifecycle.UNFINISHED and not has_changed
            revision = record.revision if is_in_progress else record.revision + 1
        copied: Counter[str] = Counter()
        for target, source in stored.files.items():
            copied += self._copy(self._pair.old.path(source), self._pair.new.path(target))
        detail = f"the last training failed: {record.problem}" if record and record.state == ledger.FAILED else ""
        row = stored.columns | {"training_revision": revision}
        return Person(
            name, "not trained yet", detail, row=row, copied=copied, obsolete=self._obsolete_photos(name, stored)
        )

    def _stored_photos(self, name: str) -> list[str]:
        folder = f"{MIGRATED_PHOTOS}/{name}"
        return (
            []
            if ids.is_enrolled(name)
            else [f"{folder}/{file}" for file in storage.list_names(self._pair.new.path(folder))]
        )

    def _obsolete_photos(self, name: str, stored: StoredRow) -> list[str]:
        """Return the copies that the row has dropped on request. The old run may have lost any other."""
        record = self._old_records.get(name)
        was_retrained = record is not None and record.revision > self._rows.get(name, {}).get("training_revision", 1)
        needed = {path for photo in stored.columns["photos"] for path in (photo, mask_location(photo))}
        return [
            path
            for path in self._stored_photos(name)
            if path not in needed and (was_retrained or any(_is_named_after(path, each) for each in stored.taken_down))
        ]

    def _copy(self, source: str, target: str) -> Counter[str]:
        if self._is_dry_run:
            return Counter() if storage.exists(target) else Counter(files=1, bytes=storage.file_size(source))
        copy = None if is_mask(target) else _streams.hash_file(target)
        return Counter() if copy and _is_named_after(target, copy.sha256) else copy_file(source, target)

    def _trained(self, name: str) -> Person:
        return Person(name, "ready" if served_version(self._pair.new, name) else "not approved")

    def _write_rows(self, rows: dict[str, dict[str, Any]]) -> None:
        new = self._pair.new
        changed = [name for name in rows.keys() | self._rows.keys() if rows.get(name) != self._rows.get(name)]

        def update_queue(name: str) -> None:
            if name in rows:
                enrolment_queue.put(new, rows[name])
            else:
                enrolment_queue.remove(new, name)

        files.for_each(update_queue, filter(ids.is_enrolled, changed))
        if not all(map(ids.is_enrolled, changed)):
            text = "".join(json.dumps(row) + "\n" for name, row in rows.items() if not ids.is_enrolled(name))
            with hold_rewrite_lock(new):  # A deletion rewrites the manifest too.
                storage.write_bytes(new.path(MANIFEST), text.encode())


def _published_revision(record: ledger.Record | None) -> int:
    """Return the last revision that has published a finished version, or 0. Earlier releases did not store it."""
    if record is None:
        return 0
    return record.revision if record.state == ledger.DONE else record.published_revision


def _read_rows(run: Run) -> dict[str, dict[str, Any]]:
    queued = files.for_each(read_if_present, storage.list_files(run.path(enrolment_queue.QUEUE), ".json"))
    listed = (read_if_present(run.path(MANIFEST)) or b"").splitlines()
    return {row["id"]: row for row in map(json.loads, [*filter(None, queued), *listed])}


def _is_named_after(path: str, sha256: str) -> bool:
    """Return whether a photo's file name starts with the first digits of this hash."""
    return path.rpartition("/")[2].startswith(f"{sha256[:12]}-")
