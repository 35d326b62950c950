"""`magicid adapters approve`, `reject` and `approval`: record reviewers' decisions, and require them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import typer

from magicid.cli.options import RUN
from magicid.utils.terminal import escape_controls, exits_on_error

if TYPE_CHECKING:
    from magicid.adapters import AdapterRef
    from magicid.adapters._decisions import State

_NAMES = typer.Argument(
    ...,
    metavar="NAME...",
    help="IDENTITY@VERSION, IDENTITY@ALIAS, or IDENTITY for the version that the last training or `prod` promoted.",
)
_REASON = typer.Option("", help="The reason, which the person's owner can read.")
_REVIEWER = typer.Option("", help="The reviewer's name. The default is your user name on this machine.")


def register(app: typer.Typer) -> None:
    """Add the `approve`, `reject` and `approval` commands to `app`."""
    for command in (approve, reject, approval):
        app.command()(command)


@exits_on_error
def approve(run: str = RUN, names: list[str] = _NAMES, reason: str = _REASON, reviewer: str = _REVIEWER) -> None:
    """Approve versions, also ones that were rejected. `magicid review` shows their test clips."""
    _decide(run, names, "approved", reviewer, reason)


@exits_on_error
def reject(run: str = RUN, names: list[str] = _NAMES, reason: str = _REASON, reviewer: str = _REVIEWER) -> None:
    """Reject versions, so that no endpoint, batch or export uses them. Delivered videos stay.

    A person's last approved version takes the place of a rejected one.
    """
    from magicid.storage import public_name
    from magicid.videos._delivery import records

    people = {adapter.identity_id for adapter in _decide(run, names, "rejected", reviewer, reason)}
    destinations = {location for person in people for location in records.destinations_of(run, person)}
    for destination in sorted(destinations):
        name = escape_controls(public_name(destination))
        typer.echo(f"{name} may hold videos of a rejected version: repeat its batch to mark them in the results")


@exits_on_error
def approval(
    run: str = RUN,
    require: bool | None = typer.Option(None, "--require/--no-require", help="Use only approved versions."),
    owners: bool | None = typer.Option(
        None, "--owners/--no-owners", help="Accept approvals by a person's owner, not only by admins."
    ),
) -> None:
    """Show or change whether a run's versions need approval. Running jobs and endpoints follow within seconds."""
    from magicid.adapters import _decisions

    policy = _decisions.read_policy(run)
    if require is not None or owners is not None:
        policy = _decisions.write_policy(
            run,
            required=policy.required if require is None else require,
            owners_may_approve=policy.owners_may_approve if owners is None else owners,
        )
    if not policy.required:
        typer.echo("approval is not required: every version is used unless it was rejected")
        return
    typer.echo(f"approval by {'an admin or the owner' if policy.owners_may_approve else 'an admin'} is required")
    _describe_consequences(run)


def _describe_consequences(run: str) -> None:
    """Print what the requirement means for a run, which may not exist yet or may make no test clips."""
    from magicid import adapters
    from magicid.errors import AdapterError, MagicIDError
    from magicid.runs.directory import Run
    from magicid.storage.locations import _as_argument
    from magicid.utils._threads import in_parallel

    def has_usable_version(person: str) -> bool:
        with suppress(AdapterError):
            return adapters.served_version(run, person) is not None
        return False

    people = adapters.list_identities(run)
    if not people and not Run(run).has("run.json"):
        typer.echo("warning no job has used this folder yet: check its name, unless the run is still to come", err=True)
    if waiting := in_parallel(has_usable_version, people).count(False):
        review = f"magicid review {_as_argument(run)}"
        typer.echo(f"{waiting:,} of {len(people):,} people have no approved version, and get no videos: run `{review}`")
    with suppress(MagicIDError):  # A run of imported adapters has no recipe.
        evaluation = Run(run).recipe().evaluation
        if not (evaluation.clips and evaluation.identity):
            typer.echo("warning reviewers get no test clips without evaluation.clips and evaluation.identity", err=True)


def _decide(run: str, names: list[str], state: State, reviewer: str, reason: str) -> list[AdapterRef]:
    """Record one decision for all names, or for none if any of them is wrong. Return the versions."""
    from magicid import adapters
    from magicid.adapters import _decisions
    from magicid.adapters.names import _promoted
    from magicid.errors import AdapterError
    from magicid.utils._threads import in_parallel
    from magicid.utils.machine import _user_name

    def look_up(name: str) -> AdapterRef:
        found = adapters.look_up_version(run, name)
        adapter = found if "@" in name else _promoted(run, found.identity_id) or found
        _decisions.check_may_decide(run, adapter, state)
        return adapter

    def record(adapter: AdapterRef) -> str:
        _decisions.decide(run, adapter, state, reviewer or _user_name(), reason)
        served = None
        with suppress(AdapterError):  # `magicid adapters list` reports damaged aliases.
            served = adapters.served_version(run, adapter.identity_id)
        in_use = f"videos use {served.version}" if served else "no version is in use"
        return f"{adapter.identity_id}@{adapter.version} is {state}; {in_use}"

    versions = list(dict.fromkeys(in_parallel(look_up, names)))
    typer.echo("\n".join(in_parallel(record, versions)))
    return versions
