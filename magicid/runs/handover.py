"""Lets an operator's job take a run over from the job that the endpoint submitted for enrolled people.

A run is the directory that a training job works in, and the driver is that job's main process. Enrolled people are
those whose photos were uploaded to the HTTP endpoint. A wave is a group of people who train together.

Only one driver can hold a run's lease, and a busy endpoint's job might never end. The operator's driver therefore keeps
rewriting `driver/wanted.json` while it waits. The endpoint's job then finishes its running waves and exits, and the
endpoint submits no new one. The operator's job trains the remaining enrolled people together with its manifest.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from magicid import storage
from magicid.errors import StorageError
from magicid.runs import lease
from magicid.runs._enrolment_jobs import ENROLMENT_SUFFIX as ENROLMENT_SUFFIX
from magicid.runs._enrolment_jobs import is_enrolment_job
from magicid.runs.directory import Run

POLL_S = 2.0
_VALID_S = 30.0  # A request expires, because the waiting driver may die. Clock skew can only delay a job.


def wait_for_enrolments(run: Run, report: Callable[[str], None]) -> None:
    """Ask the endpoint's job to release the run, and block until it has. Return at once if no such job is running.

    Raises:
        StorageError: The run cannot be read or written.
    """
    if is_held_for_enrolments(run):
        report("the endpoint's job is training enrolled people in this run; waiting for its running waves to finish")
        while is_held_for_enrolments(run):
            storage.write_json(_request_file(run), {"at": time.time()})
            time.sleep(POLL_S)


def is_requested(run: Run) -> bool:
    """Return whether an operator's driver was waiting for the run a moment ago. An unreadable request is ignored."""
    try:
        return bool(time.time() - storage.read_json(_request_file(run))["at"] < _VALID_S)
    except StorageError:
        return False


def is_held_for_enrolments(run: Run) -> bool:
    """Return whether the running driver is the endpoint's job. Raises StorageError."""
    newest = lease.newest(run)
    return bool(newest and lease.alive(newest) and is_enrolment_job(newest))


def _request_file(run: Run) -> str:
    return run.path("driver", "wanted.json")
