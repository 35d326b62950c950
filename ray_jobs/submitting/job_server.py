"""Starts and follows jobs through Ray's Jobs API, and ensures that the same work has at most one job at a time.

The cluster is found as Ray's own commands find it: through RAY_ADDRESS, with the token in RAY_AUTH_TOKEN or
~/.ray/auth_token. Set RAY_AUTH_MODE=disabled for a cluster without tokens.

The submission id is derived from the output's location. If that id has a pending or running job, that job is followed.
Otherwise a new job, with the next number appended to the id, resumes the work. If the same work is submitted to two
clusters, the lease in its output lets only one of them process it.

Each manifest of a run gets its own job, and these jobs take turns (`ray_jobs.scheduling.job_turns`).
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Literal, cast

import aiohttp
import tenacity
from ray.exceptions import AuthenticationError
from ray.job_submission import JobDetails, JobStatus, JobSubmissionClient

from magicid import storage
from magicid.errors import MagicIDError, cause
from magicid.operations.status import GO_ON
from magicid.utils import _proxies
from magicid.utils.outcomes import Submission
from magicid.version import COMMIT_VARIABLE, checkout_commit
from ray_jobs.runtime import start_failures

_ADDRESS_VARIABLE = "RAY_API_SERVER_ADDRESS"
REQUEST_TIMEOUT_S = 30.0  # the head itself waits up to 10 s for its agent before it responds
_UPLOAD_TIMEOUT_S = 600.0  # for the archive of --working-dir, which is sent in one request
_AGENT_TIMEOUT_S = 300  # a starting head node accepts no job until its agent is up
_FIRST_PAUSE_S = 0.5  # before the log's connection is opened again; it doubles each time
_MAX_PAUSE_S = 10.0
_SUBMIT_ATTEMPTS = 20  # how often to retry when another client takes the same submission id
SOME_FAILED = 4  # exit code of a strict job in which an identity or a row failed
_NORMAL_EXITS = (0, 1, 2, SOME_FAILED)  # exit codes of a job that exited normally and logged the reason

Report = Callable[[str], None]


class _Client(JobSubmissionClient):
    """Ray's client, with a timeout on every request and a MagicIDError for a rejected token.

    Ray has no option for a timeout, so this overrides the internal method through which it sends all requests.
    """

    def _do_request(self, method: str, endpoint: str, **options: Any) -> Any:
        options.setdefault("timeout", _UPLOAD_TIMEOUT_S if method == "PUT" else REQUEST_TIMEOUT_S)
        try:
            return super()._do_request(method, endpoint, **options)
        except AuthenticationError as error:
            raise _authentication_error(self.get_address()) from error


def _authentication_error(url: str) -> MagicIDError:
    return MagicIDError(
        f"authentication with the Ray cluster at {storage.public_name(url)} failed",
        "set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN to the cluster's token, or RAY_AUTH_MODE=disabled if the "
        "cluster uses no tokens",
    )


def submission_id(out: str) -> str:
    """Return the id of a run's first job: the last part of its location, followed by a hash of the whole location.

    The id has only letters, digits, `-` and `_`, because Ray uses it in file names and URLs.
    """
    name = re.sub(r"[^A-Za-z0-9_-]+", "-", out.rstrip("/").rsplit("/", 1)[-1]).strip("-")[:40]
    return f"{name or 'run'}-{storage.sha256_bytes(out.rstrip('/').encode())[:8]}"


def submit(
    client: JobSubmissionClient,
    first_id: str,
    command: str,
    working_dir: str | None,
    report: Report,
    runtime_env: Mapping[str, str] | None = None,
) -> str:
    """Submit a job unless the same work has a pending or running one, and return the id of that work's job.

    Ray does not support reusing an id, even after its job was deleted, so later jobs are `<first_id>-2`, `-3` and so
    on. Two simultaneous submissions choose the same id, and Ray accepts only one of them.

    Raises:
        MagicIDError: the cluster does not respond, or does not accept the token or the job.
    """
    for _ in range(_SUBMIT_ATTEMPTS):
        jobs = jobs_of_run(client, first_id)
        active = [job for _, job in sorted(jobs.items()) if not job.status.is_terminal()]
        if own := next((job for job in active if _manifest_of(job.entrypoint) == _manifest_of(command)), None):
            report(f"{own.submission_id} is {own.status.value.lower()} already; following it")
            if own.entrypoint != command:
                report(f"it was submitted with another command, which stays in effect: {own.entrypoint}")
            return str(own.submission_id)
        if active:
            others = ", ".join(str(job.submission_id) for job in active)
            report(f"the run is busy with another manifest ({others}); your people follow in a job of their own")
        elif jobs:
            latest = jobs[max(jobs)]
            report(f"{latest.submission_id} has ended ({latest.status.value.lower()}); a new job resumes the run")
        name = f"{first_id}-{max(jobs) + 1}" if jobs else first_id
        try:
            _submit(client, name, command, working_dir, runtime_env or {})
        except RuntimeError as error:
            if "already exists" not in str(error):
                raise MagicIDError(f"the cluster rejected the job: {cause(error)}", "see its dashboard") from error
            continue  # another client submitted it in the meantime
        except OSError as error:
            raise MagicIDError(
                f"the cluster did not confirm the job: {cause(error)}",
                "check its dashboard and submit again; a job that did start is then followed, not repeated",
            ) from error
        report(f"submitted {name}")
        return name
    raise MagicIDError(f"other clients keep submitting {first_id}", "find them with `ray job list`")


def _manifest_of(command: str) -> str:
    """Return the manifest in a job's command line, or "" if it has none."""
    words = shlex.split(command)
    return storage.public_name(words[words.index("--identities") + 1]).rstrip("/") if "--identities" in words else ""


@tenacity.retry(
    retry=tenacity.retry_if_exception(lambda error: "No available agent" in str(error)),
    wait=tenacity.wait_fixed(2),
    stop=tenacity.stop_after_delay(_AGENT_TIMEOUT_S),
    reraise=True,
)
def _submit(
    client: JobSubmissionClient, name: str, command: str, working_dir: str | None, runtime_env: Mapping[str, str]
) -> None:
    environment: dict[str, Any] = {**runtime_env, "working_dir": working_dir} if working_dir else {**runtime_env}
    if working_dir and (commit := checkout_commit(Path(working_dir))):  # The upload leaves out `.git`.
        environment["env_vars"] = {COMMIT_VARIABLE: commit}
    client.submit_job(entrypoint=command, submission_id=name, runtime_env=environment)


def jobs_of_run(client: JobSubmissionClient, first_id: str) -> dict[int, JobDetails]:
    """Return the cluster's jobs for one run, keyed by sequence number: 1 for `first_id`, 2 for `<first_id>-2`, etc."""
    try:
        jobs = client.list_jobs()
    except (RuntimeError, OSError) as error:
        raise MagicIDError(f"the cluster does not list its jobs: {cause(error)}", "see its dashboard") from error
    numbered = re.compile(rf"{re.escape(first_id)}(?:-(\d+))?")
    return {int(match[1] or 1): job for job in jobs if (match := numbered.fullmatch(job.submission_id or ""))}


def is_running(client: JobSubmissionClient, first_id: str) -> bool:
    """Return whether any of the `jobs_of_run` is pending or running. Raises MagicIDError."""
    return any(not job.status.is_terminal() for job in jobs_of_run(client, first_id).values())


async def follow(client: JobSubmissionClient, name: str, write: Callable[[str], object]) -> JobDetails:
    """Write the job's log until the job ends, and return its final details.

    A job may log nothing for hours, so the log has no timeout. Regular requests for the job's status reveal a lost
    cluster instead. If the head or a load balancer ends the log's connection while the job runs, it is opened again.
    If the job stays pending because the head cannot start a worker, Ray's reason is written too.

    Raises:
        MagicIDError, RuntimeError, OSError, aiohttp.ClientError: the cluster no longer responds or rejects the token.
    """
    written = 0  # characters

    async def copy_log() -> None:
        nonlocal written
        received = 0  # Every connection sends the log from its start.
        with suppress(RuntimeError, TimeoutError, aiohttp.ClientError):
            async for lines in client.tail_job_logs(name):
                received += len(lines)
                if received > written:
                    write(lines[written - received :])
                    written = received

    copying = asyncio.create_task(copy_log())
    pause_s = _FIRST_PAUSE_S
    head_log = start_failures.HeadLog(lambda text: write(f"{text}\n"))
    try:
        while True:
            await asyncio.wait([copying], timeout=REQUEST_TIMEOUT_S)
            if copying.done():
                copying.result()
            if (info := client.get_job_info(name)).status.is_terminal():
                break
            if info.status == JobStatus.PENDING:
                head_log.poll(client)
            if copying.done():
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)
                copying = asyncio.create_task(copy_log())
    finally:
        copying.cancel()
    try:  # A connection that ended early looks like one that delivered everything.
        rest = client.get_job_logs(name)[written:]
    except (RuntimeError, OSError) as error:  # The job's node may be gone, but its result is known.
        rest = f"the end of the log may be missing ({cause(error)})\n"
    if rest:
        write(rest)
    return info


def connect(address: str | None) -> JobSubmissionClient:
    """Connect to the cluster's job server. A server on this machine is never reached through an HTTP proxy.

    Raises:
        MagicIDError: the server does not respond, or authentication fails.
    """
    if address:
        os.environ[_ADDRESS_VARIABLE] = address  # Ray prefers this variable to RAY_ADDRESS and to the argument
    url = os.environ.get(_ADDRESS_VARIABLE) or os.environ.get("RAY_ADDRESS") or "http://127.0.0.1:8265"
    _proxies.bypass_for_own_hosts()  # A program may have set the proxy after it imported magicid.
    try:
        return _Client(address)
    except MagicIDError:
        raise
    except AuthenticationError as error:  # this machine has no token
        raise _authentication_error(url) from error
    except Exception as error:
        action = "start one with `ray start --head`, or set RAY_ADDRESS and RAY_AUTH_TOKEN to those of a cluster"
        raise MagicIDError(
            f"no Ray cluster takes jobs at {storage.public_name(url)}: {cause(error)}",
            _proxies.with_advice(url, action, error),
        ) from error


def job_command(address: str | None) -> str:
    """Return the `ray job` command that reaches the cluster at an address."""
    return f"{_ADDRESS_VARIABLE}={storage.public_name(address)} ray job" if address else "ray job"


def wait_for(client: JobSubmissionClient, job_id: str, address: str | None, log: Callable[[str], object]) -> Submission:
    """Copy a job's log to `log`, and return its result. The result is `unfinished` if the connection is lost."""
    continues = f"{job_id} continues; the same command follows it again, `{job_command(address)} stop {job_id}` ends it"
    try:
        with ThreadPoolExecutor(1) if _in_event_loop() else nullcontext() as thread:
            following = follow(client, job_id, log)
            ended = thread.submit(asyncio.run, following).result() if thread else asyncio.run(following)
    except KeyboardInterrupt:
        log(f"{continues}\n")
        raise
    except (MagicIDError, RuntimeError, OSError, aiohttp.ClientError) as error:
        log(f"the connection is lost ({cause(error)}): {continues}\n")
        return Submission(job_id, "unfinished")
    state = cast(Literal["succeeded", "failed", "stopped"], ended.status.value.lower())
    advice = "" if ended.driver_exit_code in _NORMAL_EXITS else f": {GO_ON}"
    log(f"{job_id} {state}{advice}\n")
    return Submission(job_id, state, ended.driver_exit_code)


def _in_event_loop() -> bool:
    """Return whether this thread runs an event loop, as in a notebook, where `asyncio.run` cannot be called."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
