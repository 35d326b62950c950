"""Submits the training job to a Ray cluster, and ensures that a run has at most one job at a time.

    magicid submit --recipe face-world --identities s3://bucket/people.jsonl --out s3://bucket/run-1

The cluster is found as Ray's own commands find it: through RAY_ADDRESS, with the token in RAY_AUTH_TOKEN or
~/.ray/auth_token. Set RAY_AUTH_MODE=disabled for a cluster without tokens. The nodes must have magicid installed, and a
job's working directory is the folder in which Ray was started on the cluster. A relative manifest path refers to this
machine, so the manifest and its photos are uploaded into the run directory (magicid/people/sending.py). A relative
`--prompts.file` is uploaded too.

The submission id is derived from the run's location. If the run already has a pending or running job, the command
follows that job's log. Otherwise it submits a new job with the next number appended to the id, and that job resumes the
run. If the same run is submitted to two clusters, the lease in the run directory lets only one of them process it.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Literal, cast
from urllib.parse import urlsplit

import aiohttp
import tenacity
import typer
from ray.exceptions import AuthenticationError
from ray.job_submission import JobDetails, JobSubmissionClient
from rich.console import Console
from rich.text import Text

from magicid import _help, recipe, storage
from magicid.errors import BackboneError, MagicIDError, StorageError, cause
from magicid.models.locations import is_remote
from magicid.operations import run_prompts
from magicid.operations.status import GO_ON
from magicid.outcomes import Submission
from magicid.people import sending
from magicid.planning.needed_models import model_folders
from magicid.recipe import Identities, Recipe
from magicid.runs.directory import Run
from magicid.version import COMMIT_VARIABLE, checkout_commit

JOB_FAILED, ERROR, DETACHED = 1, 2, 3  # exit codes: the job failed; it could not be submitted; it continues unwatched
_ADDRESS_VARIABLE = "RAY_API_SERVER_ADDRESS"
REQUEST_TIMEOUT_S = 30.0  # the head itself waits up to 10 s for its agent before it responds
_UPLOAD_TIMEOUT_S = 600.0  # for the archive of --working-dir, which is sent in one request
_AGENT_TIMEOUT_S = 300  # a starting head node accepts no job until its agent is up
_FIRST_PAUSE_S = 0.5  # before the log's connection is opened again; it doubles each time
_MAX_PAUSE_S = 10.0
_SUBMIT_ATTEMPTS = 5  # how often to retry when another client takes the same submission id
_LISTED_ROWS, _LISTED_IDS = 20, 5  # the most rejected rows and ids that are printed for an upload
_LOOPBACK = "localhost,127.0.0.1,::1"
SOME_FAILED = 4  # exit code of a strict job in which an identity failed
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


def entrypoint(recipe_name: str, identities: str, out: str, overrides: list[str]) -> str:
    """Return the job's command line, quoted for a shell."""
    words = ["python", "-m", "ray_jobs.customize", "--recipe", recipe_name, "--identities", identities, "--out", out]
    return shlex.join([*words, *overrides])


def submit(client: JobSubmissionClient, first_id: str, command: str, working_dir: str | None, report: Report) -> str:
    """Submit a job for a run unless it has a pending or running one, and return the id of the run's current job.

    Ray does not support reusing an id, even after its job was deleted, so later jobs are `<first_id>-2`, `-3` and so
    on. Two simultaneous submissions choose the same id, and Ray accepts only one of them.

    Raises:
        MagicIDError: the cluster does not respond, or does not accept the token or the job.
    """
    for _ in range(_SUBMIT_ATTEMPTS):
        name = first_id
        if jobs := jobs_of_run(client, first_id):
            latest = jobs[max(jobs)]
            if not latest.status.is_terminal():
                report(f"{latest.submission_id} is {latest.status.value.lower()} already; following it")
                if latest.entrypoint != command:
                    report(f"it was submitted with another command, which stays in effect: {latest.entrypoint}")
                return str(latest.submission_id)
            report(f"{latest.submission_id} has ended ({latest.status.value.lower()}); a new job resumes the run")
            name = f"{first_id}-{max(jobs) + 1}"
        try:
            _submit(client, name, command, working_dir)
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


@tenacity.retry(
    retry=tenacity.retry_if_exception(lambda error: "No available agent" in str(error)),
    wait=tenacity.wait_fixed(2),
    stop=tenacity.stop_after_delay(_AGENT_TIMEOUT_S),
    reraise=True,
)
def _submit(client: JobSubmissionClient, name: str, command: str, working_dir: str | None) -> None:
    environment: dict[str, Any] = {"working_dir": working_dir} if working_dir else {}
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


async def follow(client: JobSubmissionClient, name: str, write: Callable[[str], object]) -> JobDetails:
    """Write the job's log until the job ends, and return its final details.

    A job may log nothing for hours, so the log has no timeout. Regular requests for the job's status reveal a lost
    cluster instead. If the head or a load balancer ends the log's connection while the job runs, it is opened again.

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
    try:
        while True:
            await asyncio.wait([copying], timeout=REQUEST_TIMEOUT_S)
            if copying.done():
                copying.result()
            if (info := client.get_job_info(name)).status.is_terminal():
                break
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
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if urllib.request.getproxies() and direct != "*":
        os.environ["no_proxy"] = f"{direct},{_LOOPBACK}" if direct else _LOOPBACK
    try:
        return _Client(address)
    except MagicIDError:
        raise
    except AuthenticationError as error:  # this machine has no token
        raise _authentication_error(url) from error
    except Exception as error:
        action = "start one with `ray start --head`, or set RAY_ADDRESS and RAY_AUTH_TOKEN to those of a cluster"
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme in urllib.request.getproxies() and not urllib.request.proxy_bypass(parts.hostname or ""):
            proxy = f"the request went through the proxy in {parts.scheme.upper()}_PROXY"
            action = f"{proxy}: add {parts.hostname} to NO_PROXY if the proxy cannot reach it; otherwise {action}"
        raise MagicIDError(
            f"no Ray cluster takes jobs at {storage.public_name(url)}: {cause(error)}", action
        ) from error


def _is_relative(path: str) -> bool:
    return "://" not in path and not os.path.isabs(path)


def location(given: str) -> str:
    """Return the run directory without a trailing slash.

    Raises StorageError for a relative path, because it would refer to a different folder on the cluster.
    """
    if _is_relative(given):
        raise StorageError(
            f"--out {given} is relative, and a job does not run in this folder",
            f"give {os.path.abspath(given)} if all nodes share it, or a URL such as s3://bucket/{given.strip('./')}",
        )
    return given.rstrip("/")


def check_models(settings: Recipe) -> None:
    """Check that a job with --working-dir can find its models. Raises BackboneError for a relative model folder."""
    for folder in model_folders(settings):
        if not (folder.startswith(("world:", "~")) or os.path.isabs(folder) or is_remote(folder)):
            raise BackboneError(
                f"model folder {folder} is relative, and with --working-dir the job's folder contains only the code",
                "leave --working-dir out and install magicid on the nodes, or give a path that all nodes have",
            )


def check_recipe(out: str, recipe_name: str, overrides: dict[str, Any]) -> None:
    """If the run already exists, check that the requested recipe matches the stored one, before a job is submitted.

    Raises:
        StorageError: the recipes differ. The message lists the keys.
        RecipeError: an override is invalid.
    """
    run = Run(out)
    try:
        if not run.has("run.json"):
            return
        shipped = recipe_name in recipe.shipped()
        requested = run.recipe_for(recipe_name, overrides) if shipped else run.recipe().with_overrides(overrides)
    except StorageError:  # this machine may lack access to the run; the job checks again
        return
    run.check_recipe(requested)


def _upload(people: str, run: str, limits: Identities, report: Report) -> str:
    """Upload a local manifest and its photos to the run, and return the new manifest's location.

    Raises:
        MagicIDError: the manifest cannot be read or uploaded.
    """
    sent = sending.send(people, run, limits)
    for row in sent.rejected[:_LISTED_ROWS]:
        report(f"skipped {row.kind} {row.name}: {MagicIDError(row.problem, row.action)}")
    if more := len(sent.rejected[_LISTED_ROWS:]):
        report(f"skipped {more} more rows: `magicid identities {people}` lists them")
    for names, message in (
        (sent.missing, "photos are not on this machine: correct the manifest and submit it again"),
        (sent.held_back, "people have not consented, so their photos are not uploaded"),
        (sent.deleted, "people were deleted from this run and are not uploaded"),
        (sent.absent, "people of the previous upload are not in this manifest; those not yet finished are dropped"),
    ):
        if names:
            report(f"{len(names)} {message}: {', '.join(names[:_LISTED_IDS])}{' ...' * (len(names) > _LISTED_IDS)}")
    report(f"uploaded {people} to {storage.public_name(sent.location)}: {sent.people} people, {sent.photos} photos")
    return sent.location


def submit_run(
    identities: str, out: str, recipe_name: str, overrides: dict[str, Any], *,
    address: str | None, working_dir: str | None, wait: bool, strict: bool, log: Callable[[str], object],
) -> Submission:  # fmt: skip
    """Check, upload and submit a run, and follow its job. `magicid.api.submit` documents the arguments and errors."""

    def report(line: str) -> None:
        log(f"{line}\n")

    if recipe_name in recipe.shipped():
        settings = recipe.load(recipe_name, overrides)  # so that a wrong key fails here and not in the job
        if working_dir:
            check_models(settings)
    else:  # The file is on the cluster. Photos are uploaded only with consent, unless an override says otherwise.
        limits = {key: value for key, value in overrides.items() if key.startswith("identities.")}
        settings = recipe.load("hunyuan-480p", limits)
    run = location(out)
    if not wait or "://" not in run:  # A caller who waits sees the error in the job's log, even without bucket access.
        check_recipe(run, recipe_name, overrides)
    client = connect(address)
    if (file := str(overrides.get("prompts.file", ""))) and _is_relative(file):
        run_prompts.upload(Run(run), file, settings if recipe_name in recipe.shipped() else None)
    if _is_relative(identities):
        identities = _upload(identities, run, settings.identities, report)
    options = [*(["--strict"] if strict else []), *recipe.format_overrides(overrides)]
    job_id = submit(client, submission_id(run), entrypoint(recipe_name, identities, run, options), working_dir, report)

    ray_job = f"{_ADDRESS_VARIABLE}={storage.public_name(address)} ray job" if address else "ray job"
    if not wait:
        report(
            f"follow it with `{ray_job} logs {job_id} --follow`, or `magicid status {storage.public_name(run)} --watch`"
        )
        return Submission(job_id, "unfinished")
    continues = f"{job_id} continues; the same command follows it again, `{ray_job} stop {job_id}` ends it"
    try:
        with ThreadPoolExecutor(1) if _in_event_loop() else nullcontext() as thread:
            following = follow(client, job_id, log)
            ended = thread.submit(asyncio.run, following).result() if thread else asyncio.run(following)
    except KeyboardInterrupt:
        report(continues)
        raise
    except (MagicIDError, RuntimeError, OSError, aiohttp.ClientError) as error:
        report(f"the connection is lost ({cause(error)}): {continues}")
        return Submission(job_id, "unfinished")
    state = cast(Literal["succeeded", "failed", "stopped"], ended.status.value.lower())
    report(f"{job_id} {state}" + ("" if ended.driver_exit_code in _NORMAL_EXITS else f": {GO_ON}"))
    return Submission(job_id, state, ended.driver_exit_code)


def _in_event_loop() -> bool:
    """Return whether this thread runs an event loop, as in a notebook, where `asyncio.run` cannot be called."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="markdown")


@app.command(cls=_help.Command, context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def main(
    context: typer.Context,
    identities: str = typer.Option(
        ...,
        help="A manifest or folder of people. A relative path is uploaded from this machine; an absolute path or URL "
        "is read on the cluster.",
    ),
    out: str = typer.Option(..., help="The run directory, as a URL or an absolute path that all nodes share."),
    recipe_name: str = typer.Option(
        "face-world", "--recipe", help="The name of a shipped recipe, or a .toml file on the cluster."
    ),
    address: str | None = typer.Option(None, help="The URL of the cluster's dashboard. The default is RAY_ADDRESS."),
    working_dir: str | None = typer.Option(
        None, help="A checkout to upload, such as `.`, for nodes that have magicid's dependencies but not magicid."
    ),
    wait: bool = typer.Option(True, help="Follow the job's log until it ends, and exit with its result."),
    strict: bool = typer.Option(False, "--strict", help="Exit with code 4 if any identity failed or was rejected."),
) -> None:
    """Submit a run to a Ray cluster, or follow the run's job if one is running.

    Repeat the command to resume. Override any recipe key with --section.key=value.
    """
    try:
        job = submit_run(
            identities, out, recipe_name, recipe.parse_overrides(context.args), address=address,
            working_dir=working_dir, wait=wait, strict=strict, log=lambda text: print(text, end="", flush=True),
        )  # fmt: skip
    except MagicIDError as error:
        Console(highlight=False).print(Text(f"error {error}", style="red"), soft_wrap=True)
        sys.exit(ERROR)
    except KeyboardInterrupt:
        sys.exit(DETACHED)
    if job.state == "unfinished":
        sys.exit(DETACHED if wait else 0)
    sys.exit(0 if job.state == "succeeded" else SOME_FAILED if job.exit_code == SOME_FAILED else JOB_FAILED)


if __name__ == "__main__":
    app()
