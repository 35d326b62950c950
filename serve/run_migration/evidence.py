"""Finds the record that explains why the old run has dropped or changed a file that cannot be made again.

Without such a record, the old run has lost the file, and the new run may hold its last copy. Deleted versions and
uploads need no record here, because their deletion follows the links. Methods raise StorageError.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass

from magicid import storage
from magicid.adapters import revisions
from magicid.people import _sent_manifests
from magicid.people.lists.mask_files import is_mask
from magicid.people.privacy.permission import Refusals
from magicid.runs import layout
from magicid.runs.directory import SENT_PHOTOS, Run, identity_uri, revision_uri
from magicid.schema import Identity
from magicid.storage._single_files import read_if_present
from serve.backup import files
from serve.run_migration.pair import Pair

MIGRATED_PHOTOS = "migrated"
_LISTED_IN_MANIFESTS = (SENT_PHOTOS, MIGRATED_PHOTOS)  # The manifests' names start like these folders' names.


@dataclass(frozen=True)
class Evidence:
    """The records of both runs.

    Attributes:
        refusals: The old run's denials.
        discarded_uploads: The paths of the uploads whose removal the endpoint has queued.
    """

    pair: Pair
    refusals: Refusals
    discarded_uploads: Collection[str] = ()

    def explains_removal(self, name: str, match: layout.Match) -> bool:
        """Return whether the old run has removed a file on request."""
        person = match.person
        if name in self.discarded_uploads or (person and self.refusals.is_deleted(person)):
            return True
        if match.kind.top in _LISTED_IN_MANIFESTS:
            is_denied = self.refusals.denial_reason(person) is not None
            return is_denied or is_mask(name) or name not in self._listed_photos(match.kind.top)
        if match.kind.top == "identities" and name.endswith(".png"):
            record = _read_identity(self.pair.old, person)
            return record is not None and name not in (*record.photos, *record.masks)
        if match.kind.top == "training":
            plan = _read_revision(self.pair.old, person)
            return self._has_trained_again(person) and not (plan.continues or plan.keeps_sft)
        return False

    def explains_change(self, name: str, match: layout.Match) -> bool:
        """Return whether a training or an upload has replaced a photo, a mask or an SFT adapter."""
        if match.kind.top == "identities":
            old, new = (_read_identity(run, match.person) for run in (self.pair.old, self.pair.new))
            has_other_photos = old is not None and (new is None or old.originals != new.originals)
            is_checking = _read_revision(self.pair.old, match.person).restarting or (old is None and new is None)
            return has_other_photos or is_checking
        if match.kind.top == "training":
            return self._has_trained_again(match.person)
        return is_mask(name)

    def explains_rows(self, name: str, match: layout.Match, original: bytes, copy: bytes) -> bool:
        """Return False for a consent table or an emptied manifest that lacks the row of an undeleted person."""
        if match.kind.deletion is not layout.Deletion.CONSENT and not self._is_emptied(name, original):
            return True
        kept = set(original.splitlines())
        kept_rows = [json.loads(line) for line in kept.difference(copy.splitlines())]  # A deletion reformats them.
        dropped = [row for row in map(json.loads, set(copy.splitlines()) - kept) if row not in kept_rows]
        return all(self.refusals.is_deleted(str(row.get(match.kind.people[0].name))) for row in dropped)

    def _is_emptied(self, name: str, original: bytes) -> bool:
        """Return whether an uploaded manifest of the old run is empty, although no upload has superseded it."""
        is_upload = _sent_manifests.FILE_NAME.fullmatch(name) is not None
        return is_upload and not original and not _sent_manifests.is_superseded(self.pair.old, name)

    def _has_trained_again(self, person: str) -> bool:
        old, new = (_read_revision(run, person) for run in (self.pair.old, self.pair.new))
        return old.number > new.number or new.restarting

    def _listed_photos(self, folder: str) -> set[str]:
        """Return the photos of the old run's manifests. The new run's copy stands in for a manifest that is lost."""
        manifests = {}
        for run in (self.pair.new, self.pair.old):
            for name in storage.list_folder(run.location)[0]:
                is_manifest = name.startswith(folder) and name.endswith(".jsonl")
                data = _read_if_valid(run, name) if is_manifest else None
                if data is not None and not self._is_emptied(name, data):
                    manifests[name] = data
        rows = (json.loads(line) for data in manifests.values() for line in data.splitlines())
        return {photo for row in rows for photo in row.get("photos", ())}


def _read_if_valid(run: Run, name: str) -> bytes | None:
    data = read_if_present(run.path(name))
    return data if files.is_valid(name, data) else None


def _read_identity(run: Run, person: str) -> Identity | None:
    return run.identity(person) if _read_if_valid(run, identity_uri(person)) else None


def _read_revision(run: Run, person: str) -> revisions.Revision:
    return revisions.read(run, person) if _read_if_valid(run, revision_uri(person)) else revisions.Revision()
