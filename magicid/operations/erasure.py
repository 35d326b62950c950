"""Delete a person's data from a run directory, and prevent the run from processing that person again.

`magicid.runs.layout` declares which path component or column identifies the person in each kind of file. Deletion
removes only the files and rows that match this declaration, and never searches text. Afterwards, `erasure_proof`
searches the remaining files and reports what it finds, without removing anything.

The first step writes a tombstone, `erased/<sha256 of the id>.json`, which records the deletion. From then on, all
permission checks deny the person. The tombstone also stores the hashes of the person's clips, so an interrupted
deletion can be completed by running it again.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from magicid import adapters, ids, storage
from magicid.errors import AdapterError, IdentityError, StorageError
from magicid.operations.erasure_tables import SharedTable
from magicid.operations.erasure_traces import AT_ONCE, list_folders, own_entries, traces_of
from magicid.people import consent, same_photos
from magicid.runs import layout, tombstones
from magicid.runs.directory import PERSONAL_CLIPS, SENT_LIST, Run, caption_uri, clip_uri, revision_uri
from magicid.runs.layout import PERSONAL_FOLDERS as PERSONAL
from magicid.runs.layout import Deletion, Match
from magicid.runs.tombstones import tombstone

__all__ = [
    "check_spelling", "delete", "delete_adapters", "erase_person", "find_runs", "keep_in_hand", "pushed_to",
    "remove_metrics", "remove_training_data", "sweep", "tombstone", "traces_of",
]  # fmt: skip

_ADAPTERS = "adapters"
_DERIVED_FOLDERS = (PERSONAL_CLIPS, "scored", "rewards", "pairs", *layout.EVALUATION_FOLDERS)
# Where the files of a clip are, given its id. These folders are too large to list as a whole.
_CLIP_PATHS = (lambda clip_id: clip_uri(clip_id, ""), caption_uri)
_CLIP_FOLDERS = frozenset(path("0").partition("/")[0] for path in _CLIP_PATHS)


def find_runs(location: str) -> list[str]:
    """Find the run directories at or below a location, without searching inside a run.

    Raises:
        StorageError: There is no run, or the location cannot be listed.
    """
    runs, folders = [], [location.rstrip("/")]
    while folders:
        folder = folders.pop()
        names, subfolders = storage.list_folder(folder)
        if {"run.json", _ADAPTERS, SENT_LIST} & {*names, *subfolders}:
            runs.append(folder)
        else:
            folders += [storage.join(folder, name) for name in subfolders]
    if not runs:
        raise StorageError(
            f"{storage.public_name(location)} is not a run directory and contains none", "give the --out of a run"
        )
    return sorted(runs)


def check_spelling(location: str, identity_id: str) -> None:
    """Reject an id with leading zeros, such as 0007, if the run stores that person without them, as 7.

    Earlier versions dropped leading zeros. Without this check, deleting 0007 would remove nothing and still report
    success.

    Raises:
        IdentityError: The message names the id to use.
        StorageError: The run cannot be listed.
    """
    run, number = Run(location), ids.as_number(identity_id)
    if not number or not own_entries(run, number) or own_entries(run, identity_id):
        return
    if not tombstones.memory(location, identity_id):
        problem = f"{storage.public_name(location)} has no identity {identity_id}, but it has {number}"
        raise IdentityError(problem, f"delete {number} if that is the same person")


def delete(location: str, identity_id: str) -> list[str]:
    """Delete a person from a run, including their published adapters and aliases.

    Arguments, result and errors are those of `erase_person`.
    """
    removed = erase_person(location, identity_id)
    return removed + delete_adapters(location, identity_id)


def erase_person(location: str, identity_id: str) -> list[str]:
    """Delete a person from the run at `location`, except for their published adapters.

    The adapters are removed separately, as the last step, because the endpoint reads them to find out which tenant owns
    the identity.

    Args:
        identity_id: The person's id, in any letter case.

    Returns:
        The removed files and folders and the rewritten tables, relative to the run; [] if nothing was left.

    Raises:
        IdentityError: `identity_id` is not a valid id.
        StorageError: A file could not be read or removed. Calling again continues the deletion.
    """
    if not re.fullmatch(layout.ID_PATTERN, identity_id):
        raise IdentityError(f"{identity_id!r} is not an identity's id", "use letters, digits, - and _")
    run = Run(location)
    # A driver removes the person's files as soon as it sees the tombstone, so they are read before it is written.
    photos, copies = same_photos.photos_of(run, identity_id), pushed_to(location, identity_id)
    tombstones.remember(location, identity_id, made=traces_of(run, identity_id), photos=photos, pushed_to=copies)
    hashes = traces_of(run, identity_id)  # Workers may have added clips in the meantime.
    tombstones.remember(location, identity_id, made=hashes)

    shared, entries = _shared_files(run), own_entries(run, identity_id)
    personal_files = _clip_files(run, hashes) + [name for name in entries if not name.startswith(f"{_ADAPTERS}/")]
    personal_files += [name for name, match in shared[Deletion.FILE] if match.belongs_to(identity_id, hashes)]
    with_rows = shared[Deletion.ROWS] + [(name, match) for name, match in shared[Deletion.CONSENT] if match.is_partial]
    tables = [SharedTable(run, name, match, identity_id, hashes) for name, match in with_rows]
    with ThreadPoolExecutor(AT_ONCE) as pool:
        tables = [table for table, affected in zip(tables, pool.map(SharedTable.needs_change, tables)) if affected]

    # Summaries go first: once the rest is gone, a repeated deletion cannot know that they still show the person.
    removed = (
        _remove(run, [name for name, _ in shared[Deletion.SUMMARY]]) if personal_files or entries or tables else []
    )
    removed += _remove(run, personal_files)
    removed += consent.forget(location, identity_id)
    for table in sorted(tables, key=SharedTable.is_damaged):  # A damaged table raises, so it comes last.
        removed += table.remove_rows()
    return removed


def delete_adapters(location: str, identity_id: str) -> list[str]:
    """Remove a person's published adapters and aliases, and return the versions as `adapters/<id>/<version>`.

    Raises:
        StorageError: A file could not be removed. Calling again continues the deletion.
    """
    removed = []
    for name in adapters.list_folders(location):
        if ids.key(name) == ids.key(identity_id):
            with suppress(AdapterError):  # The folder holds only unfinished writes, or another deletion was faster.
                removed += [f"{_ADAPTERS}/{name}/{version}" for version in adapters.delete(location, name)]
            storage.remove(storage.join(location, _ADAPTERS, name))
    return removed


def keep_in_hand(location: str, identity_id: str, clip_ids: Iterable[str]) -> None:
    """Add the ids of clips that are still being generated to the record of a person's deletion (the tombstone).

    No Parquet file lists these clips yet, so the deletion might otherwise miss them.

    Raises:
        StorageError: The tombstone could not be written.
    """
    tombstones.remember(location, identity_id, made=clip_ids)


def sweep(location: str, identity_id: str) -> None:
    """Remove the files that workers wrote for a deleted person before they learned of the deletion.

    Raises:
        StorageError: A file could not be read or removed. Calling again continues.
    """
    run = Run(location)
    _remove(run, _clip_files(run, traces_of(run, identity_id)))  # The clips go before the tables that name them.
    _remove(run, own_entries(run, identity_id))


def remove_training_data(location: str, identity_id: str) -> None:
    """Remove the clips, scores, pairs and checkpoints that were made from a person's earlier photos.

    The person stays in the run, with their checked photos, published adapters and the plan of their next training.

    Raises:
        StorageError: A file could not be read or removed. Calling again continues.
    """
    run, folder = Run(location), f"training/{identity_id}"
    _remove(run, _clip_files(run, traces_of(run, identity_id)))  # The clips go before the tables that name them.
    entries = [name for name in own_entries(run, identity_id) if name.partition("/")[0] in _DERIVED_FOLDERS]
    entries += [f"{folder}/{name}" for name in storage.list_names(run.path(folder))]
    photos = {f"identities/{identity_id}/{name}" for name in storage.list_names(run.path("identities", identity_id))}
    entries += [name for name in photos - {*run.identity(identity_id).photos} if name.endswith(".png")]
    _remove(run, [name for name in entries if name != revision_uri(identity_id)])


def remove_metrics(location: str, identity_id: str) -> None:
    """Remove a person's evaluation results, so that a further version is measured afresh. Raises StorageError.

    The clips stay for reuse. A deletion still finds them through the adapters that generated them.
    """
    _remove(Run(location), [f"{folder}/{identity_id}" for folder in layout.EVALUATION_FOLDERS])


def pushed_to(location: str, identity_id: str) -> list[str]:
    """Return the locations to which a person's adapters were pushed.

    This works even after the person is deleted. Raises StorageError if the run cannot be read.
    """
    with suppress(AdapterError):  # The id is not valid.
        current = adapters.pushed_to(location, identity_id)
        return sorted({*current, *tombstones.memory(location, identity_id).get("pushed_to", [])})
    return []


def _clip_files(run: Run, hashes: set[str]) -> list[str]:
    """List the video, latent and caption-embedding files of the clips whose ids are in `hashes`.

    Temporary files of unfinished writes are included. The paths are relative to the run directory.
    """
    folders = {posixpath.dirname(path(clip_id)) for clip_id in hashes for path in _CLIP_PATHS}
    return [
        path
        for folder, name in list_folders(run, folders)
        # Comparing the start of the name first is much faster than matching each of millions of names.
        if name.lstrip(".").partition(".")[0].partition("-")[0] in hashes and layout.match(path := f"{folder}/{name}")
    ]


def _shared_files(run: Run) -> dict[Deletion, list[tuple[str, Match]]]:
    """List the run's files that several people may share, grouped by the action that a deletion takes on them.

    Each entry is a relative path together with its matching declaration in `magicid.runs.layout`. The folders of
    individual people and the clip folders are not searched.
    """
    names, folders = storage.list_folder(run.location)
    matches = [(name, layout.match(name) or layout.match(name, layout.EVALUATION_FILES)) for name in names]
    for folder in sorted(set(folders) - PERSONAL - _CLIP_FOLDERS):
        kinds = layout.declared_in(folder) or layout.EVALUATION_FILES
        if any(kind.deletion is not Deletion.KEEP for kind in kinds):
            matches += [(name, layout.match(name, kinds)) for name in _files_below(run, folder)]
    # An entry that is not named after a person of the run was added by the user, and can have rows of anyone.
    people = set(storage.list_names(run.path("identities")))
    for folder, entry in list_folders(run, layout.EVALUATION_FOLDERS):
        if entry not in people:
            below = _files_below(run, f"{folder}/{entry}")
            matches += [(name, layout.match(name, layout.EVALUATION_FILES)) for name in below]
    return {
        deletion: [(name, match) for name, match in matches if match and match.kind.deletion is deletion]
        for deletion in Deletion
    }


def _files_below(run: Run, entry: str) -> list[str]:
    """Return the run-relative paths of all files under the folder `entry`. If `entry` is a file, return only it."""
    return [f"{entry}/{name}".rstrip("/") for name in storage.list_relative(run.path(entry))]


def _remove(run: Run, names: list[str]) -> list[str]:
    """Remove files and folders concurrently, and return their names."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        list(pool.map(lambda name: storage.remove(run.path(name)), names))
    return names
