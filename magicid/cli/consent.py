"""`magicid identities withdraw`, `grant`, `block`, `unblock` and `history`: change and show consent records."""

from __future__ import annotations

import json
from collections.abc import Callable

import typer

from magicid.utils.terminal import escape_controls, exits_on_error, show

_IDENTITIES = typer.Argument(..., metavar="ID...", help="The ids of one or more people.")
_RUNS = typer.Option(..., "--run", help="A run directory, or a folder of runs. May be repeated.")


def register(app: typer.Typer) -> None:
    """Add the `withdraw`, `grant`, `block`, `unblock` and `history` commands to `app`."""
    app.command("withdraw")(withdraw)
    app.command("grant")(grant)
    app.command("block")(block)
    app.command("unblock")(unblock)
    app.command("history")(history)


@exits_on_error
def withdraw(
    identities: list[str] = _IDENTITIES,
    runs: list[str] = _RUNS,
    reference: str = typer.Option("", help="The evidence, such as the name of a letter."),
) -> None:
    """Withdraw a person's consent. No data is removed.

    Runs stop training on the person, and their adapters can no longer be served or exported. `magicid identities grant`
    reverses a withdrawal. So does the tenant of an enrolled person, but only with a new reference.

    The exit code is 1 if a withdrawal could not be recorded, or if an id appears in none of the runs. The withdrawal of
    such an unknown id is still recorded.
    """
    from magicid.people.privacy import _linked_denials, consent

    def withdraw_one(run: str, name: str) -> str:
        event = consent.withdraw(run, name, reference, share=False)
        return f"{name} was already deleted" if event is None else f"consent of {name} is withdrawn"

    _deny_each(runs, identities, withdraw_one, _linked_denials.share)


@exits_on_error
def block(
    identities: list[str] = _IDENTITIES,
    runs: list[str] = _RUNS,
    reference: str = typer.Option("", help="The reason, such as a ticket number. Tenants do not see it."),
) -> None:
    """Block a person, whatever their consent is. No data is removed.

    Training, videos and share links stop, and the person's tenant cannot enrol the same id or the same photo files
    again. Only `magicid identities unblock` or an admin key lifts the block, which also outlives a deletion. For an
    enrolled person, give the `identity` that starts with `enrolled-`.

    The exit code is 1 if a block could not be recorded, or if an id appears in none of the runs. The block of such an
    unknown id is still recorded.
    """
    from magicid.people.privacy import blocks, same_photos
    from magicid.runs.directory import Run

    def block_one(run: str, name: str) -> str:
        is_new = blocks.block(run, name, reference, share=False)
        line = f"{name} is blocked" if is_new else f"{name} was already blocked"
        if others := same_photos.kept_with(Run(run), name):
            line += f"; these identities were trained on the same photos and need their own block: {' '.join(others)}"
        return line

    _deny_each(runs, identities, block_one, lambda run, name: blocks.block(run, name, reference))


@exits_on_error
def unblock(
    identities: list[str] = _IDENTITIES,
    runs: list[str] = _RUNS,
    reference: str = typer.Option("", help="The reason, such as a ticket number."),
) -> None:
    """Lift a person's block. Their consent applies again as it is recorded, so a withdrawal stays in force.

    The exit code is 1 if the change could not be recorded.
    """
    from magicid.people.privacy import blocks

    def unblock_one(run: str, name: str, _is_known: bool) -> str:
        return f"{name} is no longer blocked" if blocks.unblock(run, name, reference) else f"{name} was not blocked"

    if not _for_each(runs, identities, unblock_one):
        raise typer.Exit(1)


@exits_on_error
def grant(
    identities: list[str] = _IDENTITIES,
    runs: list[str] = _RUNS,
    reference: str = typer.Option(..., help="The evidence, such as a form number, file name or URL."),
) -> None:
    """Grant consent, which reverses a person's earlier withdrawals.

    Correct the manifest first. If one of its rows still denies consent, consent is withdrawn again the next time the
    manifest is read. The exit code is 1 if a grant could not be recorded.
    """
    from magicid.people.privacy import consent

    def grant_one(run: str, name: str, is_known: bool) -> str:
        consent.grant(run, name, reference)
        return f"consent of {name} is granted" + ("" if is_known else ", but the run has no other record of this id")

    if not _for_each(runs, identities, grant_one):
        raise typer.Exit(1)
    typer.echo("A manifest row that still denies consent will withdraw it again. To resume training, submit again.")


@exits_on_error
def history(
    identity: str = typer.Argument("", metavar="[ID]", help="A person's id. The default is all people."),
    runs: list[str] = _RUNS,
    as_json: bool = typer.Option(False, "--json", help="Print one JSON object per event."),
) -> None:
    """List when and by whom consent was granted and withdrawn, for one person or for all people, oldest first.

    Block and unblock events are listed after the consent events.
    """
    from magicid import storage
    from magicid.people.privacy import blocks, consent, permission

    columns = ("identity_id", "sequence", "status", "source", "actor", "recorded_at", "reference")
    for run in _find_runs(runs):
        shown = storage.public_name(run)
        events = consent.history(run, identity or None) + blocks.history(run, identity or None)
        rows = [{name: getattr(event, name) for name in columns} for event in events]
        if as_json:
            for row in rows:
                typer.echo(json.dumps({"run": shown, **row}))
            continue
        typer.echo(f"{shown}: {len(rows)} consent event{'s' * (len(rows) != 1)}")
        if rows:
            headers = ["identity", "sequence", "status", "source", "actor", "recorded at", "reference"]
            show(headers, [[str(value) or "-" for value in row.values()] for row in rows])
        if identity and (denial := permission.read(run, only=[identity]).why(identity)):
            typer.echo(escape_controls(denial.problem))


def _find_runs(locations: list[str]) -> list[str]:
    from magicid.operations.deletion import sweep

    return list(dict.fromkeys(run for location in locations for run in sweep.find_runs(location)))


def _deny_each(
    locations: list[str], identities: list[str], deny: Callable[[str, str], str], share: Callable[[str, str], object]
) -> None:
    """Call `deny` as `_for_each` does, and exit with code 1 if a call failed or if no run knows one of the ids.

    Args:
        share: Brings a denial to the linked runs. These may be slow to fail, so all denials are recorded first.
    """
    from magicid.adapters import _copies
    from magicid.errors import MagicIDError
    from magicid.people.privacy import permission
    from magicid.utils import ids

    known_keys: set[str] = set()
    recorded = []

    def deny_one(run: str, name: str, is_known: bool) -> str:
        line = deny(run, name)
        recorded.append((run, name))
        if is_known or permission.is_deleted(run, name):
            known_keys.add(ids.key(name))
        return "\n".join([line, *_copies.warnings(run, name)])

    succeeded = _for_each(locations, identities, deny_one)
    for run, name in recorded:
        try:
            share(run, name)
        except MagicIDError as error:
            typer.echo(str(error), err=True)
            succeeded = False
    unknown = [name for name in identities if ids.key(name) not in known_keys] if succeeded else []
    for name in unknown:
        typer.echo(f"{name} is not in any of these runs yet: check the spelling of the id", err=True)
    if unknown or not succeeded:
        raise typer.Exit(1)


def _for_each(locations: list[str], identities: list[str], change: Callable[[str, str, bool], str]) -> bool:
    """Apply a consent change to each person in each run, and return whether all changes succeeded.

    An error is printed and does not stop the remaining changes.

    Args:
        locations: Run directories, or folders of runs.
        change: Function that makes one change and returns the line to print. It receives the run, the person's id, and
            whether the run has a record of that id.
    """
    from magicid import storage
    from magicid.errors import MagicIDError
    from magicid.people.privacy import consent
    from magicid.utils import ids

    errors: list[MagicIDError] = []

    def report(error: MagicIDError) -> None:
        errors.append(error)
        typer.echo(str(error), err=True)

    runs: list[str] = []
    for location in locations:
        try:
            runs += _find_runs([location])
        except MagicIDError as error:
            report(error)
    for run in dict.fromkeys(runs):
        try:
            known = consent.known_people(run)
        except MagicIDError as error:
            report(error)
            known = set()
        for name in identities:
            try:
                typer.echo(f"{storage.public_name(run)}: {change(run, name, ids.key(name) in known)}")
            except MagicIDError as error:
                report(error)
    return not errors
