"""Evaluates a folder of clips in resumable batches, on one machine or on a cluster."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import TYPE_CHECKING

import typer

if TYPE_CHECKING:
    from magicid.evaluation.folder import ForeignClip, PersonReferences
    from magicid.evaluation.metrics import Metrics
    from magicid.recipe import Recipe
    from magicid.schema import MetricRow

PART = 16  # Clips per batch. An interruption loses only the unsaved batches.
CLIPS = typer.Option(
    ...,
    "--clips",
    help="Folder with a clips.jsonl index or with files named <identity>/<prompt>.mp4. "
    "Without --identities, any video files are accepted.",
)
IDENTITIES = typer.Option(
    "", "--identities", help="Identity manifest of the people in the clips. Required for face similarity."
)
NAME = typer.Option(..., "--name", help="Name of the method in result tables, such as ID-Animator.")
OUT = typer.Option(..., "--out", help="Output folder for the metric rows. Reuse a folder to resume.")
RECIPE = typer.Option("face-world", "--recipe", help="Recipe whose `evaluation` section selects the metric networks.")


def prepare(
    settings: Recipe, metrics: Metrics, clips: str, identities: str, out: str
) -> tuple[list[ForeignClip], dict[str, PersonReferences] | None]:
    """Return the clips that have not been measured in `out` yet, and each person's photos and face embeddings.

    `clips` is the folder of clips, and `identities` is the location of the identity manifest. If `identities` is empty,
    the second result is None. If a person has not consented or has an invalid manifest row, all of their clips are
    skipped and the reason is printed to stderr. A new `out` gets a record of the networks and the manifest.

    Raises:
        StorageError: The faces in `out` were measured with another `rewards.definition`, so the rows would not combine.
    """
    from magicid import storage
    from magicid.errors import IdentityError, StorageError
    from magicid.evaluation import _setup, folder, results
    from magicid.people.images.photos import decode_photo
    from magicid.people.lists.photo_files import read_bytes
    from magicid.people.manifests import read_manifest
    from magicid.people.privacy import permission
    from magicid.schema import face_definition
    from magicid.utils import ids

    all_clips = folder.list_clips(clips, of_people=bool(identities))
    measured = results.read([out]) if storage.list_files(out, ".parquet") else []
    measured_ids = {row.clip_id for row in measured}
    pending = [clip for clip in all_clips if clip.clip_id not in measured_ids]
    if not identities:
        return pending, None
    definitions = {face_definition(row.definition) for row in measured if row.face_sim is not None}
    if pending and definitions and face_definition(settings.rewards.definition) not in definitions:
        raise StorageError(
            f"the faces in {storage.public_name(out)} were measured with another rewards.definition",
            f"add --rewards.definition={definitions.pop()} to continue there, or give another --out",
        )
    rows, unusable = read_manifest(identities)
    for rejection in unusable:
        typer.echo(f"skipped identity {rejection.name}: {rejection.problem} — {rejection.action}", err=True)
    consenting = []
    skipped = {ids.key(rejection.name) for rejection in unusable} - {ids.key(row.id) for row in rows}
    for row in rows:
        try:
            permission.check_consent(row, settings.identities)
            consenting.append(row)
        except IdentityError as error:
            skipped.add(ids.key(row.id))
            typer.echo(f"skipped identity {row.id}: {error}", err=True)
    # A clip of several people lists all their ids, as in `ada+bo`.
    pending = [clip for clip in pending if skipped.isdisjoint(ids.key(clip.identity_id).split("+"))]
    people = folder.read_people(
        consenting, metrics, lambda location: decode_photo(read_bytes(location), location, settings.identities)
    )
    if not measured:
        _setup.write(out, _setup.Setup.of(settings.evaluation, identities))
    return pending, people


def parts(clips: list[ForeignClip]) -> Iterator[list[ForeignClip]]:
    """Split the clips into batches, each of which is saved as one file."""
    for start in range(0, len(clips), PART):
        yield clips[start : start + PART]


def save(out: str, rows: list[MetricRow]) -> None:
    """Write one batch of rows to a new Parquet file in the folder `out`."""
    from magicid import storage
    from magicid.evaluation import results

    results.write(storage.join(out, f"part-{uuid.uuid4().hex}.parquet"), rows)
