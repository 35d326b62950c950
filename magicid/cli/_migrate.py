"""`magicid migrate`: move a run to another disk or bucket, or to another recipe. `serve.run_migration` does that."""

from __future__ import annotations

from typing import Annotated, Literal

import typer

from magicid.cli._backup_commands import parse_settings, report_progress
from magicid.errors import MagicIDError
from magicid.utils.terminal import escape_controls, exits_on_error

_SETTINGS = typer.Argument(
    metavar="[key=value]...",
    help="The old endpoint's settings, such as `data` or `database`. The defaults are those of `magicid serve`.",
)
_ON_LOSS = typer.Option(
    help="What to do with NEW's copy of an adapter or photo that OLD has lost or damaged. `stop` changes nothing."
)
_LINKED_RUN = typer.Option(help="With --confirm-renamed: the new name of a linked run that was renamed too.")


@exits_on_error
def migrate(
    old: Annotated[str, typer.Argument(help="The run that is in use, as a path or an fsspec URL.")],
    new: Annotated[str, typer.Argument(help="An empty folder, or the other run of an earlier call.")],
    settings: Annotated[list[str] | None, _SETTINGS] = None,
    recipe: str = typer.Option("", help="Prepare a successor with this recipe. `--section.key=value` overrides a key."),
    dry_run: bool = typer.Option(
        False, "--dry-run", help="Only show what would be copied, removed and trained, and its cost."
    ),
    switch: bool = typer.Option(False, "--switch", help="Also make NEW the active run. Stop the endpoint first."),
    allow_missing: bool = typer.Option(
        False, "--allow-missing", help="Switch although NEW cannot serve some people, adapters or queued videos."
    ),
    confirm_gone: bool = typer.Option(
        False, "--confirm-gone", help="Confirm that OLD was removed or lost. Nothing else ends its link to NEW."
    ),
    on_loss: Annotated[Literal["stop", "keep", "remove"], _ON_LOSS] = "stop",
    confirm_renamed: Annotated[
        bool, typer.Option("--confirm-renamed", help="Confirm that the linked run OLD is now called NEW.")
    ] = False,
    confirm_copy: Annotated[
        bool, typer.Option("--confirm-copy", help="Confirm that NEW is an independent copy of the linked run OLD.")
    ] = False,
    linked_run: Annotated[list[str] | None, _LINKED_RUN] = None,
) -> None:
    """Move a run to another disk or bucket, or prepare a successor with another recipe.

    The endpoint may keep running. Repeat the command to continue it, to add what has changed, and to see who is not
    ready. Withdrawals, blocks, take-downs and deletions reach both runs until you end their link with `--confirm-gone`.
    To go back, exchange OLD and NEW. The exit code is 1 if `--switch` did not switch, because people, adapters or
    queued videos would be lost.
    """
    from magicid import recipe as recipes
    from serve.run_migration import confirmations, output, steps
    from serve.run_migration.pair import open_pair

    overrides = [text for text in settings or [] if text.startswith("-")]
    assignments = [text for text in settings or [] if not text.startswith("-")]
    if overrides and not recipe:
        name = overrides[0].partition("=")[0]
        raise MagicIDError(f"there is no option {name}", "correct it, or add --recipe if it overrides a recipe key")
    if dry_run + switch + confirm_gone + confirm_renamed + confirm_copy > 1:
        raise MagicIDError("--dry-run, --switch and the --confirm options exclude each other", "give only one of them")
    if any("=" in text and text.partition("=")[0].isidentifier() for text in (old, new)):
        raise MagicIDError("a run is missing", "give OLD and NEW before the settings")
    loaded = parse_settings([*assignments, f"adapters={new if confirm_gone else old}"])
    if confirm_gone:
        confirmations.confirm_gone(old, loaded)
        typer.echo("the runs are no longer linked")
        return
    if confirm_renamed:
        confirmations.confirm_renamed(old, new, linked_run or ())
        typer.echo("the run follows its links under its new name")
        return
    if confirm_copy:
        confirmations.confirm_copy(old, new)
        typer.echo("the copy is independent: its denials and deletions reach no other run, and theirs do not reach it")
        return

    pair = open_pair(loaded, new, recipes.load(recipe, recipes.parse_overrides(overrides)) if recipe else None)
    for warning in output.warnings(pair, loaded):
        report_progress(f"warning {warning}")
    if dry_run:
        result = steps.estimate(pair, loaded, report_progress, on_loss)
    else:
        result = steps.migrate(
            pair, loaded, report_progress, switch=switch, allow_missing=allow_missing, on_loss=on_loss
        )
    for line in output.describe(pair, result):
        typer.echo(escape_controls(line))
    if result.has_stopped:
        raise output.loss_error(pair, result)
    if not dry_run:
        typer.echo(output.next_action(pair, result))
    if switch and not result.has_switched:
        report_progress("error nothing was switched: resolve the cases above, or add --allow-missing")
        raise typer.Exit(1)
