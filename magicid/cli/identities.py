"""`magicid identities list`, `check` and `delete`: inspect a manifest and its photos, or delete a person from runs."""

from __future__ import annotations

import functools
import os
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer

from magicid.cli.options import RECIPE, load_recipe
from magicid.errors import StorageError
from magicid.utils.terminal import OVERRIDES, by_reason, escape_controls, exits_on_error, show, show_rejected

if TYPE_CHECKING:
    from magicid.people.manifests import ManifestRow
    from magicid.recipe import Identities, Recipe
    from magicid.schema import Rejected

_ROWS = 50  # rows per page
_REMARKS = 20  # the most warnings about shared photos that are printed
_PEOPLE = typer.Argument(..., help="A manifest or a folder of people, as a path or an fsspec URL.")
_PEOPLE_OR_RUN = typer.Argument(..., help="A manifest, folder of people or run, as a path or an fsspec URL.")
_RUNS = typer.Option(..., "--run", help="A run directory, or a folder of runs. May be repeated.")
_CONFIRM_GONE = typer.Option(
    help="A batch's video or destination that was not found, and that you know to be deleted. A destination also "
    "stands for its missing videos, and a destination or a run for the old versions that its bucket kept. "
    "The proof records your statement. May be repeated."
)
_MOVED_TO = typer.Option(help="The new location of a batch's destination that was moved. May be repeated.")


def register(app: typer.Typer) -> None:
    """Add the `list`, `check` and `delete` commands to `app`."""
    app.command("list", context_settings=OVERRIDES)(identities)
    app.command("check", context_settings=OVERRIDES)(check)
    app.command("delete")(delete_identity)


@exits_on_error
def identities(
    context: typer.Context,
    location: str = _PEOPLE_OR_RUN,
    recipe_name: str = RECIPE,
    page: int = typer.Option(1, min=1, help=f"The page to show. Each page has {_ROWS} people."),
) -> None:
    """List the people in a manifest or run, without opening photos or loading models.

    For a manifest, the exit code is 1 if no identity is usable.

    For a run directory, the command lists the published adapters. The exit code is 1 if any adapter belongs to a person
    who has not consented or was deleted.

    Override any recipe key with --section.key=value.
    """
    from magicid.runs.directory import Run

    if Run(location).has("run.json"):
        return _list_adapters(location)
    usable, rejected = _read_and_validate(location, load_recipe(recipe_name, context))
    counts = f"{len(usable)} of {len(usable) + len(rejected)} identities passed the manifest checks"
    pages = -(-max(len(usable), len(rejected)) // _ROWS)
    if pages > 1:
        owners = len({row.owner for row in usable})
        photos = sum(len(row.photos) for row in usable)
        typer.echo(f"{counts}: {photos} photos of {owners} owners\n")
    shown = slice((page - 1) * _ROWS, page * _ROWS)
    if usable[shown]:
        heads = ["identity", "owner", "photos", "class word", "consent", "priority", "overrides"]
        show(heads, [_cells(row) for row in usable[shown]])
    _show_rejections(rejected, shown)
    _warn_of_shared_photos({row.id: row.photos for row in usable})
    typer.echo(f"page {page} of {pages}; --page {page % pages + 1} shows more" if pages > 1 else counts)
    if not usable:
        raise typer.Exit(1)


def _list_adapters(run: str) -> None:
    """Print a run's adapters with their owners and consent references.

    The process exits with code 1 if any adapter belongs to a person who has not consented or was deleted.
    """
    from magicid.adapters import refusals
    from magicid.cli.adapters import list_adapter_folders
    from magicid.schema import Rejected

    columns = ("owner", "consent")
    versions = list_adapter_folders(run)
    rows = [[a.identity_id, a.version, *(str(a.manifest.get(name) or "none") for name in columns)] for a in versions]
    show(["identity", "adapter", *columns], rows)
    errors = refusals.errors(run, refusals.denied_identities(run))
    if errors:
        show_rejected([Rejected("identity", name, error.problem, error.action) for name, error in errors.items()])
        raise typer.Exit(1)


@exits_on_error
def check(
    context: typer.Context,
    location: str = _PEOPLE,
    recipe_name: str = RECIPE,
    out: str = typer.Option("people.html", "--out", help="The HTML page to write, as a path or an fsspec URL."),
    workers: int = typer.Option(
        0, min=0, help="The number of worker processes. 0 uses one per core, and at most four with a segmenter."
    ),
) -> None:
    """Apply a run's photo checks to a manifest, and write an HTML page of the photos and masks for training.

    The exit code is 1 if an identity would be rejected. Override any recipe key with --section.key=value.
    """
    from rich.console import Console
    from rich.progress import track

    from magicid.operations import run_prompts
    from magicid.people import contact_sheet
    from magicid.schema import Rejected
    from magicid.storage import write_bytes

    settings = load_recipe(recipe_name, context)
    rows, rejected = _read_and_validate(location, settings)
    workers = min(workers or contact_sheet.default_workers(settings), len(rows) or 1)
    checked = contact_sheet.check_people(rows, settings, workers)
    people = list(track(checked, "photos", len(rows), console=Console(stderr=True), transient=True))
    prompt_warnings = run_prompts.file_warnings(settings)
    write_bytes(out, contact_sheet.page(people, rejected, settings.name, prompt_warnings).encode())
    rejected += [Rejected("identity", person.id, person.problem, person.action) for person in people if person.problem]
    _show_rejections(rejected, slice(_ROWS))
    _warn_of_shared_photos({person.id: person.originals for person in people})
    for warning in prompt_warnings + contact_sheet.main_warnings(people):
        typer.echo(escape_controls(f"warning {warning}"))
    usable = sum(not person.problem for person in people)
    typer.echo(f"{usable} of {usable + len(rejected)} identities can be trained; see their photos in {out}")
    if rejected:
        raise typer.Exit(1)


def _show_rejections(rejected: list[Rejected], page: slice) -> None:
    """Print the number of rejected identities for each reason, then list the rejections in the slice `page`."""
    if rejected:
        show(["people", "reason for rejection"], by_reason((row.name, row.problem) for row in rejected))
        typer.echo()
    if rejected[page]:
        show_rejected(rejected[page])


def _warn_of_shared_photos(photos: dict[str, list[str]]) -> None:
    """Print the groups of identities that share photos. `photos` maps each identity to its photos."""
    from magicid.people.privacy import same_photos

    remarks = same_photos.remarks(photos)
    for remark in [*remarks[:_REMARKS], f"and {len(remarks) - _REMARKS} more groups"][: len(remarks)]:
        typer.echo(remark)


def _read_and_validate(location: str, settings: Recipe) -> tuple[list[ManifestRow], list[Rejected]]:
    """Return a manifest's usable rows and its rejected rows, without opening any photo."""
    from magicid.errors import MagicIDError
    from magicid.people.identities import check_consent, read_manifest
    from magicid.people.images.photo_formats import PHOTO_ENDINGS, has_ending
    from magicid.people.video_stills._listed_videos import is_video
    from magicid.schema import Rejected

    @functools.cache
    def limits(overrides: tuple[tuple[str, str], ...]) -> Identities:
        return settings.for_identity(dict(overrides)).identities

    rows, rejected = read_manifest(location)
    usable = []
    for row in rows:
        try:
            check_consent(row, limits(tuple(row.overrides.items())))
        except MagicIDError as error:
            rejected.append(Rejected("identity", row.id, error.problem, error.action))
            continue
        if len(row.photos) < settings.identities.min_photos and not any(map(is_video, row.photos)):
            problem = (
                f"too few photos: {len(row.photos)}, but the recipe needs at least {settings.identities.min_photos}"
            )
            action = "add photos, or lower identities.min_photos"
            folder = row.photos[0]
            if not ("://" in folder or has_ending(folder, PHOTO_ENDINGS) or os.path.exists(folder)):
                problem = f"there is no folder {folder}"
                action = "check the spelling and case of its name"
            rejected.append(Rejected("identity", row.id, problem, action))
            continue
        usable.append(row)
    return usable, rejected


def _cells(row: ManifestRow) -> list[str]:
    overrides = ", ".join(f"{key}={value}" for key, value in row.overrides.items())
    photos = str(len(row.photos))
    consent = row.consent or "none"
    return [row.id, row.owner, photos, row.class_word, consent, str(row.priority), overrides]


@exits_on_error
def delete_identity(
    identity: str = typer.Argument(..., help="The id of the person to delete."),
    runs: list[str] = _RUNS,
    yes: bool = typer.Option(False, "--yes", help="Do not ask for confirmation."),
    proof: str = typer.Option("", help="A JSON file to write, which lists the removed files and the scan's result."),
    confirm_gone: Annotated[list[str] | None, _CONFIRM_GONE] = None,
    moved_to: Annotated[list[str] | None, _MOVED_TO] = None,
) -> None:
    """Permanently delete a person's data from runs, then scan the remaining files for traces.

    While a job is running, the deletion stays pending until that job has completed it. Repeat the command to see its
    status. The exit code is 1 if a file still names the person, if another identity was trained on the same photos, if
    a batch or one of its videos could not be found or cleared, or if a bucket keeps old versions of the removed files.

    An endpoint stores its generated videos separately. To delete those too, call the endpoint's DELETE
    /v1/identities/ID before running this command.
    """
    from magicid import storage
    from magicid.cli import _batch_deletion
    from magicid.operations.deletion import sweep
    from magicid.operations.deletion.proof import scan
    from magicid.people.privacy import same_photos
    from magicid.people.privacy.blocks import id_hash
    from magicid.runs import _links, deletions, lease
    from magicid.runs.directory import Run
    from magicid.storage._quoting import as_argument
    from magicid.videos._delivery.records import destinations_of
    from magicid.videos._delivery.removal import remove_person

    locations = list(dict.fromkeys(location for run in runs for location in sweep.find_runs(run)))
    for location in list(locations):
        sweep.check_spelling(location, identity)
        with suppress(StorageError):  # The deletion reports an unreachable run, after it has cleared this one.
            locations += [other for other in _links.others(location) if other not in map(_links.absolute, locations)]
    if not yes:
        typer.confirm(f"Permanently delete all data of {identity} from {', '.join(locations)}?", abort=True)
    for warning in _batch_deletion.follow_moves(locations, identity, moved_to or ()):
        typer.echo(warning, err=True)
    reports: list[dict[str, Any]] = []
    for location in locations:
        traces = sweep.traces_of(Run(location), identity)
        shared_photos = same_photos.kept_with(Run(location), identity)
        copies = sweep.pushed_to(location, identity)
        expired = _batch_deletion.confirmations_of_old_versions(location, identity, confirm_gone or ())
        removed = sweep.delete(location, identity)
        in_batches = remove_person(location, identity, confirm_gone or ())  # It visits only the uncleared ones.
        removed += in_batches.removed
        old_versions = _batch_deletion.find_old_versions(location, identity, expired, in_batches)
        remaining = scan(location, identity, traces)
        mentions = [(name, _reason_for_keeping(name, shared_photos) or reason) for name, reason in remaining.found]
        for name in removed:
            typer.echo(escape_controls(f"removed {name}"))
        for name in in_batches.confirmed_gone:
            typer.echo(f"you have confirmed that {name} is gone")
        for name, reason in mentions:
            typer.echo(f"{name} still names {identity}: {reason}", err=True)
        for other, count in shared_photos.items():
            problem = f"{count} photos of {identity} were given for {other} too, so they and their derived data remain"
            typer.echo(f"{problem}: magicid identities delete {other} --run {as_argument(location)}", err=True)
        for copy in copies:
            typer.echo(f"an adapter of {identity} was pushed to {copy}: delete it there", err=True)
        destinations = destinations_of(location, identity)
        for problem in _batch_deletion.problems(location, identity, in_batches):
            typer.echo(problem, err=True)
        for versioned in old_versions:
            typer.echo(_batch_deletion.old_versions_problem(versioned, identity), err=True)
        file_counts = ", ".join(f"{count} {method}" for method, count in sorted(remaining.scanned.items()))
        nothing = "" if removed else f"found no data of {identity} to delete; "
        verdict = f"{len(mentions)} still name {identity}" if mentions else f"none names {identity}"
        typer.echo(f"{storage.public_name(location)}: {nothing}scanned the remaining files ({file_counts}): {verdict}")
        driver_running = lease.alive(lease.newest(Run(location)))
        status = "pending" if deletions.is_pending(Run(location), identity) else "complete"
        explanation = ", because a job or a migration may still write; it, the next job or the endpoint completes it"
        if destinations and status == "complete":
            status = "pending"
            explanation = ", because a batch may still hold videos"
        if old_versions and status == "complete":
            status = "old_versions_remain"
            typer.echo("the deletion has ended, but old versions of the removed files remain")
        else:
            typer.echo(f"the deletion is {status}{explanation if status == 'pending' else ''}")
        details = {
            "status": status,
            "scanned": dict(remaining.scanned),
            "named_in": mentions,
            "photos_kept_with": shared_photos,
            "pushed_to": copies,
            "destinations_not_cleared": destinations,
            "old_versions_in": list(map(storage.public_name, old_versions)),
            **_batch_deletion.proof_fields(in_batches),
            "driver_at_work": driver_running,
        }
        reports.append({"run": location, "removed": removed, **details})
    if proof:
        storage.write_json(
            proof,
            {
                "identity_sha256": id_hash(identity),
                "at": datetime.now(UTC).isoformat(timespec="seconds"),
                "runs": reports,
            },
        )
    remains = ("named_in", "photos_kept_with", "destinations_not_cleared", "old_versions_in")
    if any(run[name] for run in reports for name in remains):
        raise typer.Exit(1)


def _reason_for_keeping(name: str, shared_photos: dict[str, int]) -> str | None:
    """Explain why the file `name` was not deleted, if it belongs to another identity with the same photos.

    `shared_photos` maps the ids of those identities to the number of shared photos. For any other file, the result is
    None.
    """
    identity_id = name.partition("/")[2].split("/")[0].split(".")[0]
    return f"it is of {identity_id}, who was given the same photos" if identity_id in shared_photos else None
