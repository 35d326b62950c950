"""Checks a submission's inputs, and uploads those with a relative path into the run directory."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from magicid import recipe, storage
from magicid.adapters import _copies
from magicid.errors import BackboneError, MagicIDError, ManifestError, RecipeError, StorageError
from magicid.models.locations import is_remote
from magicid.operations import run_prompts
from magicid.operations.planning.needed_models import model_folders
from magicid.people import _consent_columns, _owners, sending
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.recipe._files import STORED_NAME, is_recipe_file, is_trusted, read_recipe_file
from magicid.runs import _links, ledger
from magicid.runs._manifest_keys import manifest_key
from magicid.runs._stored_recipe import read_stored_recipe
from magicid.runs.directory import Run
from magicid.schema import Rejected
from magicid.storage._quoting import as_argument
from magicid.utils import external
from ray_jobs.submitting.job_server import Report

_LISTED_ROWS = 20  # the most rejected rows that are printed for an upload
_LISTED_IDS = 5
_ACCESS_TIMEOUT_S = 10.0


def is_relative(path: str) -> bool:
    """Return whether a location is a relative path, which refers to this machine."""
    return "://" not in path and not os.path.isabs(path)


def location(given: str, option: str = "--out") -> str:
    """Return an option's folder without a trailing slash.

    Raises StorageError for a relative path, because it would refer to a different folder on the cluster.
    """
    if is_relative(given):
        raise StorageError(
            f"{option} {given} is relative, and a job does not run in this folder",
            f"give {os.path.abspath(given)} if all nodes share it, or a URL such as s3://bucket/{given.strip('./')}",
        )
    return given.rstrip("/")


@dataclass(frozen=True)
class GivenRecipe:
    """The recipe of a submission, as far as this machine knows it.

    Attributes:
        name: The value of `--recipe`. It is empty if the job chooses its own default.
        settings: The recipe with its overrides, or None if only the cluster can read it.
        is_local: Whether it is a file that the job can read only after an upload.
        is_stored: Whether `settings` also has values of the run's stored recipe, which allows no import.
    """

    name: str
    overrides: dict[str, Any]
    settings: Recipe | None = None
    is_local: bool = False
    is_stored: bool = False

    def for_photos(self) -> Recipe:
        """Return the settings for uploading photos. An unknown recipe requires consent, unless that is overridden."""
        limits = {key: value for key, value in self.overrides.items() if key.startswith("identities.")}
        return self.settings or recipe.load("hunyuan-480p", limits)

    def trusted_imports(self) -> dict[external.ExtensionPoint, list[str]]:
        """Return the import paths that the user's own file allows, and that its uploaded copy does not."""
        if not (self.settings and self.is_local and is_trusted(self.name)):
            return {}
        models = list(filter(external.is_import_path, [self.settings.backbone.kind]))
        named = {external.VIDEO_MODELS: models, external.REWARDS: list(self.settings.rewards.extra)}
        if self.is_stored:  # Reading the user's file has allowed its own paths in this process.
            return {point: list(filter(point.is_allowed, paths)) for point, paths in named.items()}
        return named


def read_recipe(name: str, overrides: dict[str, Any], working_dir: str | None, report: Report, out: str) -> GivenRecipe:
    """Read a recipe if this machine can, so that a wrong key fails here and not in the job.

    A file's imports are not resolved, because only the nodes need those packages.

    Args:
        out: the run directory. Its stored recipe decides if the command conflicts with today's shipped defaults.

    Raises:
        RecipeError: the recipe or an override is invalid.
    """
    is_in_working_dir = working_dir and os.path.isfile(os.path.join(working_dir, name))
    is_local = is_relative(name) and is_recipe_file(name) and not is_in_working_dir
    try:
        return GivenRecipe(name, overrides, _read_settings(name, overrides, is_local, report), is_local)
    except RecipeError:
        with suppress(StorageError):
            if Run(out).has("recipe.toml"):
                return GivenRecipe(name, overrides, Run(out).recipe_for(name, overrides), is_local, is_stored=True)
        raise


def _read_settings(name: str, overrides: dict[str, Any], is_local: bool, report: Report) -> Recipe | None:
    if name in recipe.shipped():
        return recipe.load(name, overrides)
    if is_local:
        return recipe.from_toml(read_recipe_file(name), name, overrides)
    if "://" in name:
        try:
            text = read_recipe_file(name)
        except RecipeError as error:  # Perhaps only the cluster has the bucket's credentials.
            report(f"{error.problem}; the job tries to read it on the cluster")
        else:
            return recipe.from_toml(text, storage.public_name(name), overrides)
    return None


def import_permissions(trusted: dict[external.ExtensionPoint, list[str]]) -> dict[str, str]:
    """Return the environment variables that allow a job these imports, and those that this environment allows."""
    variables = {}
    for point in (external.VIDEO_MODELS, external.REWARDS):
        if paths := ",".join(filter(None, [os.environ.get(point.variable), *trusted.get(point, [])])):
            variables[point.variable] = paths
    return variables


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


def check_owners(people: str, out: str, settings: Recipe, report: Report) -> list[Rejected]:
    """Check the ids of a manifest on shared storage, if this machine can read it and the run. The job checks again.

    Returns:
        The rows that the job will skip, because their ids belong to other owners.

    Raises:
        ManifestError: the job would skip all rows, or reject the manifest for its missing consent column.
        StorageError: the manifest's withdrawals could not be recorded, or the run is a migration's standby copy.
    """
    if not _sees_files(out):
        return []
    run = Run(out)
    try:
        records = ledger.read(run)
        limits = (read_stored_recipe(out) or settings).identities
        rows, _ = _consent_columns.read_rows(people, permission.read(out), records, limits)
    except _consent_columns.MissingConsentColumn:
        raise
    except ManifestError, StorageError:
        return []
    rows, skipped = _owners.admit(run, rows, manifest_key(run, people), records)
    if skipped and not rows:
        raise _owners.withdrawal_error(run, skipped) or _owners.skipped_error(skipped)
    if skipped:  # The command may end with an error, which must not leave the other withdrawals in doubt.
        _owners.record_denials(run, rows, limits)
    _links.reject_standby(out)
    _report_skipped(people, skipped, report)
    return skipped


def _sees_files(folder: str) -> bool:
    """Return whether this machine finds files in a folder, without waiting for the retries of an unreachable bucket."""
    names: list[str] = []

    def list_names() -> None:
        with suppress(StorageError):
            names.extend(storage.list_names(folder))

    listing = threading.Thread(target=list_names, daemon=True)
    listing.start()
    listing.join(_ACCESS_TIMEOUT_S)
    return bool(names)


def upload_recipe(file: str, run: str, report: Report) -> str:
    """Copy a local recipe into the run, and return the location at which the job reads it.

    The copy has the name of a stored recipe, so that nobody gains an import by editing it.
    """
    content = read_recipe_file(file).encode()
    uploaded = storage.join(run, "sent_recipes", storage.sha256_bytes(content)[:12], STORED_NAME)
    try:
        storage.write_bytes(uploaded, content)
    except StorageError as error:  # A submission needs no access to the run if the cluster has the same file.
        report(f"{file} was not uploaded, so the job needs that file on the cluster: {error}")
        return file
    report(f"uploaded {file} to {storage.public_name(uploaded)}")
    return uploaded


def upload_prompts(given: GivenRecipe, run: str, report: Report) -> None:
    """Upload a relative `prompts.file` that an override or a local recipe names.

    A local recipe may also name a file on the cluster. A recipe at a URL cannot make this machine upload anything.

    Raises:
        MagicIDError: the file cannot be read or uploaded.
    """
    file = str(given.overrides.get("prompts.file", ""))
    in_recipe = given.settings.prompts.file if given.settings else ""
    if not file and is_relative(in_recipe) and os.path.isfile(in_recipe):
        if given.is_local:
            file = in_recipe
        else:
            report(f"the job reads {in_recipe} on the cluster; to upload your copy, add --prompts.file={in_recipe}")
    if file and is_relative(file):
        run_prompts.upload(Run(run), file, given.settings)


def upload_people(people: str, run: str, settings: Recipe, report: Report, upload_as: str = "") -> sending.Sent:
    """Upload a local manifest and its photos to the run, and report the result.

    Raises:
        MagicIDError: the manifest cannot be read or uploaded.
    """
    sent = sending.upload(people, run, settings.identities, settings, upload_as)
    _report_skipped(people, sent.rejected, report)
    for names, message in (
        (sent.missing, "photos are not on this machine: correct the manifest and submit it again"),
        (sent.held_back, "people have not consented, so their photos are not uploaded"),
        (sent.deleted, "people were deleted from this run and are not uploaded"),
        (sent.absent, "people were removed from this manifest; those not yet finished are dropped"),
    ):
        if names:
            report(f"{len(names)} {message}: {', '.join(names[:_LISTED_IDS])}{' ...' * (len(names) > _LISTED_IDS)}")
    for warning in _copies.warnings_for_all(run, sent.held_back):
        report(warning)
    report(f"uploaded {people} to {storage.public_name(sent.location)}: {sent.people} people, {sent.photos} photos")
    return sent


def _report_skipped(people: str, rows: Sequence[Rejected], report: Report) -> None:
    for row in rows[:_LISTED_ROWS]:
        report(f"skipped {row.kind} {row.name}: {MagicIDError(row.problem, row.action)}")
    if more := len(rows[_LISTED_ROWS:]):
        report(f"skipped {more} more rows: `magicid identities {as_argument(people)}` lists the unreadable ones")
