"""The main job, which trains one video LoRA adapter per person from their photos.

    python -m ray_jobs.customize --recipe demo --identities examples/identities --out runs/demo

People are processed in groups called waves. `wave_loop.py` starts a wave whenever the cluster has room, and
`method.py` takes it through all stages. Repeating the command resumes the run.
A bad photo, clip or identity is reported and skipped; `magicid.cli.exit_codes` lists the exit codes.

Every job also trains the people whom the endpoint has queued in the run (`magicid.people.enrolment_queue`). The
endpoint submits this job with `--enrolled-only`, which needs no manifest.
"""

from __future__ import annotations

import os
import sys
import traceback
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import ray
import typer
from rich.console import Console
from rich.text import Text

from magicid import adapters, recipe, storage, video_models
from magicid.adapters import _standing
from magicid.clips import distillation, prompts
from magicid.errors import AdapterError, MagicIDError, StorageError, cause
from magicid.models.backbones import base_sha256
from magicid.models.backbones.prompt_length import prompt_length
from magicid.operations import _start_check, run_prompts
from magicid.operations._node_check import Requirements, SharedFolder, last_failure
from magicid.operations.planning import cards, plan
from magicid.operations.planning._disk_room import disk_room
from magicid.people import _owners, enrolment_queue
from magicid.recipe import Recipe
from magicid.rewards import registry
from magicid.runs import ledger
from magicid.runs.attempts import Attempts
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.runs.ledger import Ledger
from magicid.runs.lock import hold_rewrite_lock
from magicid.schema import Prompt
from magicid.training import loggers
from magicid.utils import _help, external
from magicid.utils.outcomes import TrainResult
from ray_jobs.job import Job
from ray_jobs.monitoring.accounts import Accounts
from ray_jobs.monitoring.metrics import FleetMetrics
from ray_jobs.monitoring.progress import Display
from ray_jobs.monitoring.summary import summarise, write_report
from ray_jobs.monitoring.tracing import Traces, provider
from ray_jobs.runtime import gpu_support, job_models
from ray_jobs.runtime.claims import DriverClaim, claiming_run
from ray_jobs.runtime.cluster import check_manifest_location, connect, run_location, submission, with_shared_gpus
from ray_jobs.runtime.gpus import fit_to_cluster
from ray_jobs.runtime.node_check import RELEASE_ONLY, CheckedRun, NodeCheck, check_for, checking_nodes
from ray_jobs.runtime.stop_signals import interrupt_on_stop_signals
from ray_jobs.runtime.tasks import run_task
from ray_jobs.scheduling import allocation_size, job_turns
from ray_jobs.scheduling.arrivals import READERS, Arrivals
from ray_jobs.scheduling.wave_loop import WaveLoop
from ray_jobs.training.orphaned_placement_groups import removing_orphaned_placement_groups

# Exit codes
_NONE_PUBLISHED = 1
_ERROR = 2
_INTERRUPTED = 3
_SOME_FAILED = 4
_NAMED_FAILURES = 5


def train(identities: str | None, out: str, recipe_name: str, overrides: dict[str, Any]) -> TrainResult:
    """Connect to Ray and run the whole job. `magicid.api.train` documents the arguments and errors.

    If `identities` is None, only enrolled people are trained, and `recipe_name` applies only to a new run. An existing
    run uses its whole stored recipe, including the resources, because no operator is there to repeat them.
    """
    run = Run(run_location(out))
    people = "" if identities is None else identities or os.curdir  # an empty path names the current folder
    if people:
        check_manifest_location(people)
    if people or not run.has("recipe.toml"):
        settings = run.recipe_for(recipe_name, overrides)
        explicit = recipe.explicit_keys(recipe_name, overrides)
    else:
        settings = run.recipe().with_overrides(overrides)
        explicit = set(overrides)
        if settings.rewards.extra or not video_models.is_available(settings.backbone.kind):
            # Only the operator's recipe and options can allow an import.
            keys = {external.REWARDS.key, external.VIDEO_MODELS.key} & overrides.keys()
            recipe.load(recipe_name, {key: overrides[key] for key in keys})
    connect(settings)
    with explaining_ray_errors(), nullcontext() if people else last_failure.recording(run):
        return customize(settings, people, out, explicit=explicit)


@contextmanager
def explaining_ray_errors() -> Iterator[None]:
    """Turn an error of Ray in the block into a MagicIDError that names its cause."""
    try:
        yield
    except ray.exceptions.RayError as error:
        raise MagicIDError(cause(error), "run the same command again to resume") from error


def customize(
    settings: Recipe, people: str, out: str, console: Console | None = None, explicit: Collection[str] = ()
) -> TrainResult:
    """Run the whole job on the connected Ray cluster.

    Args:
        explicit: dotted recipe keys that the user set, which are not changed to fit the GPU.
    """
    with open_run(settings, people, out, console, explicit) as driver:
        return _drive(driver)


@dataclass(frozen=True)
class Driver:
    """What a process needs to drive a run whose lease it holds. `people` is the manifest; `Job` explains the rest."""

    settings: Recipe
    run: Run
    people: str
    display: Display
    lease: Lease
    explicit: Collection[str] = ()
    claim: DriverClaim | None = None

    def open_ledger(self) -> Ledger:
        """Start writing the run's ledger."""
        with hold_rewrite_lock(self.run):  # a deletion may be removing a row from the ledger's files
            writer = Ledger(self.run, self.lease.fence, may_write=self.lease.check)
        if self.claim:
            self.claim.people = writer.records
        return writer


@contextmanager
def open_run(
    settings: Recipe, people: str, out: str, console: Console | None = None, explicit: Collection[str] = ()
) -> Iterator[Driver]:
    """Check the models, fit the recipe to the cluster, create or resume the run, and write under its lease."""
    allocation_size.check_run(settings)
    run = Run(run_location(out))
    if shared := settings.fleet.shared_clips:
        settings = settings.with_overrides({"fleet.shared_clips": run_location(shared, "fleet.shared_clips")})
    loggers.check(settings.training.loggers)
    warnings = _start_check.check_job(settings, run)
    settings = distillation.pin_lora_hash(settings)
    with Display(console) as display:
        for warning in warnings:
            display.say(f"warning {warning}", "yellow")
        requested = settings
        stored, settings = fit_to_cluster(settings, run, explicit, display.say)
        card = gpu_support.slowest_card()  # The fitting has waited for a GPU node.
        planned = plan.of_run(requested, card if card and cards.match_device_name(card.title) else None)
        file_prompts = run_prompts.new_prompts(run, settings)  # before the run stores the recipe, which may be wrong
        run.open(stored, base_sha256(settings), registry.models(settings))
        if file_prompts:
            run.write("prompts.parquet", file_prompts, Prompt)
        elif "prompts.file" in explicit:
            run_prompts.warn_if_changed(run, settings, lambda warning: display.say(warning, "yellow"))
        run_prompts.remove_upload(run, settings)
        for key in settings.without_effect():
            display.say(f"{key} no longer has any effect: remove it", "yellow")
        if planned:
            display.say(plan.sentence(planned))
        models = job_models.of_run(settings)
        lease = job_turns.take_lease(run, settings, people, submission(), display.say)
        try:
            folders = (SharedFolder.mark("--out", run.location, role="driver"),)
            with checking_nodes(Requirements(settings, models, folders)) as check, claiming_run(lease) as claim:
                run = CheckedRun(run.location, check)
                yield Driver(with_shared_gpus(settings, display.say), run, people, display, lease, explicit, claim)
        finally:
            lease.release()


def _load_prompts(settings: Recipe, check: NodeCheck = RELEASE_ONLY) -> list[Prompt]:
    """Load or generate the run's prompts.

    If a local language model generates them on a GPU, it runs in a Ray task, because the driver has no GPU.
    """
    if settings.prompts.source != "transformers" or not settings.resources.generator.gpus:
        return prompts.load_prompts(settings.prompts)
    return run_task({"num_cpus": 0, "num_gpus": 1, "max_calls": 1}, check, prompts.load_prompts, settings.prompts)


def run_waves[A: Arrivals](
    driver: Driver,
    writer: Ledger,
    make_arrivals: Callable[[Accounts, str, str], A],
    make_job: Callable[..., Job] = Job,
) -> A:
    """Take everyone who arrives through all stages, close the ledger, and return the people with their accounts."""
    settings = driver.settings
    run = driver.run
    display = driver.display
    start_id = uuid.uuid4().hex[:12]
    accounts = Accounts(settings, run, writer, display, FleetMetrics(), Traces(run.location, provider()))
    try:
        storage.remove(run.path("attempts"))  # left by killed drivers; attempts are counted per start
        if not run.has("prompts.parquet"):
            run.write("prompts.parquet", _load_prompts(settings, check_for(run, ["prompts.model"])), Prompt)
        all_prompts = run.read("prompts.parquet", Prompt)
        report_long_prompts(all_prompts, accounts)
        arrivals = make_arrivals(accounts, driver.people, start_id)
        base = run.stored_base_sha256() or base_sha256(settings)
        job = make_job(settings, run, base, all_prompts, driver.lease, accounts, arrivals, start_id, driver.explicit)
        arrivals.begin()
        _report_disk_room(arrivals)
        with removing_orphaned_placement_groups(), job.trainers:
            WaveLoop(job).run()
    finally:
        accounts.traces.close()
        writer.close()
    with suppress(StorageError):  # the adapters are published, and the next job removes these files too
        Attempts(run, start_id, 0).forget()
        storage.remove(run.path("ray_train"))
    return arrivals


def _report_disk_room(arrivals: Arrivals) -> None:
    """Say how many people fit the run's disk, as a warning if fewer fit than are waiting."""
    accounts = arrivals.accounts
    records = accounts.ledger.records
    waiting = sum(name in records and records[name].state == ledger.WAITING for name in arrivals.rows)
    if not waiting:
        return
    gpus = ray.cluster_resources().get("GPU", 0.0)
    if room := disk_room(accounts.recipe, accounts.run.location, gpus, waiting):
        accounts.display.say(room.line(), "" if room.level == "ok" else "yellow")


def _drive(driver: Driver) -> TrainResult:
    """Process all identities, then write the report and print the summary."""
    arrivals = run_waves(driver, driver.open_ledger(), Arrivals)
    accounts = arrivals.accounts
    people = driver.people
    report = write_report(accounts, with_page=bool(people))
    while arrivals.resume_deletions():  # the report may have shown the person, so their deletion has removed it
        report = write_report(accounts, with_page=bool(people))
    summarise(accounts, people or "the enrolment queue", report)
    if error := _owners.withdrawal_error(accounts.run, accounts.rejected):
        raise error
    return _result(arrivals)


def _result(arrivals: Arrivals) -> TrainResult:
    """Describe the people of the job's manifest or, without a manifest, the enrolled people whom the job started.

    Raises:
        StorageError: The adapters cannot be read.
    """
    accounts = arrivals.accounts
    run = accounts.run
    records = accounts.ledger.records

    def is_tenants(name: str) -> bool:
        """Return whether the endpoint enrolled the person. A rejected row of a manifest can have such an id too."""
        return enrolment_queue.is_enrolled(name) and (
            name in records or run.has(f"{enrolment_queue.QUEUE}/{name}.json")
        )

    failed = {row.name: row.problem for row in accounts.rejected if row.kind == "identity"}  # Some have no record.
    names = set(accounts.begun)
    if arrivals.people:
        names = {name for name in arrivals.rows if not is_tenants(name)}
        failed = {name: problem for name, problem in failed.items() if not is_tenants(name)}
    own = [record for name, record in records.items() if name in names]
    failed |= {record.identity_id: record.problem or "" for record in own if record.state == ledger.FAILED}
    folders = {}
    with ThreadPoolExecutor(READERS) as readers:
        done = (record.identity_id for record in own if record.state == ledger.DONE)
        lookups = {name: readers.submit(_result_version, run.location, name) for name in done}
    for name, lookup in lookups.items():
        try:
            if served := lookup.result():
                folders[name] = served.location
            else:
                failed.setdefault(name, "its adapter was removed, or its alias prod points to a missing version")
        except AdapterError as error:
            failed.setdefault(name, error.problem)
    return TrainResult(folders, failed)


def _result_version(run: str, identity_id: str) -> adapters.AdapterRef | None:
    """Return the served version, or else the one that awaits approval. Raises AdapterError if that was rejected."""
    standing = _standing.read(run, identity_id)
    version = standing.ref_of(standing.in_use or standing.current)
    if version and standing.is_rejected(version.version):
        raise AdapterError(f"a reviewer has rejected its version {version.version}", "retrain the person")
    return version


def report_long_prompts(all_prompts: Sequence[Prompt], accounts: Accounts) -> None:
    """Report the prompts that exceed the video model's token limit. The run still uses them, truncated."""
    for prompt in all_prompts:
        length = prompt_length(accounts.recipe, prompts.for_class(prompt.text, "person"))
        if length.too_long:
            accounts.reject(
                "prompt", prompt.prompt_id, MagicIDError(f"it {length}", "start a new run with shorter prompts")
            )


@contextmanager
def exiting_on_error() -> Iterator[None]:
    """End the process with a message and an exit code if the job in the block fails or is stopped."""
    console = Console()
    code = _ERROR
    interrupt_on_stop_signals()
    try:
        yield
    except MagicIDError as error:
        console.print(Text(f"error {error}", style="red"), soft_wrap=True)
    except KeyboardInterrupt:
        console.print(Text("stopped; run the same command again to resume", style="yellow"))
        code = _INTERRUPTED
    except Exception:  # Python's own exit code would mean that the job finished without an adapter.
        traceback.print_exc()
    else:
        return
    sys.stdout.flush()
    os._exit(code)  # a normal exit would wait for the threads of running waves


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="markdown")


@app.command(cls=_help.Command, context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def main(
    context: typer.Context,
    identities: str | None = typer.Option(
        None, help="A manifest, or a folder with one folder of photos per person, as a path or an fsspec URL."
    ),
    out: str = typer.Option(..., help="The run directory, as a path or an fsspec URL. An existing run is resumed."),
    recipe_name: str = typer.Option(
        "face-world", "--recipe", help="The name of a shipped recipe, or the path or URL of a .toml file."
    ),
    strict: bool = typer.Option(False, "--strict", help="Exit with code 4 if any identity failed or was rejected."),
    enrolled_only: bool = typer.Option(
        False, "--enrolled-only", help="Instead of --identities: train only the people who were enrolled over HTTP."
    ),
) -> None:
    """Train one LoRA adapter per identity, on this machine or on the Ray cluster that runs this command.

    Repeat the command to resume. Override any recipe key with --section.key=value.
    """
    if identities is None and not enrolled_only:
        context.fail("Missing option '--identities'.")
    if identities is not None and enrolled_only:
        context.fail("Give only one of --identities and --enrolled-only.")
    with exiting_on_error():
        result = train(identities, out, recipe_name, recipe.parse_overrides(context.args))
    if strict and result.adapters and result.failed:
        names = ", ".join(list(result.failed)[:_NAMED_FAILURES])
        problem = f"--strict: {len(result.failed)} failed or were rejected, including {names}"
        Console().print(Text(f"error {problem} — see the reasons above", style="red"), soft_wrap=True)
        sys.exit(_SOME_FAILED)
    is_idle = enrolled_only and not result.failed  # The queued people were cancelled or deleted meanwhile.
    sys.exit(0 if result.adapters or is_idle else _NONE_PUBLISHED)


if __name__ == "__main__":
    app()
