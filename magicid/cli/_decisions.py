"""`magicid adapters approve`, `reject` and `approval`: record reviewers' decisions, and require them."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING

import typer

from magicid.cli._in_use import describe_use
from magicid.cli.options import RUN
from magicid.utils.terminal import escape_controls, exits_on_error

if TYPE_CHECKING:
    from magicid.adapters import AdapterRef
    from magicid.adapters._decisions import State
    from magicid.adapters._standing import Standing

_NAMES = typer.Argument(
    ...,
    metavar="NAME...",
    help="IDENTITY@VERSION, IDENTITY@ALIAS, or IDENTITY for the promoted version or a rejected one's replacement.",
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
    _print_outcomes(run, _decide(run, names, "approved", reviewer, reason), "approved")


@exits_on_error
def reject(run: str = RUN, names: list[str] = _NAMES, reason: str = _REASON, reviewer: str = _REVIEWER) -> None:
    """Reject versions, so that no endpoint, batch or export uses them. Delivered videos stay.

    A person's last approved version takes the place of a rejected one.
    """
    from magicid.adapters import _copies
    from magicid.storage import public_name
    from magicid.videos._delivery import records

    rejected = _decide(run, names, "rejected", reviewer, reason)
    for adapter in rejected:
        for line in _copies.warnings(run, adapter.identity_id, adapter.version):
            typer.echo(line, err=True)
    people = {adapter.identity_id for adapter in rejected}
    destinations = {location for person in people for location in records.destinations_of(run, person)}
    for destination in sorted(destinations):
        name = escape_controls(public_name(destination))
        typer.echo(f"{name} may hold videos of a rejected version: repeat its batch with --replace-rejected")
    _print_outcomes(run, rejected, "rejected")


@exits_on_error
def approval(
    run: str = RUN,
    require: bool | None = typer.Option(None, "--require/--no-require", help="Use only approved versions."),
    owners: bool | None = typer.Option(
        None, "--owners/--no-owners", help="Accept approvals by a person's owner, not only by admins."
    ),
) -> None:
    """Show or change whether a run's versions need approval. Running jobs and endpoints follow within seconds."""
    from magicid.adapters import _decisions, _standing

    policy = _decisions.read_policy(run)
    earlier_policy = policy
    if require is not None or owners is not None:
        policy = _decisions.write_policy(
            run,
            required=policy.required if require is None else require,
            owners_may_approve=policy.owners_may_approve if owners is None else owners,
        )
    standings = _standing.read_reviewed(run, policy if policy.required else earlier_policy)
    if policy.required:
        typer.echo(f"approval by {'an admin or the owner' if policy.owners_may_approve else 'an admin'} is required")
        _describe_consequences(run, [standing.with_policy(policy) for standing in standings])
    else:
        typer.echo("approval is not required: every version is used unless it was rejected")
    for standing in standings:
        changed = standing.with_policy(policy)
        if changed.in_use != standing.with_policy(earlier_policy).in_use:
            typer.echo(f"{standing.identity_id}: {changed.describe()}")


def _describe_consequences(run: str, people: list[Standing]) -> None:
    """Print what the requirement means for a run, which may not exist yet or may make no test clips."""
    from magicid.errors import MagicIDError
    from magicid.runs.directory import Run
    from magicid.storage._quoting import as_argument

    if not people and not Run(run).has("run.json"):
        typer.echo("warning no job has used this folder yet: check its name, unless the run is still to come", err=True)
    if waiting := sum(standing.in_use is None for standing in people):
        review = f"magicid review {as_argument(run)}"
        typer.echo(f"{waiting:,} of {len(people):,} people have no approved version, and get no videos: run `{review}`")
    with suppress(MagicIDError):  # A run of imported adapters has no recipe.
        evaluation = Run(run).recipe().evaluation
        if not (evaluation.clips and evaluation.identity):
            typer.echo("warning reviewers get no test clips without evaluation.clips and evaluation.identity", err=True)
        elif evaluation.judged_quality == "fast":
            typer.echo("reviewers see test clips in fast mode, but their decisions also apply to standard videos")


def _decide(run: str, names: list[str], state: State, reviewer: str, reason: str) -> list[AdapterRef]:
    """Record one decision for all names, or for none if any of them is wrong. Return the versions."""
    from magicid import adapters
    from magicid.adapters import _decisions
    from magicid.utils._threads import in_parallel
    from magicid.utils._user import current_user_name

    def look_up(name: str) -> AdapterRef:
        adapter = adapters.look_up_version(run, name) if name.partition("@")[2] else _current_version(run, name)
        _decisions.check_may_decide(run, adapter, state)
        return adapter

    versions = list(dict.fromkeys(in_parallel(look_up, names)))
    in_parallel(
        lambda adapter: _decisions.decide(run, adapter, state, reviewer or current_user_name(), reason), versions
    )
    return versions


def _current_version(run: str, name: str) -> AdapterRef:
    """Return the version that a bare name means in a decision. Raises AdapterError if the name is not enough."""
    from magicid import adapters
    from magicid.adapters import _standing
    from magicid.adapters.versions import canonical_id
    from magicid.errors import AdapterError

    standing = _standing.read(run, canonical_id(run, name.removesuffix("@")))
    adapter = standing.ref_of(standing.current) or adapters.look_up_version(run, name)
    if standing.is_rejected(adapter.version) and (later := standing.later_than(adapter.version)):
        problem = f"{adapter.identity_id}@{adapter.version} was rejected, and the person has a later version"
        raise AdapterError(problem, f"name the version that you mean, such as {adapter.identity_id}@{later[-1]}")
    return adapter


def _print_outcomes(run: str, versions: list[AdapterRef], state: State) -> None:
    from magicid.evaluation import _modes
    from magicid.runs.directory import Run
    from magicid.utils._threads import in_parallel

    mode = _modes.label(_modes.judged_quality(Run(run)))

    def describe(adapter: AdapterRef) -> str:
        return f"{adapter.identity_id}@{adapter.version} is {state}{mode}; {describe_use(run, adapter.identity_id)}"

    for line in in_parallel(describe, versions):
        typer.echo(line)


def list_history(run: str, standing: Standing) -> list[dict[str, object]]:
    """Return all decisions about a person as JSON values, version by version and oldest first. Raises StorageError."""
    from magicid.adapters import _decisions

    history = standing.decisions.history
    deleted = sorted(history.keys() - standing.releases.keys())
    return [
        {"version": version, "decision": decision.state, "by_owner": decision.by_owner}
        | asdict(_decisions.read_details(run, standing.identity_id, decision))
        for version in (*deleted, *standing.releases)
        for decision in history.get(version, ())
    ]
