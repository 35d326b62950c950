"""The filters of a list of videos, as SQL for SQLite and PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from serve.records.job_rows import has_identity
from serve.schema import Target
from serve.tables import jobs

Condition = sa.ColumnElement[bool]


@dataclass(frozen=True)
class VideoFilter:
    """The values that a listed video must have. None matches every video.

    Attributes:
        identity_id: A person or style among any of the video's adapters.
        model: The video's first adapter, or the base model. An adapter without a version matches all its versions.
        metadata: Entries that the video's metadata must contain.
    """

    status: str | None = None
    identity_id: str | None = None
    model: Target | None = None
    end_user: str | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)

    def alternatives(self, *, is_sqlite: bool) -> list[Condition]:
        """Return conditions of which each matching video meets exactly one.

        Query them separately, because each has its own index, and an OR would read all of the tenant's videos.
        """
        common = sa.and_(sa.true(), *self._conditions(is_sqlite=is_sqlite))
        if (person := self.identity_id) is None:
            return [common]
        only_further = (jobs.c.further.is_not(None), jobs.c.identity_id.is_distinct_from(person), has_identity(person))
        # Without the subquery, SQLite ignores the partial index of the videos with several adapters.
        is_further = jobs.c.id.in_(sa.select(jobs.c.id).where(*only_further).correlate(None))
        return [common & (jobs.c.identity_id == person), common & is_further]

    def _conditions(self, *, is_sqlite: bool) -> Iterator[Condition]:
        if self.status is not None:
            yield jobs.c.status == self.status
        if self.end_user is not None:
            yield jobs.c.end_user == self.end_user
        if model := self.model:
            yield jobs.c.identity_id == model.identity_id
            if model.version:
                yield jobs.c.target["version"].as_string() == model.version
        if is_sqlite:
            for key, value in self.metadata.items():  # SQLite's JSON paths cannot name every key.
                entries = sa.func.json_each(jobs.c.client_metadata).table_valued("key", "value")
                yield sa.exists().where(entries.c["key"] == key, entries.c["value"] == value)
        elif self.metadata:
            yield sa.cast(jobs.c.client_metadata, JSONB).contains(dict(self.metadata))
