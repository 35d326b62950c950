"""The job that turns a table of requests into a folder or bucket of signed videos.

    python -m ray_jobs.generate --run runs/demo --requests examples/videos.csv --out runs/videos

All rows are checked before Ray starts. Repeating the command generates only the missing videos.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from typing import Any

import ray
import typer

from magicid import storage
from magicid._faults import retry_outages
from magicid.adapters._certificate_chain import expiry_warning
from magicid.errors import MagicIDError, ManifestError, cause
from magicid.operations import _batch_summary as summary
from magicid.recipe import Recipe, parse_overrides
from magicid.runs import _links, _sent_tables
from magicid.runs.directory import Run
from magicid.runs.lease import Lease
from magicid.utils import _help
from magicid.utils._threads import in_parallel
from magicid.utils.outcomes import BatchResult
from magicid.utils.terminal import OVERRIDES, escape_controls
from magicid.videos._batch import table
from magicid.videos._batch.checking import Batch, check_rows, fill_rows
from magicid.videos._batch.keys import RowKeys
from magicid.videos._batch.placeholders import Placeholders
from magicid.videos._batch.rejected import RejectedVideos, describe_rejected
from magicid.videos._batch.reporting import Reporter
from magicid.videos._batch.reviews import VersionReviews
from magicid.videos._batch.settings import FixedSettings
from magicid.videos._batch.versions import VersionPins, find_readiness_problems
from magicid.videos._delivery import opening
from magicid.videos._delivery.destination import CSV, GALLERY, Destination
from magicid.videos._delivery.inventory import Inventory
from magicid.videos._delivery.results import Result
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.defaults import with_video_overrides
from magicid.videos._generation.safeguards import Safeguards, signer_from
from magicid.videos._watermarks import marking_from
from ray_jobs.customize import exiting_on_error
from ray_jobs.monitoring.progress import Display
from ray_jobs.runtime.cluster import run_location, submission
from ray_jobs.runtime.slurm import allocation
from ray_jobs.video_pool import MakerFactory, VideoPool, load_maker

_EXIT_NO_VIDEO = 1
_EXIT_SOME_FAILED = 4


def generate(
    run: str,
    out: str,
    *,
    requests: str = "",
    prompts: str = "",
    dry_run: bool = False,
    overrides: Mapping[str, Any] | None = None,
    max_frames: int = 0,
    moderation: str = "",
    visible_label: bool = False,
    certificate: str = "",
    private_key: str = "",
    replace_rejected: bool = False,
    timestamp_url: str = "",
    watermark: bool = False,
    watermarker: str = "",
    maker: MakerFactory = load_maker,
) -> BatchResult:
    """Run the whole job. `magicid.api.generate_batch` documents the arguments and errors.

    Args:
        maker: Creates each actor's `VideoMaker`. Benchmarks and tests give a stand-in.
    """
    run = run_location(run, "--run")
    _links.reject_standby(run)
    destination = Destination(run_location(out))
    overrides = dict(overrides or {})
    recipe = with_video_overrides(Run(run).recipe().without_extra_rewards(), overrides)
    signer = signer_from(certificate, private_key, timestamp_url)
    safeguards = Safeguards(signer, moderation, visible_label, marking_from(watermark, watermarker))
    settings = FixedSettings.from_options(overrides, safeguards, has_certificate=bool(certificate))
    opening.check_destination(run, destination)

    with Display() as display:

        def warn(lines: list[str]) -> None:
            _print_lines(display, lines if dry_run else summary.truncate_lines(lines, "--dry-run"), "yellow")

        if warning := expiry_warning(signer.expires_at):
            warn([f"Warning: {warning}."])

        # Read the table, and look up the adapter versions that its names stand for.
        rows = _read_rows(Run(run), destination, requests, prompts, warn)
        people = {person for row in rows for person in row.identity_ids}
        pins = VersionPins(destination, people)
        checker = RequestChecker(run, recipe, max_frames)
        checker.preload({pins.resolve(name) for row in rows for name in row.people if name})

        holding_lease = opening.delivering(run, destination, people, recipe.fleet.lease_s, display.say)
        with nullcontext() if dry_run else holding_lease as lease:
            # Check the rows, and compare them with the videos that earlier jobs delivered.
            inventory = Inventory(destination, destination.receipts())
            warn(settings.check(destination, inventory))
            keys = RowKeys(destination, inventory)  # Matches each row with its video from an earlier job, if any.
            rejected = RejectedVideos(run, destination, inventory)
            if replace_rejected:
                warn(rejected.plan_replacement(rows, checker, pins, keys, only_ready=bool(prompts)))
            placeholders = Placeholders(rows)
            rows, warnings = fill_rows(rows, placeholders, checker, pins, inventory)
            warn(warnings)
            batch = check_rows(rows, checker, pins, keys, inventory)
            rejected.note_versions(batch.tasks.values())

            # Print the plan. A dry run, which holds no lease, ends here.
            reviews = VersionReviews(run)
            results = reviews.mark(batch.results(inventory))
            warn(summary.list_problems(results))
            warn(reviews.list_warnings(results))
            hours, cost_line = summary.estimate_cost(batch, recipe)
            notes = summary.list_notes(batch, recipe, inventory, placeholders.used)
            _print_lines(display, [*notes, summary.format_counts(results), summary.format_plan(batch), cost_line])
            if lease is None:
                rejected_files = rejected.list_files(inventory)
                warn([] if replace_rejected else describe_rejected(rejected_files))
                return summary.to_result(results, destination, hours, rejected_files)

            # Store the decisions that a resumed job must repeat.
            settings.store(destination)
            rejected.store()
            keys.store()
            pins.store()  # A moved pin comes last, because the two steps before it need the old one.
            in_parallel(destination.confirm, inventory.unconfirmed())

            # Write the results and the gallery, and keep them current while the pending videos are generated.
            reporter = Reporter(run, destination, batch, inventory, lease, reviews)
            results = reporter.write_initial_results()
            if batch.pending_tasks():
                retry_outages(signer.probe)  # A wrong URL of the time-stamp authority must not cost GPU time.
                pool = VideoPool(run, destination, safeguards, explicit=set(overrides), maker=maker)
                results = _generate_pending(batch, pool, recipe, display, lease, reporter)
            rejected_files = rejected.list_files(reporter.latest_inventory)
            warn(describe_rejected(rejected_files))
            display.say(f"Gallery: {storage.public_name(destination.path(GALLERY))}")
    return summary.to_result(results, destination, hours, rejected_files)


def _read_rows(
    run: Run, destination: Destination, requests: str, prompts: str, warn: Callable[[list[str]], None]
) -> list[table.Row]:
    """Read the table `requests`, or else give each of the `prompts` to every person whose adapter is ready."""
    if bool(requests) == bool(prompts):
        raise MagicIDError("a batch needs exactly one input", "give either --requests or --prompts")
    file = requests or prompts
    if submission() and "://" not in file and not os.path.exists(file):
        action = "give `magicid submit batch` its relative path, which uploads it, or give a URL"
        raise ManifestError(f"{file} does not exist on the cluster", action)
    if requests:
        return table.read_requests(requests)
    rows = table.read_prompts(prompts)
    problems = find_readiness_problems(run, destination)
    warn([f"{person} is not ready and gets no video: {problem}" for person, problem in problems.items() if problem])
    if all(problems.values()):
        raise MagicIDError("no person of the run is ready", "see `magicid status`, or name the people in --requests")
    return table.expand_prompts(rows, [person for person, problem in problems.items() if not problem])


def _generate_pending(
    batch: Batch, pool: VideoPool, recipe: Recipe, display: Display, lease: Lease, reporter: Reporter
) -> list[Result]:
    """Generate the missing videos and rewrite the results, also after an error or an interruption."""
    reported = {index for index, outcome in batch.outcomes.items() if outcome.status != "completed"}
    try:
        with reporter.refreshing():
            pool.generate(batch, recipe, display, lease)
    except BaseException as error:
        with suppress(MagicIDError):  # The first error is the one to report.
            reporter.refresh()
        if isinstance(error, ray.exceptions.RayError):
            raise MagicIDError(cause(error), "run the same command again to resume") from error
        raise
    results = reporter.refresh()
    problems = summary.list_problems([result for index, result in enumerate(results) if index not in reported])
    _print_lines(display, summary.truncate_lines(problems, CSV), "yellow")
    display.say(summary.format_counts(results))
    return results


def _print_lines(display: Display, lines: Iterable[str], style: str = "") -> None:
    text = "\n".join(map(escape_controls, lines))
    if text:
        display.say(text, style)


app = typer.Typer(add_completion=False, pretty_exceptions_enable=False, rich_markup_mode="markdown")


@app.command(cls=_help.Command, context_settings=OVERRIDES)
def main(
    context: typer.Context,
    run: str = typer.Option(..., help="The run directory, as a path or an fsspec URL."),
    out: str = typer.Option(..., help="The folder or fsspec URL for the videos, the results and the gallery."),
    requests: str = typer.Option("", help="A table with the columns person and prompt."),
    prompts: str = typer.Option("", help="Instead of --requests: a file of prompts for every ready person."),
    dry_run: bool = typer.Option(False, "--dry-run", help="Only check the rows and estimate the GPU-hours."),
    strict: bool = typer.Option(
        False, "--strict", help="Exit with code 4 if a row has no video, or a rejected version's video remains."
    ),
    replace_rejected: bool = typer.Option(
        False, "--replace-rejected", help="Remake the videos of rejected versions with the versions now in use."
    ),
    max_frames: int = typer.Option(0, min=0, help="The most frames of a video. 0 uses the recipe's length."),
    moderation: str = typer.Option("", help="A moderation policy for the prompts and frames."),
    visible_label: bool = typer.Option(False, "--visible-label", help='Draw "AI" in a corner of every frame.'),
    watermark: bool = typer.Option(False, "--watermark", help="Embed the adapter's version invisibly in every frame."),
    watermarker: str = typer.Option("", help="Your own watermarker for --watermark, as package.module:ATTRIBUTE."),
    certificate: str = typer.Option("", help="A PEM certificate chain for signing. The default is self-signed."),
    private_key: str = typer.Option("", help="The PEM file with the certificate's private key."),
    timestamp_url: str = typer.Option("", help="An RFC 3161 authority that time-stamps every signature."),
) -> None:
    """Generate a table's videos, on this machine or on the Ray cluster that runs this command.

    Repeat the command to resume. Override any recipe key with --section.key=value.
    """
    with exiting_on_error(), _sent_tables.removing_afterwards(run, requests or prompts):
        allocation.reject_identical_tasks()  # They would compete for the destination before Ray starts.
        result = generate(
            run,
            out,
            requests=requests,
            prompts=prompts,
            dry_run=dry_run,
            overrides=parse_overrides(context.args),
            max_frames=max_frames,
            moderation=moderation,
            visible_label=visible_label,
            certificate=certificate,
            private_key=private_key,
            replace_rejected=replace_rejected,
            timestamp_url=timestamp_url,
            watermark=watermark,
            watermarker=watermarker,
        )
    succeeded = [video.status in ("completed", "pending") for video in result.videos]
    if not any(succeeded):
        sys.exit(_EXIT_NO_VIDEO)
    sys.exit(_EXIT_SOME_FAILED if strict and (result.rejected_files or not all(succeeded)) else 0)


if __name__ == "__main__":
    app()
