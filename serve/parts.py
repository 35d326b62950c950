"""The endpoint's parts, made from its settings: what the API, the dispatcher and the replicas have in common."""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from pathlib import Path

from magicid import backbones, recipe
from magicid.adapters.provenance import Signer
from magicid.errors import RecipeError, StorageError
from magicid.models import locations
from magicid.storage import check_writable
from serve import webhooks
from serve.api.call import Parts
from serve.api.limits import Limits
from serve.api.links import Links
from serve.catalog import Catalog
from serve.database import Database
from serve.readiness import EngineStatus, ReadinessChecks
from serve.records import usage
from serve.records.audit import AuditLog
from serve.records.jobs import JobStore
from serve.records.tenants import TenantStore
from serve.settings import ServeSettings

_RETRY_S = 2.0
_log = logging.getLogger("magicid.serve")


def check(settings: ServeSettings) -> None:
    """Raises a MagicIDError that names the first setting with which a process of the endpoint could not start."""
    loaded = recipe.load(settings.recipe)
    locations.require(loaded.backbone.path)
    Limits(loaded, settings)
    check_writable(settings.clips_location)
    open_signer(settings)
    open_outbox(settings)
    if settings.compiler:
        import torch

        if settings.compiler not in (known := torch.compiler.list_backends()):
            raise RecipeError(f"endpoint setting compiler: torch has no {settings.compiler!r}", f"known: {known}")


def wait_for_database(settings: ServeSettings) -> None:
    """Come back when the database can be used: Ray Serve gives up a process that fails to start three times."""
    waits = False
    while True:
        try:
            open_database(settings.database_url)
        except StorageError as error:
            if not waits:
                _log.error("this process starts when the database is there: %s", error.problem)
            waits = True
            time.sleep(_RETRY_S)
        else:
            return


@functools.cache
def open_database(url: str) -> Database:
    """The database of this process, brought up to date once."""
    database = Database(url)
    database.migrate()
    return database


def open_jobs(settings: ServeSettings) -> JobStore:
    """The records of videos."""
    return JobStore(
        open_database(settings.database_url),
        lease_s=settings.lease_s,
        max_attempts=settings.max_attempts,
        retention_s=settings.retention_s,
        max_queued=settings.max_queued,
    )


def open_tenants(settings: ServeSettings) -> TenantStore:
    """Who may do what."""
    return TenantStore(open_database(settings.database_url))


def open_signer(settings: ServeSettings) -> Signer:
    """The user's certificate where the settings name one, else one made once and kept with the records."""
    if settings.certificate:
        return Signer.from_files(settings.certificate, settings.private_key)
    return Signer.self_made(Path(settings.data) / "certificate")


def open_outbox(settings: ServeSettings) -> Callable[[], object]:
    """What sends the webhooks that are due; nothing without a secret to sign them."""
    if not settings.webhook_secret:
        return lambda: 0
    database, policy = open_database(settings.database_url), webhooks.address_policy(settings)
    return webhooks.WebhookSender(database, settings.webhook_secret, policy=policy).begin


def open_readiness_checks(settings: ServeSettings, engine: Callable[[], EngineStatus]) -> ReadinessChecks:
    """What tells why no videos are made."""
    return ReadinessChecks(open_database(settings.database_url), settings.clips_location, engine)


def open_parts(settings: ServeSettings, engine: Callable[[], EngineStatus] = lambda: EngineStatus(0)) -> Parts:
    """What the API stands on; `engine` tells of the replicas."""
    database, loaded = open_database(settings.database_url), recipe.load(settings.recipe)
    return Parts(
        jobs=open_jobs(settings),
        tenants=TenantStore(database),
        audit=AuditLog(database),
        catalog=Catalog(settings.adapters, settings.base or loaded.name, backbones.base_sha256(loaded)),
        recipe=loaded,
        signer=open_signer(settings),
        links=Links(database),
        usage=functools.partial(usage.read, database),
        engine=engine,
        readiness=open_readiness_checks(settings, engine),
    )
