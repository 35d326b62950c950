"""Checks that one run may be migrated to another, and records their links and roles. Functions raise MagicIDError."""

from __future__ import annotations

import stat
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from magicid import recipe as recipes
from magicid import storage
from magicid.errors import StorageError
from magicid.recipe import Recipe
from magicid.runs import _links
from magicid.runs._links import Links, Role
from magicid.runs.directory import Run
from magicid.storage._flushing import make_folder
from serve.served_run import base_name
from serve.settings import ServeSettings

LEASE_S = 20.0
# People can be submitted, imported or enrolled before a job has opened the run.
_RUN_ENTRIES = frozenset({"run.json", "sent", "adapters", "consent", _links.FILE})


@dataclass(frozen=True)
class Pair:
    """The two runs of a command, with their links at its start. `recipe` is a successor's, and None for a move."""

    old_links: Links
    new_links: Links
    recipe: Recipe | None

    @property
    def old(self) -> Run:
        """The run that is copied."""
        return Run(self.old_links.location)

    @property
    def new(self) -> Run:
        """The run that receives the copies."""
        return Run(self.new_links.location)

    @property
    def has_switched(self) -> bool:
        """Whether the new run is in use, so that nothing may be copied over its files."""
        return self.new_links.role == "active"

    @property
    def goes_back(self) -> bool:
        """Whether the command returns from a successor to an earlier run."""
        return self.new_links.generation < self.old_links.generation


def open_pair(settings: ServeSettings, new: str, recipe: Recipe | None) -> Pair:
    """Check a migration of the run `settings.adapters` to `new`, without changing anything."""
    old = _links.absolute(settings.adapters)
    new = _links.absolute(new)
    if f"{old}/".startswith(f"{new}/") or new.startswith(f"{old}/"):
        raise StorageError(f"{old} and {new} are not separate folders", "choose a NEW outside the old run")
    stored = _links.read_stored(new)
    if stored and (error := _links.location_error(stored, new)):
        raise error
    if stored and old in stored.linked and _has_files(new) and not _names(old, new):
        raise StorageError(
            f"{old} is not the run that is linked to {new}, or has lost its {_links.FILE}",
            f"mount that run or restore it; if it is lost, run `{_links.command(old, new)} --confirm-gone`",
        )
    if _RUN_ENTRIES.isdisjoint(storage.list_names(old)):
        raise StorageError(f"{old} is not a run directory", "name one run as OLD")
    if error := _links.location_error(_links.read(old), old):
        raise error
    old_links = replace(_links.read(old), location=old)
    new_links = stored or _plan_links(settings, old_links, new, recipe)

    is_active = new_links.role == "active"
    if new_links.location != new or old not in new_links.linked or (is_active and old_links.role == "active"):
        raise _occupied_error(new)
    if not is_active and old_links.role not in ("active", "leaving"):
        action = "give the active run as OLD, or repeat an interrupted --switch"
        raise StorageError(f"{old} is not the active run of its migration", action)
    return Pair(old_links, new_links, _successor_recipe(old_links, new_links, recipe))


def _has_files(run: str) -> bool:
    """Return whether a run is more than the target of a command that was interrupted while it linked the runs."""
    return not (_RUN_ENTRIES - {_links.FILE}).isdisjoint(storage.list_names(run))


def _names(run: str, other: str) -> bool:
    with suppress(StorageError):  # Its storage may be gone.
        return other in _links.read(run).linked
    return False


def _plan_links(settings: ServeSettings, old: Links, new: str, recipe: Recipe | None) -> Links:
    if any(not name.startswith(".") and name != "lost+found" for name in storage.list_names(new)):
        raise _occupied_error(new)
    links = replace(old, location=new, role="standby", linked={old.location: None})
    if recipe is None:
        return replace(links, moved_from=(*old.moved_from, old.location))
    generations = [old.generation, *(_links.read(other).generation for other in old.linked)]
    name = base_name(settings, served_recipe(settings))
    return replace(links, generation=max(generations) + 1, base_name=name, moved_from=())


def _occupied_error(new: str) -> StorageError:
    return StorageError(f"{new} has files that this migration did not write", "choose an empty folder as NEW")


def _successor_recipe(old: Links, new: Links, given: Recipe | None) -> Recipe | None:
    run = Run(new.location)
    if old.generation == new.generation:
        if given:
            raise StorageError(f"{new.location} is a copy of the same run", "leave out --recipe, or choose another NEW")
        return None
    if given:
        run.check_recipe(given)
    if run.has("recipe.toml"):
        return run.recipe()
    if given is None:
        raise StorageError(f"{new.location} has no recipe yet", "repeat the command with --recipe")
    return given


def served_recipe(settings: ServeSettings) -> Recipe:
    """Return the old endpoint's recipe: that of its setting, or else the run's."""
    run = Run(settings.adapters)
    is_given = "recipe" in settings.model_fields_set
    return recipes.load(settings.recipe) if is_given or not run.has("recipe.toml") else run.recipe()


def link(pair: Pair) -> None:
    """Link the two runs, and any that remain from earlier migrations, with each other."""
    earlier = [_links.read(other) for other in _links.others(pair.old.location) if other != pair.new.location]
    if not pair.new.has(_links.FILE):
        _copy_mode(pair.old.location, pair.new.location)
    storage.check_creates_once(pair.new.location)
    new = replace(pair.new_links, role="successor" if pair.recipe else "standby")
    if not pair.recipe:  # Batches may have been delivered from either place.
        new = replace(new, moved_from=tuple(sorted({*new.moved_from, *_links.locations_of(pair.old.location)})))
    _links.write(new)
    members = [new, *earlier, pair.old_links]  # A run in use must never name one that does not name it back.
    for member in members:
        others = [other.location for other in members if other is not member]
        _links.write(replace(member, linked=dict.fromkeys(others)))


def _copy_mode(old: str, new: str) -> None:
    """Close a local folder to the users who have no access to the old one."""
    if "://" in old or "://" in new:
        return
    with storage.wrap_storage_errors("restrict the access to", new, "choose a folder that you own as NEW"):
        old_mode = stat.S_IMODE(Path(old).stat().st_mode)
        folder = Path(new)
        if not folder.exists():
            make_folder(folder, mode=0o700)
            folder.chmod(old_mode | stat.S_IRWXU)
        mode = stat.S_IMODE(folder.stat().st_mode)
        if excess := sum(mode & users for users in (stat.S_IRWXG, stat.S_IRWXO) if not old_mode & users):
            folder.chmod(mode - excess)


def set_role(run: Run, role: Role) -> None:
    """Change a linked run's role."""
    _links.write(replace(_links.read(run.location), role=role), run.location)
