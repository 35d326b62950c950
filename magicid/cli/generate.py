"""`magicid generate`: generates one video from a published adapter, without starting the endpoint."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from magicid import api
from magicid.cli.options import RUN
from magicid.utils.terminal import OVERRIDES, exits_on_error


def register(app: typer.Typer) -> None:
    """Add the `generate` command to `app`."""
    app.command(context_settings=OVERRIDES)(generate)


@exits_on_error
def generate(
    context: typer.Context,
    run: str = RUN,
    identity: str = typer.Argument(
        ..., metavar="ID", help="The person's id for the version that the endpoint serves, or ID@VERSION or ID@ALIAS."
    ),
    prompt: str = typer.Argument(..., help="What the video should show."),
    out: str = typer.Option(..., help="The MP4 file to write, as a path or an fsspec URL."),
    seed: int = typer.Option(0, help="Seed of the noise. The same seed gives the same video."),
    device: str = typer.Option("auto", help="A torch device, such as cpu or cuda. `auto` uses a GPU if there is one."),
    quality: Literal["standard", "fast"] | None = typer.Option(
        None,
        help="`fast` samples in a few steps with the recipe's distillation LoRA, which can reduce motion. The default "
        "is `standard`, unless the run's recipe sets fast.by_default.",
    ),
    photo: Annotated[
        str | None,
        typer.Option(help="Start from this accepted photo of the person, such as photo-1.png in RUN/identities/ID."),
    ] = None,
    continue_video: Annotated[
        str | None, typer.Option(help="Continue this generated MP4 of the person. The output is the joined video.")
    ] = None,
    timestamp_url: Annotated[str, typer.Option(help="An RFC 3161 authority that time-stamps the signature.")] = "",
) -> None:
    """Generate one video of a person on this machine.

    The model and the sampling settings come from the run's recipe. Override any recipe key with --section.key=value.
    """
    from magicid import recipe, storage

    overrides = recipe.parse_overrides(context.args)
    location = api.generate(
        run,
        identity,
        prompt,
        out,
        seed=seed,
        overrides=overrides,
        device=device,
        quality=quality,
        photo=photo,
        continue_video=continue_video,
        timestamp_url=timestamp_url,
    )
    typer.echo(storage.public_name(location))
