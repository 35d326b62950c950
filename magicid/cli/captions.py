"""`magicid identities caption`: writes a manifest that has a caption for each photo."""

from __future__ import annotations

import dataclasses
import json
import os
from typing import TYPE_CHECKING

import typer

from magicid.cli.options import RECIPE, load_recipe
from magicid.utils.terminal import OVERRIDES, exits_on_error, show_rejected

if TYPE_CHECKING:
    from magicid.people.manifests import ManifestRow


def register(app: typer.Typer) -> None:
    """Add the `caption` command to `app`."""
    app.command("caption", context_settings=OVERRIDES)(caption)


@exits_on_error
def caption(
    context: typer.Context,
    location: str = typer.Argument(..., help="A manifest or a folder of people, as a path or an fsspec URL."),
    out: str = typer.Option(..., "--out", help="The JSON Lines manifest to write, as a path or an fsspec URL."),
    recipe_name: str = RECIPE,
    device: str = typer.Option("auto", help="The device of the vision-language model: auto, cpu or cuda."),
) -> None:
    """Caption every photo with the recipe's vision-language model, and write a new manifest.

    Existing captions are kept. Unreadable photos, and the photos of people who have not consented, get no captions.
    They are reported, and the exit code is then 1. Override any recipe key with --section.key=value.
    """
    from rich.console import Console
    from rich.progress import Progress

    from magicid.errors import IdentityError, ManifestError
    from magicid.people.captioning.captions import caption_row, load_model
    from magicid.people.manifests import read_manifest
    from magicid.people.privacy.permission import check_consent
    from magicid.schema import Rejected
    from magicid.storage import write_bytes
    from magicid.utils.devices import device_name

    if not out.endswith((".jsonl", ".ndjson", ".json")):
        raise ManifestError(f"{out} would not be read as JSON lines", "let its name end with .jsonl")
    settings = load_recipe(recipe_name, context)
    if "caption_question" not in settings.identities.model_fields_set:  # That key's default is for started runs.
        settings = settings.with_overrides({"identities.caption_question": ""})
    rows, rejected = read_manifest(location)
    model = load_model(settings, device_name(device))
    lines = []
    with Progress(console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("captions", total=sum(len(row.photos) for row in rows))
        for row in rows:
            try:
                check_consent(row, settings.identities)
            except IdentityError as error:
                rejected.append(Rejected("identity", row.id, error.problem, error.action))
                lines.append(_line(row, out))  # keep the row, so that its denial of consent stays in effect
                continue
            captioned, failed = caption_row(row, model, settings, lambda: progress.advance(task))
            rejected += failed
            lines.append(_line(captioned, out))
    write_bytes(out, "".join(f"{line}\n" for line in lines).encode())
    if rejected:
        show_rejected(rejected)
    typer.echo(f"wrote {len(rows)} identities to {out}")
    if rejected:
        raise typer.Exit(1)


def _line(row: ManifestRow, out: str) -> str:
    """Format a manifest row as one line of JSON for the new manifest `out`.

    Relative photo paths are rewritten so that they still point to the same files from that manifest's location.
    """
    from magicid.people.captioning.captions import record

    def rebased(photo: str) -> str:
        if "://" in photo or os.path.isabs(photo):
            return photo
        return os.path.abspath(photo) if "://" in out else os.path.relpath(photo, os.path.dirname(out) or ".")

    return json.dumps(record(dataclasses.replace(row, photos=[rebased(photo) for photo in row.photos])))
