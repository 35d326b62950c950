"""Makes the new run's copies equal to the old run's files, without losing the last copy. Functions raise StorageError.

The run is handled entry by entry, such as `adapters/ada`, so the memory does not grow with its number of files. The
entries are divided into shards. `migration/verified-<shard>` holds hashes of the verified files' sizes and times, which
name no person. A repeat therefore reads only the files that have changed on either side.
"""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from magicid import storage
from magicid.adapters.versions import MANIFEST_NAME, WEIGHTS_NAME, parse_manifest
from magicid.errors import AdapterError, StorageError
from magicid.runs import _links, layout
from magicid.runs._transfer import Absence, Action
from magicid.runs.directory import Run
from magicid.storage import _streams
from magicid.storage._file_details import sizes_and_fingerprints
from magicid.storage._single_files import read_if_present
from serve.backup import files
from serve.run_migration.evidence import Evidence
from serve.run_migration.pair import Pair

_SHARDS = 64
_FIRST = -1  # The shard of the approval requirement and the consent tables, which must precede all adapters.
_TEXT_FORMATS = (".json", ".jsonl", ".toml", ".parquet")  # `files.is_valid` shows whether such a file is damaged.

OnLoss = Literal["stop", "keep", "remove"]
_Details = tuple[int, str]  # A file's size and fingerprint.
_Listing = dict[str, _Details]  # By path in the run.


@dataclass
class Changes:
    """What a pass has changed in the new run, or would change.

    Attributes:
        counts: The copied `files` and their `bytes`, and the `removed` files.
        lost: The files that the old run has lost or damaged, and that the new run has.
        unverified: The adapters' weights of which the new run has no copy that matches their manifest.
    """

    counts: Counter[str] = field(default_factory=Counter)
    lost: list[str] = field(default_factory=list)
    unverified: list[str] = field(default_factory=list)

    def add(self, other: Changes) -> None:
        """Add the changes of another entry."""
        self.counts += other.counts
        self.lost += other.lost
        self.unverified += other.unverified


def copy_file(source: str, target: str, *, may_exist: bool = True, sha256: str | None = None) -> Counter[str]:
    """Copy a file unless the target equals it, and read the copy back. Return the copied `files` and `bytes`.

    Raises:
        HashMismatchError: The source lacks the given `sha256`. The target is then unchanged.
    """
    if may_exist and _have_same_content(source, target):
        return Counter()
    digest = _streams.copy_file(source, target, sha256)
    if digest is None:  # The file was just removed.
        return Counter()
    if _streams.hash_file(target) not in (digest, None):  # A deletion may already have removed the copy.
        storage.remove(target)
        problem = f"the copy {storage.public_name(target)} differs from its original"
        raise StorageError(problem, "check that storage, and repeat the command")
    return Counter(files=1, bytes=digest.size)


def foreign_folders(run: Run) -> list[str]:
    """Return the folders that users have added to a run. They are not copied, because deletions would miss the copy."""
    folders = storage.list_folder(run.location)[1]
    return [name for name in folders if name != "lost+found" and not layout.declared_in(name)]


@dataclass(frozen=True)
class Mirror:
    """One pass over the files whose declared action is `COPY`. A move also takes the single files that users added.

    Attributes:
        on_loss: Unless it is `remove`, the new run keeps its copies of lost files. With `keep`, it also keeps the
            results of jobs that the old run lacks, because they were probably lost too.
    """

    pair: Pair
    evidence: Evidence
    on_loss: OnLoss
    is_dry_run: bool

    def update(self, on_progress: Callable[[int, int], None]) -> Changes:
        """Update the new run. `on_progress` receives the numbers of finished and of all entries."""
        runs = (self.pair.old, self.pair.new)
        entries = {entry for run in runs for entry in self._entries(run)}
        shards = defaultdict(list)
        for entry in sorted(entries):
            is_first = "/" not in entry or entry.startswith("consent/")
            shards[_FIRST if is_first else zlib.crc32(entry.encode()) % _SHARDS].append(entry)

        totals = Changes()
        finished = 0
        for shard in sorted(shards):
            journal = f"{_links.FOLDER}/verified-{shard - _FIRST}"
            # The old run's hashes spare the way back a comparison of every file.
            known = {line for run in runs for line in (read_if_present(run.path(journal)) or b"").split()}
            verified = set()
            for changes, hashes in files.for_each(partial(self._update_entry, known), shards[shard]):
                totals.add(changes)
                verified |= hashes
            if not self.is_dry_run and not verified <= known:
                storage.write_bytes(self.pair.new.path(journal), b"\n".join(sorted(verified)))
            finished += len(shards[shard])
            on_progress(finished, len(entries))
        return totals

    def _is_copied(self, kind: layout.StoredFile | None) -> bool:
        is_move = self.pair.recipe is None
        return kind.transfer.between_runs(is_move=is_move) is Action.COPY if kind and kind.transfer else is_move

    def _entries(self, run: Run) -> Iterator[str]:
        names, folders = storage.list_folder(run.location)
        yield from names
        for folder in folders:
            if any(map(self._is_copied, layout.declared_in(folder))):
                yield from _children(run, folder)

    def _list(self, run: Run, entry: str) -> _Listing:
        listing = {}
        found = sizes_and_fingerprints(run.path(entry))
        for below, details in found.items():
            name = f"{entry}/{below}" if below else entry
            match = layout.match(name)
            is_folder_marker = name.endswith("/") or (not below and len(found) > 1)  # From a bucket's console.
            if not is_folder_marker and self._is_copied(match.kind if match else None):
                listing[name] = details
        return listing

    def _update_entry(self, known: Collection[bytes], entry: str) -> tuple[Changes, set[bytes]]:
        """Return the entry's changes, and the journal's hashes for all of its verified copies."""
        copies = self._list(self.pair.new, entry)
        originals = {
            name: details
            for name, details in self._list(self.pair.old, entry).items()
            if not name.endswith(".partial") and not self._is_of_deleted_person(name)
        }
        changes = Changes()
        changed = self._choose_changed(originals, copies, known, changes)
        outdated = self._choose_outdated(copies.keys() - originals.keys(), changes)
        weights = sorted(filter(_is_published_weights, originals))
        unchecked = [name for name in weights if name not in copies or _hash(name, copies[name]) not in known]
        changes.counts["removed"] = len(outdated)
        changes.unverified += self._missing_weights(originals.keys() | copies.keys())

        # The files that explain a removal are copied after it, so that an interrupted pass still finds them changed.
        intact_originals = {name for name in unchecked if self._copy_weights(name, originals, copies, changes)}
        for name in (name for name in changed if not _is_written_last(name)):
            changes.counts += self._copy(name, originals, copies)
        for name in () if self.is_dry_run else sorted(outdated, key=files.marks_complete_folder, reverse=True):
            if not self.pair.old.has(_links.FILE):  # An unmounted disk looks empty.
                raise StorageError(f"{self.pair.old.location} has disappeared", "mount it, and repeat the command")
            storage.remove(self.pair.new.path(name))
        for name in filter(_is_written_last, changed):
            changes.counts += self._copy(name, originals, copies)
        if self.is_dry_run:
            return changes, set()

        copies = self._list(self.pair.new, entry) if changed or unchecked else copies
        hashes = set()
        for name in originals.keys() & copies.keys() - {*changes.lost, *changes.unverified}:
            original = originals[name]
            copy = copies[name]
            if name not in weights:
                hashes.add(_hash(name, original, copy))
                hashes |= {_hash_of_side(name, original, self.pair.new), _hash_of_side(name, copy, self.pair.old)}
            else:
                is_intact = name in intact_originals or _hash(name, original) in known
                hashes |= {_hash(name, copy), _hash(name, original if is_intact else copy)}
        return changes, hashes

    def _choose_changed(
        self, originals: _Listing, copies: _Listing, known: Collection[bytes], changes: Changes
    ) -> list[str]:
        """Return the files to copy, apart from published weights, and add the damaged ones to `changes.lost`."""
        changed = []
        for name, details in sorted(originals.items()):
            if _is_published_weights(name) or (name in copies and _hash(name, details, copies[name]) in known):
                continue
            has_content = name in copies and copies[name][0] > 0
            only_copy_changed = _hash_of_side(name, details, self.pair.new) in known
            if has_content and not self._may_replace(name, only_copy_changed=only_copy_changed):
                changes.lost.append(name)
                if self.on_loss != "remove":
                    continue
            changed.append(name)
        return changed

    def _may_replace(self, name: str, *, only_copy_changed: bool) -> bool:
        """Return whether the old run's file may replace its copy."""
        match = layout.match(name)
        if match is None or _absence(match) is not Absence.LOSS:
            return True
        source = self.pair.old.path(name)
        target = self.pair.new.path(name)
        if not name.endswith(_TEXT_FORMATS):
            return only_copy_changed or self.evidence.explains_change(name, match) or _have_same_content(source, target)
        original = read_if_present(source)
        copy = read_if_present(target)
        if original is None or copy is None or not _is_intact(name, copy):
            return True
        return _is_intact(name, original) and self.evidence.explains_rows(name, match, original, copy)

    def _choose_outdated(self, names: Collection[str], changes: Changes) -> list[str]:
        """Return which of the files that only the new run has are removed, and add the lost ones to `changes.lost`."""
        outdated = []
        for name in sorted(names):
            match = layout.match(name)
            if (
                match is None or match.kind.deletion is layout.Deletion.CONSENT
            ):  # A user's file, or a record of consent.
                continue
            absence = _absence(match)
            if match.is_partial or absence is Absence.CONSUMED or self._is_of_deleted_person(name):
                outdated.append(name)
            elif absence is Absence.UNKNOWN:
                outdated += [] if self.on_loss == "keep" else [name]
            elif self.evidence.explains_removal(name, match):
                outdated.append(name)
            elif self.pair.new.has(name):  # Otherwise a deletion has just removed it from both runs.
                changes.lost.append(name)
                outdated += [name] if self.on_loss == "remove" else []
        return outdated

    def _copy(self, name: str, originals: _Listing, copies: _Listing, sha256: str | None = None) -> Counter[str]:
        if self.is_dry_run:
            return Counter(files=1, bytes=originals[name][0])
        may_exist = name in copies and sha256 is None
        return copy_file(self.pair.old.path(name), self.pair.new.path(name), may_exist=may_exist, sha256=sha256)

    def _copy_weights(self, name: str, originals: _Listing, copies: _Listing, changes: Changes) -> bool:
        """Give the new run weights that match their manifest. Return whether the old run's were read and match it."""
        sha256 = self._recorded_hash(name)
        if self.is_dry_run:  # Reading the weights would take as long as the move.
            changes.counts += self._copy(name, originals, copies)
            return False
        copy = _streams.hash_file(self.pair.new.path(name)) if sha256 and name in copies else None
        if copy and copy.sha256 == sha256:
            return False
        with suppress(_streams.HashMismatchError):
            if sha256:
                changes.counts += self._copy(name, originals, copies, sha256)
                return True
        if name not in copies:  # The damaged file may still be of use, and the old run will be removed.
            self._copy(name, originals, copies)
        changes.unverified.append(name)
        return False

    def _recorded_hash(self, weights: str) -> str | None:
        """Return the SHA-256 that an intact manifest of either run gives for an adapter's weights."""
        name = weights.removesuffix(WEIGHTS_NAME) + MANIFEST_NAME
        for run in (self.pair.old, self.pair.new):
            if sha256 := _hash_in_manifest(name, read_if_present(run.path(name)) or b""):
                return sha256
        return None

    def _missing_weights(self, names: Collection[str]) -> list[str]:
        """Return the weights that neither run has, although one of them has their manifest."""
        weights = (name.removesuffix(MANIFEST_NAME) + WEIGHTS_NAME for name in names if _is_manifest(name))
        return sorted(name for name in weights if name not in names and not self._is_of_deleted_person(name))

    def _is_of_deleted_person(self, name: str) -> bool:
        match = layout.match(name)
        return bool(match and match.person and self.evidence.refusals.is_deleted(match.person))


def _children(run: Run, folder: str) -> Iterator[str]:
    for name in storage.list_names(run.path(folder)):
        if name == layout.ENROLLED:
            yield from _children(run, f"{folder}/{name}")
        else:
            yield f"{folder}/{name}"


def _absence(match: layout.Match) -> Absence:
    return match.kind.transfer.absence if match.kind.transfer else Absence.LOSS


def _is_published_weights(name: str) -> bool:
    return name.startswith("adapters/") and name.endswith(f"/{WEIGHTS_NAME}")


def _is_manifest(name: str) -> bool:
    return name.startswith("adapters/") and name.endswith(f"/{MANIFEST_NAME}")


def _is_written_last(name: str) -> bool:
    return files.marks_complete_folder(name) or name.endswith("/revision.json")


def _is_intact(name: str, data: bytes) -> bool:
    if _is_manifest(name):
        return _hash_in_manifest(name, data) is not None
    return files.is_valid(name, data) and (bool(data) or name.endswith(".jsonl"))


def _hash_in_manifest(name: str, data: bytes) -> str | None:
    """Return the hash of a version's weights, whose first digits are the version's name. None means damage."""
    with suppress(AdapterError):
        sha256 = str(parse_manifest(data, name)["sha256"])
        return sha256 if sha256.startswith(name.split("/")[-2]) else None
    return None


def _have_same_content(source: str, target: str) -> bool:
    digest = _streams.hash_file(target)
    return digest is not None and digest == _streams.hash_file(source)


def _hash(name: str, *versions: _Details) -> bytes:
    """Return the journal's line for weights that match their manifest, or for two other files that are equal."""
    return storage.sha256_json([name, sorted(versions)])[:24].encode()


def _hash_of_side(name: str, version: _Details, other: Run) -> bytes:
    """Return the journal's line for a file that once equalled the other run's. It shows which of them has changed."""
    return _hash(f"{other.location}/{name}", version)
