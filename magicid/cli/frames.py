"""`magicid identities frames`: turn a video of a person into photos."""

from __future__ import annotations

from pathlib import Path

import typer

from magicid.cli._local_paths import local_path
from magicid.cli.options import RECIPE, load_recipe
from magicid.errors import StorageError
from magicid.utils.terminal import OVERRIDES, exits_on_error


def register(app: typer.Typer) -> None:
    """Add the `frames` command to `app`."""
    app.command("frames", context_settings=OVERRIDES)(frames)


@exits_on_error
def frames(
    context: typer.Context,
    video: str = typer.Argument(..., help="The path of a video, such as an MP4, MOV, WebM, MKV, AVI or MTS file."),
    out: str = typer.Option(..., "--out", help="The folder for the photos, as a path or an fsspec URL."),
    count: int = typer.Option(12, min=1, help="The maximum number of photos."),
    recipe_name: str = RECIPE,
) -> None:
    """Save sharp, varied and upright frames of the person who appears most often in a video, as JPEG photos.

    The recipe supplies the face models, so name the one that you will train with. Review the photos before training.
    Override any recipe key with --section.key=value.
    """
    from magicid import storage
    from magicid.people.contact_sheet import load_face_reader
    from magicid.people.video_stills._video_files import sample_frames
    from magicid.people.video_stills._video_photos import SAMPLED_FRAMES, choose_frames

    recipe = load_recipe(recipe_name, context)
    sampled = sample_frames(local_path(video), SAMPLED_FRAMES, _warn)
    photos, warnings = choose_frames(sampled, count, recipe, load_face_reader(recipe))
    files = {
        storage.join(out, f"{Path(video).stem}-{1000 * photo.seconds:07.0f}ms.jpg"): photo.jpeg for photo in photos
    }
    if existing := next(filter(storage.exists, files), None):
        raise StorageError(
            f"{storage.public_name(existing)} already exists", "choose another --out, or rename the video"
        )
    for location, jpeg in files.items():
        storage.write_bytes(location, jpeg)
    typer.echo(f"saved {len(files)} of {len(sampled)} sampled frames in {storage.public_name(out)}")
    if recipe.rewards.identity.startswith("world:"):
        warnings.append(f"the recipe {recipe.name} recognises only drawn faces: for a real person, set --recipe")
    for warning in warnings:
        _warn(warning)
    typer.echo("review the photos, and delete any with closed eyes, a covered face or another person")


def _warn(warning: str) -> None:
    typer.echo(f"warning {warning}")
