"""Recognises the jobs that an endpoint submits to train enrolled people."""

from __future__ import annotations

import re
from typing import Any

ENROLMENT_SUFFIX = "-enrolments"  # It follows the run's submission id in the ids of the endpoint's jobs.
_ENROLMENT_JOB = re.compile(rf".*-[0-9a-f]{{8}}{ENROLMENT_SUFFIX}(-\d+)?")


def is_enrolment_job(holder: dict[str, Any]) -> bool:
    return _ENROLMENT_JOB.fullmatch(holder.get("submission", "")) is not None
