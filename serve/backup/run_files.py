"""Restores the files of a run, without those of deleted people. The caller must hold the run's lease.

The run is the directory with people's photos and adapters, and its lease keeps training jobs out. A tombstone file
marks a deleted person, but an operator can allow the id again. In `restore`, `outdated` therefore holds the people
whose files in the backup must not return, and `deleted` those of them whose files in the run must go too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from magicid import adapters, storage
from magicid.people.privacy.blocks import id_hash
from magicid.runs import deletions, layout
from magicid.runs.directory import Run, identity_uri
from magicid.storage import join
from magicid.storage._single_files import read_if_present
from serve.backup import decisions, denials, files, people, weights
from serve.backup.create import LEDGER, RUN_PARTS
from serve.backup.folders import Backup, Hashes
from serve.deletion.restore import finish_after_restore
from serve.records.audit import AuditEntry

_MAX_NAMED = 10  # Naming every adapter of a large lost run would hide the other warnings.


def restore(
    backup: Backup,
    run: Run,
    copies: Mapping[str, Hashes],
    log: Collection[AuditEntry],
    taken_down: Collection[str],
    allow_missing: bool,
    report: Callable[[str], None],
) -> set[str]:
    """Restore the run, and complete its deletions. Return the id hashes of the backup's people who were deleted.

    Args:
        copies: The result of `denials.run_copies`.
        taken_down: The paths of uploads that must not return.
        allow_missing: Whether to continue without the adapters whose weights have no intact copy.
        report: Receives warnings about the people who are removed from the run, and the adapters that return to it.

    Raises:
        StorageError: A file cannot be read, written or removed, or its backup is damaged.
    """
    for identity_id in deletions.pending(run):  # A request is stored before its tombstone.
        deletions.request(run, identity_id)
    recorded = denials.Deletions(run.location, copies, log)
    present = people.with_files(run.location)
    everyone = present | people.with_files(backup.run_location)
    recorded.forget_lifted(backup.run_location, backup.index.get("started", ""), everyone)
    outdated = recorded.outdated_in(backup.run_location)
    deleted = outdated & recorded.outdated_in(run.location)
    for identity_id in sorted(present):
        if id_hash(identity_id) in deleted:
            report(f"warning {identity_id} is removed from the run, because that id was deleted")
    recorded.write_tombstones(deleted)

    decisions.restore(run.location, copies, log, deleted)
    _report_returning_adapters(backup, run, outdated, report)
    names = _wanted_files(backup, run, outdated, taken_down)
    all_weights = weights.of_manifests(names)
    markers = set(filter(files.marks_complete_folder, names))
    weights.put_back(backup, all_weights, run, copies, allow_missing, report)
    for group in (names.difference(all_weights, markers), markers):
        files.put_back(backup, backup.run, sorted(group), run.location)
    _restore_ledger(backup, run)

    for identity_id in people.read_state(run).names:  # The ledger and the consent files may name them again.
        if id_hash(identity_id) in deleted:
            deletions.request(run, identity_id)
    finish_after_restore(run)
    return outdated


def _report_returning_adapters(
    backup: Backup, run: Run, outdated: Collection[str], report: Callable[[str], None]
) -> None:
    """Warn about the versions that the run lacks, because a deleted version looks the same as a lost one."""
    stored = adapters.list_adapter_files(run.location)
    returning = [
        f"{name}@{version}"
        for name, backed_up in sorted(adapters.list_adapter_files(backup.run_location).items())
        for version in adapters.complete_versions(backed_up)
        if id_hash(name) not in outdated and f"{version}/manifest.json" not in stored.get(name, {})
    ]
    if not stored and len(returning) > _MAX_NAMED:
        report(f"warning all {len(returning)} adapters return: repeat every `magicid adapters delete` since the backup")
        return
    for adapter in returning:
        report(f"warning {adapter} returns and may be served: if you had deleted it, repeat `magicid adapters delete`")


def _wanted_files(backup: Backup, run: Run, outdated: Collection[str], taken_down: Collection[str]) -> set[str]:
    """Return the paths in the run of the backup's files that may return."""
    names = [name for name in backup.files_in(backup.run) if name.partition("/")[0] in RUN_PARTS]
    owners = {name: layout.person_of_entry(name.split("/")[1]) for name in names if "/" in name}
    retrained = _retrained(backup, run, {person for name, person in owners.items() if name == identity_uri(person)})
    skipped = {name for name, person in owners.items() if id_hash(person) in outdated or name in taken_down}
    skipped |= {name for name, person in owners.items() if person in retrained and name.startswith("identities/")}
    return set(names) - skipped


def _retrained(backup: Backup, run: Run, identity_ids: Collection[str]) -> set[str]:
    """Return the people whose checked photos have changed since the backup. Old and new ones must not be mixed."""

    def has_changed(identity_id: str) -> bool:
        name = identity_uri(identity_id)
        current = read_if_present(run.path(name))
        return files.is_valid(name, current) and current != storage.read_bytes(join(backup.run_location, name))

    return {name for name, changed in zip(identity_ids, files.for_each(has_changed, identity_ids)) if changed}


def _restore_ledger(backup: Backup, run: Run) -> None:
    """Put the backup's ledger in place, unless the run's own ledger is intact."""
    stored = storage.list_files(run.path("ledger"))
    if not all(files.is_valid(file, storage.read_bytes(file)) for file in stored):
        storage.remove(run.path("ledger"))
    elif stored:
        return
    files.put_back(backup, backup.run, {LEDGER} & {*backup.files_in(backup.run)}, run.location)
