"""Finds the videos that are deleted together with a photo or a video (a cascade), both by a DELETE and by a restore.

A video contains the photo that it animates and the chain of videos that it continues, which are its *lineage*. A
cascade deletes the videos that contain the item, unless they have failed or were created later. An item's *key* is the
hash that identifies it, and a `Job` is the row of one video.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import sqlalchemy as sa

from serve.records import lineages
from serve.records.deletion.record import contained_keys
from serve.records.job_rows import BY_AGE, HAS_SOURCE, fetch_rows, to_job
from serve.schema import FAILED, Job
from serve.tables import jobs


def cause_of(connection: sa.Connection, job: Job, cascades: Mapping[str, float]) -> str | None:
    """Return the key of the item whose cascade deletes a video, if any, given each cascade's Unix time by that key."""
    keys = [] if job.status == FAILED else contained_keys(job, lineages.video_lineage(connection, job))
    return next((key for key in keys if key in cascades and job.created_at <= cascades[key]), None)


def find_videos(connection: sa.Connection, key: str, identity_id: str | None, part: str) -> list[Job]:
    """Return all tenants' videos that a cascade of the item with this key would delete now, oldest first.

    Args:
        identity_id: The identity of the first adapter, which is the same along a chain.
        part: The photo's SHA-256 or the video's id. Like `identity_id`, it only narrows the search.
    """
    may_match = sa.or_(jobs.c.lineage.is_(None), sa.cast(jobs.c.lineage, sa.Text).contains(part, autoescape=True))
    query = sa.select(jobs).where(jobs.c.identity_id == identity_id, HAS_SOURCE, may_match).order_by(*BY_AGE)
    return [job for job in map(to_job, fetch_rows(connection, query)) if cause_of(connection, job, {key: math.inf})]
