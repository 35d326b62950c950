"""`magicid prune`: removes the training files that a run's finished people no longer need."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Annotated

import typer

from magicid.cli.options import RUN
from magicid.utils.terminal import exits_on_error

if TYPE_CHECKING:
    from magicid.operations._training_files import UnneededFiles
    from magicid.runs.directory import Run


@exits_on_error
def prune(
    run: str = RUN,
    yes: Annotated[bool, typer.Option("--yes", help="Remove the files. No job may be running.")] = False,
) -> None:
    """Show the space that finished people's checkpoints and HPO adapters take, and free it with --yes.

    A job removes these files itself, except those that `trainer.keep_files` kept or that an early release wrote.
    Published versions, SFT adapters, clips, logs and all files of unfinished people stay. A person's files are
    removed only after the adapters that replace them have been verified. The command also works on a full disk.
    """
    from rich.filesize import decimal

    from magicid.errors import StorageError
    from magicid.runs import _links
    from magicid.runs._cleanup_lease import CleanupLease
    from magicid.runs.directory import Run

    directory = Run(run)
    if not directory.has("run.json"):
        raise StorageError(f"{run} is not a run directory: it has no run.json", "give the --out of a run")
    recipe = directory.recipe()
    freed = 0
    failures = 0
    with ExitStack() as stack:
        if yes:
            _links.reject_standby(run)
            lease = CleanupLease(directory, recipe.fleet.lease_s, typer.echo)
            stack.callback(lease.release)
        people = _find(directory, keep_snapshots=bool(recipe.evaluation.every))
        _show(people)
        for files in people if yes else ():
            try:
                files.remove(before_each=lease.check)
                freed += files.size
            except StorageError as error:
                failures += 1
                typer.echo(f"{files.identity_id} was not pruned: {error}")
    if not people:
        typer.echo("there is nothing to prune")
    elif not yes:
        typer.echo(f"would free {decimal(sum(files.size for files in people))}; add --yes to remove these files")
    else:
        typer.echo(f"freed {decimal(freed)}")
    if failures:
        raise StorageError(f"{failures} of {len(people)} people were not pruned", "see the reasons above, and repeat")


def _find(run: Run, *, keep_snapshots: bool) -> list[UnneededFiles]:
    """List the unneeded files of each person who is done and has any."""
    from magicid.operations import _training_files
    from magicid.runs import ledger
    from magicid.utils._threads import in_parallel

    def find(name: str) -> UnneededFiles:
        return _training_files.find(run, name, keep_snapshots=keep_snapshots, only_with_receipt=False)

    done = sorted(name for name, record in ledger.read(run).items() if record.state == ledger.DONE)
    return [files for files in in_parallel(find, done) if files.checkpoints or files.hpo_adapters]


def _show(people: list[UnneededFiles]) -> None:
    from rich.filesize import decimal

    from magicid.utils.terminal import show

    rows = [
        [files.identity_id, decimal(sum(files.checkpoints.values())), decimal(sum(files.hpo_adapters.values()))]
        for files in people
    ]
    if rows:
        show(["person", "checkpoints", "HPO adapters"], rows)
