"""What every route is given: who calls, and the parts that the API stands on."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any

import sqlalchemy as sa
from fastapi import Depends, Path, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer

from magicid.adapters.provenance import Signer
from magicid.recipe import Recipe
from serve.api.errors import ApiError
from serve.api.limits import Limits
from serve.api.links import Links
from serve.api.models import Video
from serve.catalog import Catalog
from serve.clips import Clips
from serve.readiness import EngineStatus, ReadinessChecks
from serve.records.audit import AuditLog
from serve.records.jobs import JobStore
from serve.records.tenants import Tenant, TenantStore
from serve.records.usage import TenantUsage
from serve.schema import COMPLETED, QUEUED, Job
from serve.settings import ServeSettings

VideoId = Annotated[str, Path(description="`id` of a video")]


@dataclass(frozen=True)
class Parts:
    """What the API stands on.

    Attributes:
        signer: signs the pictures of videos.
        links: makes links to videos' content.
        usage: what a tenant (None: all) has had from one day to another.
        engine: tells of the engine's replicas.
        readiness: tells what is in the way of videos.
    """

    jobs: JobStore
    tenants: TenantStore
    audit: AuditLog
    catalog: Catalog
    recipe: Recipe
    signer: Signer
    links: Links
    usage: Callable[[date, date, str | None], list[TenantUsage]]
    engine: Callable[[], EngineStatus]
    readiness: ReadinessChecks


class Context:
    """The parts and what is made of them once, kept as `app.state.context`."""

    def __init__(self, settings: ServeSettings, parts: Parts) -> None:
        self.settings, self.parts = settings, parts
        self.base = settings.base or parts.recipe.name
        self.limits = Limits(parts.recipe, settings)
        self.clips = Clips(settings.clips_location, parts.signer)


@dataclass(frozen=True)
class Call:
    """One authenticated request.

    Attributes:
        address: of the endpoint, as the client reaches it.
    """

    context: Context
    tenant: Tenant
    request_id: str
    address: str

    @property
    def jobs(self) -> JobStore:
        """The records."""
        return self.context.parts.jobs

    @property
    def scope(self) -> str | None:
        """Whose videos this key sees: an admin's sees everybody's."""
        return None if self.tenant.admin else self.tenant.name

    def tenant_named(self, name: str) -> str:
        """A tenant that the caller asks about. Raises ApiError (403): not the caller, who is no admin."""
        if name != self.tenant.name and not self.tenant.admin:
            raise ApiError(
                403, "not_an_admin", "only an admin's key may name another tenant: leave it out", param="tenant"
            )
        return name

    def video(self, job: Job, queue_position: int | None = None) -> Video:
        """A record as it is answered; its place in the queue is looked up where it is not given."""
        if queue_position is None and job.status == QUEUED:
            queue_position = self.jobs.queue_position(job)
        link = None
        if job.status == COMPLETED:
            link = f"{self.address}/v1/videos/{job.id}/content?{self.context.parts.links.query(job.id, self.tenant)}"
        tenant = job.tenant if self.tenant.admin else None
        takes = self.jobs.sibling_takes(job)
        return Video.of(job, queue_position, other_takes=takes, content_url=link, tenant=tenant)

    def note(self, action: str, subject: str, connection: sa.Connection | None = None, /, **detail: Any) -> None:
        """Write to the audit log, in the transaction of `connection` where one is given."""
        who = {"tenant": self.tenant.name, "request_id": self.request_id}
        self.context.parts.audit.write(action, subject=subject, detail=detail, connection=connection, **who)


Bearer = Annotated[HTTPAuthorizationCredentials | None, Depends(HTTPBearer(auto_error=False))]


def authorize(request: Request, given: Bearer) -> Call:
    """Who calls, within their rate. Raises ApiError: 401, 429."""
    context: Context = request.app.state.context
    tenant = context.parts.tenants.authenticate(given.credentials) if given else None
    if tenant is None:
        message = "this needs a valid key: send it as `Authorization: Bearer KEY`"
        raise ApiError(401, "invalid_api_key", message, headers={"WWW-Authenticate": "Bearer"})
    count(request, tenant)
    address = context.settings.public_url or str(request.base_url)
    return Call(context, tenant, request.state.request_id, address.rstrip("/"))


def count(request: Request, tenant: Tenant) -> None:
    """Note whose request this is, and count it against their rate. Raises ApiError (429)."""
    context: Context = request.app.state.context
    request.state.tenant = tenant.name
    wait_s = context.parts.tenants.count_request(tenant)
    most, left = tenant.requests_per_minute, context.parts.tenants.remaining(tenant)
    request.state.headers = {  # as the `openai` client's own service tells them
        "x-ratelimit-limit-requests": f"{most}",
        "x-ratelimit-remaining-requests": f"{left}",
        "x-ratelimit-reset-requests": f"{math.ceil(60 * (most - left) / most)}s",
    }
    if wait_s > 0:
        message = f"more than {tenant.requests_per_minute} requests per minute with this key"
        raise ApiError(429, "rate_limit_exceeded", message, retry_after_s=wait_s)


Authorized = Annotated[Call, Depends(authorize)]
