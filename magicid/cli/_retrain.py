"""The steps of `magicid retrain`, and what it prints about them. The command imports this module only when it runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import typer

from magicid.adapters import _decisions
from magicid.errors import MagicIDError
from magicid.operations import _retraining
from magicid.operations._retraining import Retraining, Work
from magicid.people import manifests
from magicid.people.privacy import permission
from magicid.recipe import format_overrides, parse_overrides
from magicid.runs import commands
from magicid.runs._command_rules import find_targets
from magicid.runs.directory import Run
from magicid.runs.ledger import Record
from magicid.storage._quoting import as_argument
from magicid.utils import ids
from magicid.utils._threads import in_parallel
from magicid.utils.terminal import escape_controls

_ADVISED_HEAD_COLOUR = 80  # The weight that the manual advises for a first try.


def split_arguments(arguments: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the ids, and the overrides as TOML values by dotted key. Raises RecipeError for an unknown option."""
    options = format_overrides(parse_overrides([each for each in arguments if each.startswith("-")]))
    overrides = dict(option.removeprefix("--").split("=", 1) for option in options)
    return [each for each in arguments if not each.startswith("-")], overrides


def plan_rejected(run: Run, only: Sequence[str], overrides: Mapping[str, str], manifest: str) -> list[Record]:
    """Print the plan for the rejected people, and return those for whom something has changed."""
    records, skipped = _retraining.select_rejected(run, only)
    for name, reason in skipped.items():
        typer.echo(escape_controls(f"{name}: skipped, because {reason}"))
    trainings = _forecast(run, records, overrides, manifest) if records else []
    if unchanged := _name_unchanged(trainings):
        typer.echo(f"{unchanged}: skipped, because nothing changed — {_how_to_change(trainings)}")
    changed = [training for training in trainings if training.work != Work.CONTINUE]
    typer.echo(_retraining.describe_cost(changed) if changed else "there is no one to retrain")
    return [training.record for training in changed]


def plan_named(run: Run, names: Sequence[str], overrides: Mapping[str, str], manifest: str) -> list[Record]:
    """Print the plan for these people, and return them all. Raises IdentityError if one cannot be retrained."""
    refusals = permission.read(run.location, only=names)
    for name in filter(refusals.is_blocked, names):  # Unlike consent, no manifest can change a block.
        if denial := refusals.why(name):
            raise denial
    records = find_targets(run, commands.RETRAIN, names)
    try:
        trainings = _forecast(run, records, overrides, manifest)
    except MagicIDError as error:
        if overrides or manifest:
            raise
        typer.echo(escape_controls(f"warning the cost cannot be estimated: {error.problem}"), err=True)
        return records
    if unchanged := _name_unchanged(trainings):
        condition = "" if manifest else "unless their rows or photos differ, "
        problem = f"{condition}nothing changed for {unchanged}, so the new version may have the same faults"
        typer.echo(f"warning {problem} — {_how_to_change(trainings)}", err=True)
    typer.echo(_retraining.describe_cost(trainings))
    return records


def warn_if_served_unseen(run: Run, records: Sequence[Record]) -> None:
    """Say how to require approval if the replacement of a reviewed version would be used without one."""
    policy = _decisions.read_policy(run.location)
    if not policy.required and any(_decisions.read(run.location, each.identity_id, policy).latest for each in records):
        command = f"magicid adapters approval {as_argument(run.location)} --require"
        action = f"to prevent that, approve the versions that are in use, and run `{command}`"
        typer.echo(f"warning a new version will be served before anyone has seen it — {action}", err=True)


def _forecast(run: Run, records: Sequence[Record], overrides: Mapping[str, str], manifest: str) -> list[Retraining]:
    recipe = run.recipe().without_extra_rewards()  # A stored recipe may not import them.
    rows = {ids.key(row.id): row for row in manifests.read_manifest(manifest)[0]} if manifest else {}

    def forecast(record: Record) -> Retraining:
        return _retraining.forecast(run, recipe, record, overrides, rows.get(ids.key(record.identity_id)))

    return in_parallel(forecast, records)


def _name_unchanged(trainings: Sequence[Retraining]) -> str:
    return ", ".join(training.record.identity_id for training in trainings if training.work == Work.CONTINUE)


def _how_to_change(trainings: Sequence[Retraining]) -> str:
    """Return advice with a setting that changes the training of every unchanged person, and weakens no loss."""
    recipes = [training.recipe for training in trainings if training.work == Work.CONTINUE]
    if not all(recipe.hpo.steps for recipe in recipes):
        setting = f"sft.seed={max(recipe.sft.seed for recipe in recipes) + 1}"
    elif all(recipe.hpo.head_colour < _ADVISED_HEAD_COLOUR for recipe in recipes):
        setting = f"hpo.head_colour={_ADVISED_HEAD_COLOUR}"
    else:
        setting = f"hpo.seed={max(recipe.hpo.seed for recipe in recipes) + 1}"
    return f"give a setting such as --{setting} or, if photos or rows have changed, --identities MANIFEST"
