"""Describes a migration's result, and the operator's next action."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence

from magicid.errors import MagicIDError
from magicid.operations.planning._budget import budget, gpus_of_one_training
from magicid.operations.planning.plan import format_hours, without_imports
from magicid.recipe import Recipe
from magicid.runs import _links
from magicid.utils import ids
from serve.run_migration.mirror import foreign_folders
from serve.run_migration.pair import Pair
from serve.run_migration.steps import Result
from serve.run_migration.successor import MANIFEST
from serve.settings import ServeSettings

_MAX_NAMED = 20


def warnings(pair: Pair, settings: ServeSettings) -> Iterator[str]:
    """Yield what the migration leaves to the operator. Raises StorageError."""
    for name, location in (("data", settings.data), ("clips", settings.clips_location)):
        if f"{_links.absolute(location)}/".startswith(f"{pair.old.location}/"):
            yield f"the endpoint's `{name}` is inside the old run: move it before you remove that run"
    if folders := foreign_folders(pair.old):
        yield (
            f"these folders are not the run's own, and are not copied: {', '.join(folders)}; "
            "move them before you remove the old run"
        )
    for other in sorted(pair.old_links.linked.keys() - {pair.new.location}):
        yield (
            f"{other} is still linked from an earlier migration, so every denial must reach it too: "
            f"it is better to remove it first, and run `{_links.command(other, pair.old.location)} --confirm-gone`"
        )


def describe(pair: Pair, result: Result) -> Iterator[str]:
    """Yield the lines that say what was copied and removed, and who is ready."""
    size = f"{result.copied['files']} files ({result.copied['bytes'] / 1e6:.1f} MB)"
    copied, removed = ("would be copied", "would be") if result.is_estimate else ("were copied and verified", "were")
    yield f"{size} {copied}, and {result.copied['removed']} {removed} removed from {pair.new.location}"
    if result.lost:
        outcome = {"stop": "has", "keep": "keeps", "remove": "loses"}[result.on_loss]
        yield f"the old run has lost or damaged {len(result.lost)} files, whose copies the new run {outcome}:"
        yield from _listed(result.lost)
    if result.unverified:
        yield f"{len(result.unverified)} adapters are damaged in both runs, so restore or delete them:"
        yield from _listed(result.unverified)

    groups = defaultdict(list)
    for person in result.people:
        groups[person.state, person.detail].append(person.identity_id)
    for (state, detail), names in sorted(groups.items()):
        listed = "" if state == "ready" and not detail else f": {', '.join(names)}"
        yield f"{len(names)} {state}{listed}" + (f" ({detail})" if detail else "")
    for video, problem in result.stranded_videos.items():
        yield f"the queued video {video} needs the old endpoint: {problem}"
    if pair.recipe and (untrained := sum(person.state == "not trained yet" for person in result.people)):
        yield _cost(pair.recipe, untrained)


def loss_error(pair: Pair, result: Result) -> MagicIDError:
    """Return the error for a pass that has stopped at lost files."""
    return MagicIDError(
        f"no request explains why {pair.old.location} lacks those {len(result.lost)} files, so none was removed",
        "add --on-loss keep to keep the copies, as when you go back to an intact run, or --on-loss remove",
    )


def next_action(pair: Pair, result: Result) -> str:
    """Return the step that follows a pass."""
    new = shlex.quote(pair.new.location)
    recipe = shlex.quote(pair.new.path("recipe.toml"))
    if result.has_switched:
        return (
            f"{new} is the active run: start the endpoint with adapters={new} recipe={recipe} "
            f"(on a GPU, also set replica_gpus); once you no longer want to go back, remove {pair.old.location} "
            f"and run `{_links.command(pair.old.location, pair.new.location)} --confirm-gone`"
        )
    if untrained := [person.identity_id for person in result.people if person.state == "not trained yet"]:
        manifest = f"--identities {shlex.quote(pair.new.path(MANIFEST))}"
        people = "--enrolled-only" if all(map(ids.is_enrolled, untrained)) else manifest
        job = f"magicid run --recipe {recipe} {people} --out {new}"
        return f"next, run `{job}` or submit it to your cluster, and repeat this command"
    if any(person.state == "not approved" and person.is_served for person in result.people):
        return f"next, approve the new versions with `magicid review {new}`, and repeat this command"
    return "next, stop the endpoint and any job, and repeat this command with --switch"


def _listed(names: Sequence[str]) -> Iterator[str]:
    yield from (f"  {name}" for name in sorted(names)[:_MAX_NAMED])
    if len(names) > _MAX_NAMED:
        yield f"  and {len(names) - _MAX_NAMED} more"


def _cost(recipe: Recipe, people: int) -> str:
    try:
        hours = format_hours(budget(without_imports(recipe), people, gpus_of_one_training(recipe)).gpu_hours)
    except MagicIDError as error:
        return f"the cost of the training is unknown: {error}"
    return f"the training takes {hours} H100 GPU-hours (estimated); `magicid plan` has the details"
