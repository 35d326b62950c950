"""The part of `magicid identities delete` that handles delivered videos, and buckets that keep old object versions.

A batch is a job of `magicid batch`, which delivers many videos to a folder or bucket, its destination. `Findings` lists
what the deletion removed and left there. The proof is the JSON report that `--proof` writes.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Any

from magicid import storage
from magicid.runs._deletion_notes import destinations_with_old_versions
from magicid.runs.directory import Run
from magicid.storage._old_versions import EXPIRE_ACTION, keeps_old_versions
from magicid.videos._delivery import records, removal
from magicid.videos._delivery.removal import Findings

_STATEMENT = "The operator stated that this is gone. magicid did not find it, and did not remove it."


def follow_moves(runs: Sequence[str], identity_id: str, locations: Sequence[str]) -> Iterator[str]:
    """Record the new locations of moved batches, and yield a warning for each that fits no run. Raises StorageError."""
    for location in locations:
        followed = [removal.follow_move(run, identity_id, location) for run in runs]  # Linked runs share records.
        if not any(followed):
            yield f"--moved-to is ignored: {storage.public_name(location)} holds no batch of these runs"


def problems(run: str, identity_id: str, findings: Findings) -> Iterator[str]:
    """Yield a message with the next action for everything that a deletion has left."""
    for video in sorted({*findings.videos_not_found}):
        problem = f"{video} was delivered, but is no longer in its destination"
        yield f"{problem}: move it back, or delete it yourself and add --confirm-gone {shlex.quote(video)}"
    for video in sorted({*findings.videos_changed}):
        problem = f"{video} was changed after its delivery and may still show {identity_id}, but it was not removed"
        action = "delete it if it shows this person, or else rename it"
        yield f"{problem}: {action}; then add --confirm-gone {shlex.quote(video)}"
    for file, problem in sorted(findings.unreadable.items()):
        action = "restore it if it is archived, or delete it yourself; then repeat this command"
        yield f"{file} may show {identity_id}, but it was not removed ({problem}): {action}"
    for batch in findings.batches_not_found:
        problem = f"a batch that may hold videos of {identity_id} was delivered to {batch}, but is no longer there"
        by_hand = f"delete the whole batch yourself and add --confirm-gone {shlex.quote(batch)}"
        yield f"{problem}: give its new location as --moved-to, or {by_hand}"
    for record in findings.postponed:
        cause = "it cannot be read or changed, or a job writes there"
        problem = f"{record.location} may still hold videos of {identity_id}, because {cause}"
        file = storage.public_name(records.file_of(run, identity_id, record))
        # Deleting only the videos would leave the person in the batch's results, gallery and receipts.
        by_hand = f"delete the whole batch yourself and remove {file}"
        yield f"{problem}: repeat this command once it is reachable and idle, or {by_hand}"


def confirmations_of_old_versions(run: str, identity_id: str, gone: Sequence[str]) -> list[str]:
    """Return those of the `gone` locations whose old versions an earlier deletion has reported. Raises StorageError.

    The confirmation of any other destination is about its missing videos.
    """
    reported = [run, *destinations_with_old_versions(Run(run), identity_id)]
    return [location for location in reported if removal.is_confirmed(location, gone)]


def find_old_versions(run: str, identity_id: str, gone: Sequence[str], findings: Findings) -> list[str]:
    """Return the run and the destinations whose buckets may keep old versions of the person's files.

    Those that the operator confirms to be `gone` are added to the findings instead. Raises StorageError.
    """
    versioned = [run] if keeps_old_versions(run) else []
    versioned += destinations_with_old_versions(Run(run), identity_id)
    findings.confirmed_gone += [each for each in versioned if removal.is_confirmed(each, gone)]
    return [each for each in versioned if not removal.is_confirmed(each, gone)]


def old_versions_problem(location: str, identity_id: str) -> str:
    """Return the message for a result of `find_old_versions`."""
    name = storage.public_name(location)
    problem = f"{name} is in a bucket that keeps old versions, which still hold the removed files of {identity_id}"
    return f"{problem}: {EXPIRE_ACTION}; then add --confirm-gone {shlex.quote(name)}"


def proof_fields(findings: Findings) -> dict[str, Any]:
    """Return the proof's entries on what the deletion has not removed itself."""
    return {
        "videos_not_found": sorted({*findings.videos_not_found}),
        "videos_changed": sorted({*findings.videos_changed}),
        "files_unreadable": sorted(findings.unreadable),
        "batches_not_found": findings.batches_not_found,
        "confirmed_gone": [{"location": each, "statement": _STATEMENT} for each in sorted({*findings.confirmed_gone})],
    }
