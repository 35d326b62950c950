"""Decides whether an endpoint may serve a run with its database, and under which model names."""

from __future__ import annotations

import sqlalchemy as sa

from magicid import storage
from magicid.errors import MagicIDError
from magicid.people.privacy import permission
from magicid.recipe import Recipe
from magicid.runs import _links
from serve.database import Database
from serve.settings import ServeSettings
from serve.tables import enrolments

_SAMPLE = 20  # The number of enrolled people who are looked up, so that the check does not grow with the run.


def base_name(settings: ServeSettings, recipe: Recipe) -> str:
    """Return the start of all model names. A successor inherits it from the old run. Raises StorageError."""
    if settings.base:
        return settings.base
    links = _links.read_stored(settings.adapters)
    return (links.base_name if links else "") or recipe.name


def check(database: Database, run: str) -> None:
    """Raise MagicIDError for a run that lacks the database's people, or that is not the active one of a migration."""
    links = _links.read(run)
    if links.role != "active":
        error = _links.inactive_error(links, run)
        raise MagicIDError(error.problem, error.action)  # A starting process would wait for a StorageError to end.
    if not has_enrolled_people(database, run):
        raise MagicIDError(
            f"the run {storage.public_name(run)} lacks the people who are enrolled in the database {database.name}",
            f"set `adapters` to their run, move that with `{_links.command('OLD', 'NEW')}`, restore it if it was "
            "lost, or give this run its own data=FOLDER or database=URL",
        )


def has_enrolled_people(database: Database, run: str) -> bool:
    """Return whether the run knows any of the database's newest enrolled people, if it has some. Raises StorageError.

    Their ids are random, and each has had a consent event in its run since the enrolment.
    """
    newest = sa.select(enrolments.c.identity_id).order_by(enrolments.c.created_at.desc()).limit(_SAMPLE)
    with database.reading() as connection:
        people = list(connection.scalars(newest))
    if not people:
        return True
    refusals = permission.read(run, only=people)
    return any(refusals.latest_event(person) or refusals.is_deleted(person) for person in people)
