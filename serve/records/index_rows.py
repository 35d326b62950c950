"""Stores the rows of the index of published people, which `serve.catalog.index` keeps equal to the run."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass
from itertools import product
from typing import NamedTuple

import sqlalchemy as sa

from magicid.utils import ids
from serve.database import Database, dialect_insert
from serve.tables import enrolments, index_passes, people_index

# The values of `IndexRow.decision` for people whom no reviewer is shown.
DENIED = "denied"
NOT_REVIEWABLE = ""

_COLUMNS = people_index.c


@dataclass(frozen=True)
class IndexRow:
    """One way in which a person may appear in a list. Most people have one row.

    Attributes:
        owner: The owner of one of the person's versions.
        decision, is_measured: The state of the version to review, and whether all its test clips exist.
        fingerprint: The `listing_fingerprint` of the person's folder. It is empty if a file could not be read.
    """

    identity_id: str
    owner: str
    decision: str
    is_measured: bool
    fingerprint: str


@dataclass(frozen=True)
class FullPass:
    """A comparison of the index with the whole run, which had `people` adapter folders."""

    started_at: float
    people: int
    accepts_owners: bool


class Summary(NamedTuple):
    """The number of people by owner and decision, and the ids of those for whom the index cannot decide that."""

    counts: Counter[tuple[str, str]]
    undecided: list[str]


class Candidate(NamedTuple):
    """A person who may belong on a page. Candidates sort in the page's order."""

    sort_key: str
    identity_id: str
    fingerprint: str


@dataclass(frozen=True)
class Selection:
    """Which people a list wants. They are sorted by id, or by name if `prefix` is given.

    A person's name is their owner's own id for them if they were enrolled, and otherwise their id.

    Attributes:
        owners: The owners whose people are wanted, or None for everyone.
        grants: The ids of further people. Their owners' own ids for them are neither searched nor revealed.
        decisions: The wanted values of `IndexRow.decision`, or None for all.
        is_measured: If it and `decisions` are given, the wanted value of `IndexRow.is_measured`.
        prefix: The start of the name, in lower case.
        text: Any part of the name or the id, in lower case. No index serves it.
    """

    owners: Collection[str] | None
    grants: Collection[str] = ()
    decisions: Collection[str] | None = None
    is_measured: bool | None = None
    prefix: str = ""
    text: str = ""


class IndexStore:
    """Reads and replaces the index's rows. Its methods can raise a SQLAlchemy error."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.clock = database.clock

    def last_pass(self) -> FullPass | None:
        """Return the last full pass, or None if the index has not been built yet."""
        query = sa.select(index_passes.c.started_at, index_passes.c.people, index_passes.c.accepts_owners)
        with self._database.reading() as connection:
            row = connection.execute(query).first()
        return FullPass(*row) if row else None

    def record_pass(self, ended: FullPass) -> None:
        """Store a full pass that has ended."""
        with self._database.session() as connection:
            insert = dialect_insert(connection, index_passes).values(id=1, **asdict(ended))
            connection.execute(insert.on_conflict_do_update(index_elements=["id"], set_=asdict(ended)))

    def states(self, identity_ids: Collection[str] | None = None) -> dict[str, tuple[str, bool]]:
        """Return the fingerprint of these people or of everyone, and whether they are `DENIED`, by id."""
        query = sa.select(_COLUMNS.identity_id, _COLUMNS.fingerprint, _COLUMNS.decision)
        if identity_ids is not None:
            query = query.where(_COLUMNS.identity_id.in_(identity_ids))
        with self._database.reading() as connection:
            rows = connection.execute(query).all()
        return {name: (fingerprint, decision == DENIED) for name, fingerprint, decision in rows}

    def summarize(self, owner: str | None) -> Summary:
        """Count the people of one owner, or everyone. This reads all of their rows."""
        values = (sa.func.min(_COLUMNS.owner), sa.func.min(_COLUMNS.decision), sa.func.count())
        query = sa.select(_COLUMNS.identity_id, *values).group_by(_COLUMNS.identity_id)
        query = query.where(_COLUMNS.decision.not_in((DENIED, NOT_REVIEWABLE)))
        if owner is not None:
            query = query.where(_COLUMNS.owner == owner)
        with self._database.reading() as connection:
            people = connection.execute(query).all()
        counts = Counter((name, decision) for _, name, decision, rows in people if rows == 1)
        return Summary(counts, [identity_id for identity_id, _, _, rows in people if rows > 1])

    def spellings(self, identity_id: str) -> set[str]:
        """Return the indexed ids that equal this one in any letter case."""
        query = sa.select(_COLUMNS.identity_id).where(sa.func.lower(_COLUMNS.identity_id) == ids.key(identity_id))
        with self._database.reading() as connection:
            return set(connection.scalars(query))

    def replace(self, identity_ids: Collection[str], rows: Sequence[IndexRow]) -> None:
        """Remove these people's rows, and store new ones for those who still have any."""
        with self._database.session() as connection:
            self._database.exclusively(connection, "people index")
            connection.execute(sa.delete(people_index).where(_COLUMNS.identity_id.in_(identity_ids)))
            query = sa.select(enrolments.c.identity_id, enrolments.c.tenant, enrolments.c.name_key)
            enrolled = connection.execute(query.where(enrolments.c.identity_id.in_(identity_ids)))
            names = {(identity_id, tenant): name for identity_id, tenant, name in enrolled}
            values = [
                vars(row) | {"name_key": names.get((row.identity_id, row.owner), ids.key(row.identity_id))}
                for row in rows
            ]
            if values:
                connection.execute(sa.insert(people_index), values)

    def find(self, wanted: Selection, after: tuple[str, str], limit: int) -> list[Candidate]:
        """Return up to `limit` of the first candidates whose sort key and id follow `after`."""
        if not all(text.isprintable() for text in (wanted.prefix, wanted.text, *after, *(wanted.owners or ()))):
            return []  # PostgreSQL rejects a query with a NUL character.
        with self._database.reading() as connection:
            queries = _queries(wanted, after)
            results = [[Candidate(*row) for row in connection.execute(query.limit(limit))] for query in queries]
            found = {each for each in _granted(connection, wanted) if each[:2] > after}.union(*results)
        # A person can fill several rows of a query, so candidates after the end of a full result may be missing.
        ends = [result[-1] for result in results if len(result) == limit]
        return sorted(each for each in found if not ends or each <= min(ends))[:limit]


def _queries(wanted: Selection, after: tuple[str, str]) -> Iterable[sa.Select[str, str, str]]:
    """Return one query for each wanted owner and state, so that each reads an index in the page's order.

    With DISTINCT, PostgreSQL may read the whole table instead.
    """
    sort_key = _COLUMNS.name_key if wanted.prefix else _COLUMNS.identity_id
    query = sa.select(sort_key.label("sort_key"), _COLUMNS.identity_id, _COLUMNS.fingerprint)
    if wanted.prefix:
        query = query.where(sa.tuple_(sort_key, _COLUMNS.identity_id) > max(after, (wanted.prefix, "")))
        query = query.where(sort_key < wanted.prefix + chr(sys.maxunicode)).order_by(sort_key)
    elif ids.is_enrolled(wanted.text):  # The page links to a person's review in this way.
        query = query.where(sort_key == wanted.text if wanted.text > after[1] else sa.false())
    else:
        query = query.where(sort_key > after[1])
        if wanted.text:
            texts = (_COLUMNS.name_key, sa.func.lower(_COLUMNS.identity_id))
            query = query.where(sa.or_(*(each.contains(wanted.text, autoescape=True) for each in texts)))
    choices = [] if wanted.owners is None else [[_COLUMNS.owner == owner for owner in wanted.owners]]
    if wanted.decisions is not None:
        measured = (True, False) if wanted.is_measured is None else (wanted.is_measured,)
        choices.append([_COLUMNS.decision == decision for decision in wanted.decisions])
        choices.append([_COLUMNS.is_measured == value for value in measured])
    return [query.where(*conditions).order_by(_COLUMNS.identity_id) for conditions in product(*choices)]


def _granted(connection: sa.Connection, wanted: Selection) -> list[Candidate]:
    keys = [key for key in map(ids.key, wanted.grants) if key.startswith(wanted.prefix)]
    if not keys or wanted.owners is None:
        return []
    query = sa.select(_COLUMNS.identity_id, _COLUMNS.fingerprint).where(sa.func.lower(_COLUMNS.identity_id).in_(keys))
    rows = connection.execute(query.where(_COLUMNS.owner.not_in(wanted.owners)))
    return [Candidate(ids.key(name) if wanted.prefix else name, name, fingerprint) for name, fingerprint in rows]
