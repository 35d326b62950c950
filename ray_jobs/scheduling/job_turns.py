"""Lets the jobs of several manifests take turns in one run, which has only one driver at a time."""

from __future__ import annotations

import time
from collections.abc import Callable

from magicid.adapters import _copies
from magicid.errors import LeaseError, ManifestError, StorageError
from magicid.people import _consent_columns, _owners, manifests
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs import handover, lease, ledger
from magicid.runs._enrolment_jobs import is_enrolment_job
from magicid.runs._manifest_keys import is_other_manifest, manifest_key
from magicid.runs.directory import Run
from magicid.runs.lease import Lease


def take_lease(run: Run, settings: Recipe, people: str, submission: str, report: Callable[[str], None]) -> Lease:
    """Take the run's lease, after waiting for the endpoint's job and for the jobs of other manifests.

    Args:
        people: The manifest. The endpoint's job has none, and does not wait, because every job trains its people.
        submission: The Ray submission id of this driver, if it has one.

    Raises:
        LeaseError: The same manifest has a running job, or a command such as a restore holds the run.
        StorageError: The run cannot be read or written at first. A waiting job outlasts an outage.
    """
    key = manifest_key(run, people)
    reported: set[str] = set()
    is_waiting = False
    fingerprint = ""

    def report_once(text: str) -> None:
        if text not in reported:
            reported.add(text)
            report(text)

    def try_to_take() -> Lease | None:
        if people:
            handover.wait_for_enrolments(run, report_once)
        try:
            return Lease.take(run, settings.fleet.lease_s, report_once, submission, manifest=key)
        except LeaseError:
            holder = lease.newest(run) or {}
            is_other_job = is_other_manifest(holder.get("manifest", ""), key) or is_enrolment_job(holder)
            if not (people and is_other_job):
                raise
        report_once(
            f"{holder['submission'] or 'another job'} is training other people in this run; this job follows it"
        )
        return None

    while True:
        try:
            if taken := try_to_take():
                return taken
            is_waiting = True
            if (current := manifests.fingerprint(people)) != fingerprint:
                _record_denials(run, settings, people, report_once)
                fingerprint = current
        except (ManifestError, StorageError) as error:
            if not is_waiting:
                raise
            report_once(f"the job keeps waiting despite an error: {error}")
        time.sleep(handover.POLL_S)


def _record_denials(run: Run, settings: Recipe, people: str, report: Callable[[str], None]) -> None:
    """Record the manifest's withdrawals now, because the other job may run for days."""
    records = ledger.read(run)
    rows, _ = _consent_columns.read_rows(people, permission.read(run.location), records, settings.identities)
    rows, skipped = _owners.admit(run, rows, manifest_key(run, people), records)
    if error := _owners.withdrawal_error(run, skipped):
        report(str(error))
    denying = _owners.record_denials(run, rows, settings.identities)
    for warning in _copies.warnings_for_all(run.location, (row.id for row in denying)):
        report(warning)
