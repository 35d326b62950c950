"""A stand-in for a cluster's job server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from ray.job_submission import JobDetails, JobStatus, JobType


class Cluster:
    """A job server that accepts each id once, as Ray does. Each job writes `log` and ends at once."""

    def __init__(self) -> None:
        self.logs: dict[str, str] = {}
        self.jobs: dict[str, JobDetails] = {}
        self.log = ""
        self.exit_code = 0

    def submit_job(self, submission_id: str, entrypoint: str, **_: Any) -> None:
        if submission_id in self.jobs:
            raise RuntimeError(f"Job with submission_id {submission_id} already exists.")
        self.jobs[submission_id] = JobDetails(
            type=JobType.SUBMISSION,
            submission_id=submission_id,
            entrypoint=entrypoint,
            status=JobStatus.FAILED if self.exit_code else JobStatus.SUCCEEDED,
            driver_exit_code=self.exit_code,
        )
        self.logs[submission_id] = self.log

    def list_jobs(self) -> list[JobDetails]:
        return list(self.jobs.values())

    def get_job_info(self, name: str) -> JobDetails:
        return self.jobs[name]

    def get_job_logs(self, name: str) -> str:
        return self.logs[name]

    async def tail_job_logs(self, name: str) -> AsyncIterator[str]:
        for begin in range(0, len(self.logs[name]), 7):
            yield self.logs[name][begin : begin + 7]
