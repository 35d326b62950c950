"""Decides where a person's variant is trained, and which stored work it reuses. Functions raise StorageError.

A variant is a set of recipe overrides that `magicid pilot` tries on a few people. A revision is one training of a
person, and a version is an adapter that a training published.

A variant's files are in `training/<id>/pilot/`, in folders that are named by a hash of the settings. They therefore
never replace the files of the person's own training, and they are removed with the person or with their photos.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from magicid import adapters, storage
from magicid.adapters import revisions
from magicid.errors import IdentityError
from magicid.operations.sft_reuse import trains_same_sft
from magicid.people.manifests import ManifestRow
from magicid.recipe import Recipe
from magicid.recipe.hashing import Hash
from magicid.runs import lifecycle
from magicid.runs.directory import Run, identity_uri, training_uri
from magicid.schema import TRAINED_CLIP, Clip

_HASH_LENGTH = 16


@dataclass(frozen=True)
class Workspace:
    """The settings and the run-relative folders of one person's variant.

    Attributes:
        overrides: The person's overrides together with the variant's.
        sft_folder: The folder of the SFT adapter, which variants with the same SFT settings share.
    """

    overrides: Mapping[str, str]
    folder: str
    sft_folder: str


def workspace(run: Run, recipe: Recipe, row: ManifestRow) -> Workspace:
    """Return the workspace of a row that includes a variant's overrides."""
    own = recipe.for_identity(row.overrides)
    pilot = f"training/{row.id}/pilot"
    sft_folder = f"{pilot}/{storage.sha256_json(own.sft.hashed(Hash.RUN))[:_HASH_LENGTH]}/sft"
    has_sft = run.has(training_uri(row.id, "sft", adapters.WEIGHTS_NAME)) and run.has(identity_uri(row.id))
    if has_sft and trains_same_sft(recipe.for_identity(run.identity(row.id).overrides), own):
        sft_folder = f"training/{row.id}/sft"
    return Workspace(row.overrides, f"{pilot}/{own.content_sha256[:_HASH_LENGTH]}", sft_folder)


def needs_first_training(run: Run, identity_id: str, record: lifecycle.Record | None) -> bool:
    """Return whether a person has no version yet, or lacks only the evaluation of their first one."""
    if record and record.revision == 1 and record.has_published and record.state in lifecycle.UNFINISHED:
        return True
    return not adapters.list_versions(run.location, identity_id)


def check_person(run: Run, identity_id: str) -> None:
    """Raise IdentityError unless the person has a finished version, and checked photos that are not being replaced."""
    is_finished = revisions.has_finished_version(run, identity_id)
    if not is_finished or not run.has(identity_uri(identity_id)) or revisions.read(run, identity_id).restarting:
        raise IdentityError(
            f"{identity_id} has no finished training in this run", "finish it with `magicid run`, or use another --out"
        )


def existing_version(run: Run, recipe: Recipe, row: ManifestRow) -> dict[str, Any] | None:
    """Return the manifest of a version that was trained from the person's current photos with the row's settings.

    A version that continues another one does not count, because it was trained for longer than its recipe says.
    """
    manifests = {ref.version: manifest for ref, manifest in adapters.list_manifests(run.location, row.id)}
    plan = f"{workspace(run, recipe, row).folder}/revision.json"
    if run.has(plan) and (version := storage.read_json(run.path(plan))["published"]) in manifests:
        return manifests[version]
    own = recipe.for_identity(row.overrides)
    current = revisions.read(run, row.id)
    # Runs of earlier releases do not record what their first revision published.
    is_trained_once = {current.number, *(each.get("training_revision", 1) for each in manifests.values())} == {1}
    for version, manifest in manifests.items():
        if manifest.get("recipe_sha256") != own.content_sha256 or adapters.release_of(manifest) == adapters.PREVIEW:
            continue
        if version == current.published and current.continues:
            continue
        if version == current.published or is_trained_once or _descends_from_stored_sft(run, row.id, manifest, own):
            return manifest
    return None


def _descends_from_stored_sft(run: Run, identity_id: str, manifest: Mapping[str, Any], own: Recipe) -> bool:
    """Return whether an earlier version's last round started from the current photos, and continued no version.

    New photos remove all scored clips, so the clips of that round's starting adapter prove the former.
    """
    clips = run.read_parts(f"scored/{identity_id}", Clip)
    starts = {
        clip.adapter_uri or ""
        for clip in clips
        if clip.kind == TRAINED_CLIP and clip.adapter_sha256 == manifest.get("reference_sha256")
    }
    # A continuation starts in `adapters/`, and its rounds never have the folder of round 1.
    folders = ("sft", "hpo") if own.hpo.rounds > 1 else ("sft",)
    return any(uri.startswith(training_uri(identity_id, folder, "")) for uri in starts for folder in folders)
