"""Track each tenant's monthly budget of GPU-seconds, and check whether new videos and trainings fit into it.

Months are in UTC. GPU time that was already used is measured. Each queued or running video or training also reserves an
estimate of the time that it still needs. A video's estimate assumes that it generates its maximum number of candidate
clips, and a training's estimate is the mean of the most recent trainings.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Literal

import sqlalchemy as sa
from pydantic import BaseModel, Field, TypeAdapter

from serve.records import enrolment_rows
from serve.records.job_limits import CapacityError, seconds_until_capacity
from serve.schema import OPEN, VideoRequest
from serve.tables import enrolments, jobs, tenants, usage

_REQUEST = TypeAdapter(VideoRequest)
_TRAINING_RETRY_S = 60.0


class TenantBudget(BaseModel):
    """The GPU time that a tenant may still use this month."""

    object: Literal["budget"] = Field("budget", description="The object type, always `budget`.")
    tenant: str = Field(description="The tenant's name.")
    gpu_seconds_per_month: float = Field(description="The tenant's budget per calendar month, in GPU-seconds.")
    gpu_seconds_left: float = Field(description="GPU-seconds left this month, less the estimate for unfinished work.")
    renewed_on: date = Field(description="The first day of the next month, in UTC.")


class BudgetSpent(CapacityError):
    """The requested videos or the requested training do not fit into the tenant's budget."""

    code = "budget_spent"


@dataclass(frozen=True)
class _Rate:
    """The average GPU time of earlier videos, from which the cost of new videos is estimated.

    Attributes:
        seconds: GPU-seconds per unit of work or per clip, depending on `is_per_work`.
        is_per_work: True if the unit is `VideoRequest.work`. False if the earlier videos did not
            record their work, in which case the unit is one clip.
    """

    seconds: float
    is_per_work: bool

    def estimate(self, request: VideoRequest) -> float:
        """Estimate a video's GPU-seconds, assuming that it generates its maximum number of candidate clips."""
        return request.candidates * self.seconds * (request.work if self.is_per_work else 1)


@dataclass(frozen=True)
class _Account:
    """A tenant's used and reserved GPU time in the current month.

    Attributes:
        used: GPU-seconds so far, including those of running videos.
        reserved: Estimated GPU-seconds that the queued and running videos and trainings still need.
        rate: The average GPU time of earlier videos. None until the endpoint has completed its first video.
    """

    used: float
    reserved: float
    has_open_videos: bool
    has_open_trainings: bool
    rate: _Rate | None


def read_budget(connection: sa.Connection, tenant: str, per_month: float, now: float) -> TenantBudget:
    """Return how much of the tenant's monthly `per_month` GPU-seconds is left at `now`, given in Unix seconds."""
    today = datetime.fromtimestamp(now, UTC).date()
    account = _read_account(connection, tenant, today)
    left = max(0.0, per_month - account.used - account.reserved)
    return TenantBudget(
        tenant=tenant, gpu_seconds_per_month=per_month, gpu_seconds_left=left, renewed_on=_next_month(today)
    )


def check_budget(
    connection: sa.Connection,
    tenant: str,
    per_month: float,
    requests: Sequence[VideoRequest],
    *,
    now: float,
    longest_s: float,
) -> None:
    """Check that all the videos of one request fit into the tenant's monthly GPU budget.

    Costs are only estimates, so a request for a single clip is accepted if any budget is left and the tenant has no
    unfinished video or training. Until the endpoint has completed a video, there is no estimate at all. A request is
    then accepted only if the tenant has no unfinished video.

    Args:
        per_month: The tenant's budget in GPU-seconds.
        longest_s: The maximum Retry-After, in seconds, for a request that is rejected only because unfinished videos
            have reserved the remaining budget.

    Raises:
        BudgetSpent: The videos do not fit.
    """
    if math.isinf(per_month):
        return
    today = datetime.fromtimestamp(now, UTC).date()
    account = _read_account(connection, tenant, today)
    left = per_month - account.used
    needed = sum(map(account.rate.estimate, requests)) if account.rate else 0.0
    is_single_clip = sum(request.candidates for request in requests) == 1
    if left <= 0 or (needed > left and not is_single_clip):
        raise _spent(left, per_month, needed, now, "request fewer videos or candidates, or wait")
    is_reserved = (account.has_open_videos or account.has_open_trainings) and account.reserved + needed > left
    if is_reserved or (account.has_open_videos and account.rate is None):
        work = "videos and trainings" if account.has_open_trainings else "videos"
        problem = f"{left:g} GPU-seconds are left this month, and your open {work} may need them"
        raise BudgetSpent(problem, seconds_until_capacity(connection, 1, now, longest_s))


def check_training_budget(connection: sa.Connection, tenant: str, now: float) -> None:
    """Check that one more training fits into the tenant's monthly GPU budget.

    Until the endpoint has completed a training, there is no estimate. A training is then accepted if any budget is left
    and the tenant has no unfinished training.

    Raises:
        BudgetSpent: The training does not fit.
    """
    per_month = connection.execute(sa.select(tenants.c.gpu_seconds_per_month).where(tenants.c.name == tenant)).scalar()
    if per_month is None:
        return
    account = _read_account(connection, tenant, datetime.fromtimestamp(now, UTC).date())
    left = per_month - account.used
    needed = enrolment_rows.recent_mean(connection, enrolment_rows.REVISION_SECONDS)
    if left <= 0 or (needed or 0.0) > left:
        raise _spent(left, per_month, needed or 0.0, now, "ask for a larger budget, or wait")
    if account.has_open_trainings if needed is None else account.reserved + needed > left:
        problem = f"{left:g} GPU-seconds are left this month, and your unfinished videos and trainings may need them"
        raise BudgetSpent(problem, _TRAINING_RETRY_S)


def _spent(left: float, per_month: float, needed: float, now: float, alternative: str) -> BudgetSpent:
    """Build the error for a request that cannot fit before the next month. `alternative` applies if budget is left."""
    renewed_on = _next_month(datetime.fromtimestamp(now, UTC).date())
    problem = f"{max(0.0, left):g} of your {per_month:g} GPU-seconds a month are left"
    action = f"the next month begins on {renewed_on} (UTC)"
    if left > 0:
        problem += f", and this request may need {math.ceil(needed)}"
        action = f"{alternative}: {action}"
    return BudgetSpent(problem, datetime.combine(renewed_on, time(), UTC).timestamp() - now, action)


def _read_account(connection: sa.Connection, tenant: str, today: date) -> _Account:
    this_month = (usage.c.tenant == tenant, usage.c.day >= today.replace(day=1))
    total = sa.func.sum(usage.c.gpu_seconds + usage.c.training_seconds)
    used = connection.execute(sa.select(total).where(*this_month)).scalar() or 0.0
    query = sa.select(jobs.c.request, jobs.c.progress).where(jobs.c.tenant == tenant, jobs.c.status.in_(OPEN))
    open_videos = connection.execute(query).all()
    rate = _measure_rate(connection, tenant)
    reserved = 0.0
    if rate is not None:
        for request, progress in open_videos:
            reserved += rate.estimate(_REQUEST.validate_python(request)) * (100 - progress) / 100
    is_open = (enrolments.c.tenant == tenant, enrolments.c.status.in_(enrolment_rows.OPEN))
    open_trainings = connection.execute(sa.select(enrolment_rows.REVISION_SECONDS).where(*is_open)).scalars().all()
    if open_trainings and (mean := enrolment_rows.recent_mean(connection, enrolment_rows.REVISION_SECONDS)):
        reserved += sum(max(0.0, mean - seconds) for seconds in open_trainings)
    return _Account(float(used), reserved, bool(open_videos), bool(open_trainings), rate)


def _measure_rate(connection: sa.Connection, tenant: str) -> _Rate | None:
    """Return the average GPU time of the tenant's completed videos.

    If the tenant has none, the videos of all tenants are used. Return None if no video has been completed yet.
    """
    for amount in (usage.c.work, usage.c.videos):
        totals = sa.select(sa.func.sum(usage.c.gpu_seconds), sa.func.sum(amount)).where(amount > 0)
        for query in (totals.where(usage.c.tenant == tenant), totals):
            seconds, total = connection.execute(query).one()
            if total:
                return _Rate(seconds / float(total), is_per_work=amount is usage.c.work)
    return None


def _next_month(today: date) -> date:
    return (today.replace(day=1) + timedelta(days=31)).replace(day=1)
