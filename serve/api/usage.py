"""The routes that report tenants' usage as JSON or CSV."""

from __future__ import annotations

import csv
import io
from datetime import UTC, date, datetime
from typing import Annotated, Literal

from fastapi import APIRouter, Query, Response

from magicid.utils._spreadsheets import as_text
from serve.api.call import Authorized
from serve.api.errors import ApiError
from serve.api.schemas.usage import UsageList
from serve.records.usage import TenantUsage

_DEFAULT_DAYS = 30

StartDate = Annotated[
    date | None, Query(description="The first day in UTC, inclusive. By default, the range covers 30 days.")
]
EndDate = Annotated[date | None, Query(description="The last day in UTC, inclusive. The default is today.")]
_CSV_RESPONSE = {"content": {"text/csv": {"schema": {"type": "string"}}}, "description": "The usage totals."}

router = APIRouter(tags=["usage"])


@router.get("/v1/usage", response_model=UsageList, responses={200: _CSV_RESPONSE})
def read_usage(
    call: Authorized,
    start_date: StartDate = None,
    end_date: EndDate = None,
    format_: Annotated[
        Literal["json", "csv"],
        Query(alias="format", description="The response format. For CSV, generated clients need GET /v1/usage.csv."),
    ] = "json",
) -> Response:
    """Return your tenant's number of completed videos, GPU-seconds used and remaining budget.

    An admin key gets these figures for every tenant.
    """
    last = end_date or datetime.now(UTC).date()
    first = start_date or date.fromordinal(max(1, last.toordinal() - _DEFAULT_DAYS + 1))
    if first > last:
        raise ApiError(400, "invalid_value", "start_date is after end_date: swap them", param="start_date")
    totals = call.context.parts.usage(first, last, call.scope)
    if format_ == "csv":
        name = f"usage-{first}-{last}.csv"
        headers = {"Content-Disposition": f'attachment; filename="{name}"'}
        return Response(_to_csv(totals), headers=headers, media_type="text/csv; charset=utf-8")
    budgets = list(call.context.parts.tenants.budgets(call.scope))
    usage = UsageList(start_date=first, end_date=last, data=totals, budgets=budgets)
    return Response(usage.model_dump_json(), media_type="application/json")


# A generated client parses all of an operation's responses as one media type, so CSV needs its own operation.
@router.get("/v1/usage.csv", response_class=Response, responses={200: _CSV_RESPONSE})
def download_usage(call: Authorized, start_date: StartDate = None, end_date: EndDate = None) -> Response:
    """Return the videos and GPU-seconds of GET /v1/usage as CSV, without the budgets."""
    return read_usage(call, start_date, end_date, "csv")


def _to_csv(totals: list[TenantUsage]) -> str:
    text = io.StringIO(newline="")
    writer = csv.writer(text)
    writer.writerow(["tenant", "videos", "gpu_seconds"])
    for row in totals:
        writer.writerow([as_text(row.tenant), row.videos, f"{row.gpu_seconds:.3f}"])
    return text.getvalue()
