"""The body that reports the tenants' usage."""

from __future__ import annotations

from datetime import date
from typing import Literal

from pydantic import BaseModel, Field

from serve.api.schemas.fields import constant
from serve.records.budget import TenantBudget
from serve.records.usage import TenantUsage


class UsageList(BaseModel):
    """Usage totals over a range of days. An admin key gets every tenant's totals, and other keys get only their own."""

    object: Literal["list"] = constant("list")
    start_date: date = Field(description="The first day of the range in UTC, inclusive.")
    end_date: date = Field(description="The last day of the range in UTC, inclusive.")
    data: list[TenantUsage] = Field(description="The totals of each tenant over the range.")
    budgets: list[TenantBudget] = Field(
        description="The current month's budget of each tenant that has one, regardless of the requested range."
    )
