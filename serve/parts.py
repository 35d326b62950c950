"""Factory functions that turn the server's settings into the components that the API, dispatcher and replicas use."""

from __future__ import annotations

import functools
import logging
import secrets
from collections.abc import Callable
from pathlib import Path

from magicid import recipe
from magicid.adapters._certificate_chain import RENEW, expiry_warning
from magicid.adapters.certificates import ProvenanceError
from magicid.adapters.provenance import Signer
from magicid.errors import RecipeError, StorageError
from magicid.models import backbones, locations
from magicid.recipe import Recipe
from magicid.storage import check_writable, sha256_json
from magicid.videos._generation.policy_checks import PolicyChecks
from magicid.videos._watermarks import marking_from
from magicid.videos.moderation import labels, policy
from serve import served_run, webhooks
from serve.api.call import Parts
from serve.api.videos.model_limits import Limits
from serve.api.videos.quality import warn_if_default_is_not_judged
from serve.api.videos.signed_links import Links
from serve.catalog import Catalog
from serve.catalog.models import REFRESH_S
from serve.database import Database
from serve.deletion.service import Deleter
from serve.enrolment.photo_check import InProcessPhotoChecks, PhotoChecks
from serve.moderation.checks import ContentChecks, Moderation, probe
from serve.readiness import EngineStatus, ReadinessChecks
from serve.records import signers, usage
from serve.records.audit import AuditLog
from serve.records.enrolment_photos import PhotoStore
from serve.records.enrolments import EnrolmentLimits, EnrolmentStore
from serve.records.jobs import JobStore
from serve.records.rejections import RejectionLog
from serve.records.tenants import TenantStore
from serve.records.webhook_secrets import WebhookSecrets
from serve.settings import ServeSettings


def check(settings: ServeSettings) -> None:
    """Raise a MagicIDError if a setting would prevent one of the server's processes from starting."""
    loaded_recipe = recipe.load(settings.recipe)
    locations.require(loaded_recipe.backbone.path)
    Limits(loaded_recipe, settings)
    warn_if_default_is_not_judged(settings, loaded_recipe)
    check_writable(settings.clips_location)
    if settings.enrolment:
        check_writable(settings.adapters)
    if warning := expiry_warning(open_signer(settings).expires_at):
        logging.getLogger("magicid.serve").warning("%s: %s", warning, RENEW)
    marking_from(settings.watermark, settings.watermarker)
    open_outbox(settings)
    check_moderation(settings)
    served_run.check(open_database(settings.database_url), settings.adapters)
    if settings.compiler:
        import torch

        if settings.compiler not in (backends := torch.compiler.list_backends()):
            raise RecipeError(f"endpoint setting compiler: torch has no {settings.compiler!r}", f"known: {backends}")


def check_moderation(settings: ServeSettings) -> None:
    """Raise a MagicIDError if the moderation policy is invalid, or its models are missing."""
    if settings.moderation:
        for key, rule in labels.rules_by_key(policy.load(settings.moderation)):
            labels.label_indices(rule, labels.folder_of(rule, key))


@functools.cache
def open_database(url: str) -> Database:
    """Return this process's `Database` for a URL. The first call migrates its tables."""
    database = Database(url)
    database.migrate()
    return database


def open_jobs(settings: ServeSettings) -> JobStore:
    """Return the store of video jobs."""
    return JobStore(
        open_database(settings.database_url),
        lease_s=settings.lease_s,
        max_attempts=settings.max_attempts,
        retention_s=settings.retention_s,
        max_queued=settings.max_queued,
    )


def open_tenants(settings: ServeSettings) -> TenantStore:
    """Return the store of tenants, their keys and their grants."""
    return TenantStore(open_database(settings.database_url))


def open_enrolments(settings: ServeSettings, loaded_recipe: Recipe) -> tuple[EnrolmentStore, PhotoStore]:
    """Return the stores of enrolled identities and of their photos."""
    database = open_database(settings.database_url)
    photo_limits = loaded_recipe.identities
    limits = EnrolmentLimits(settings.max_identities, settings.max_trainings, photo_limits.min_photos)
    store = EnrolmentStore(database, served_run.base_name(settings, loaded_recipe), limits)
    return store, PhotoStore(database, photo_limits.max_photos)


def open_deleter(settings: ServeSettings, loaded_recipe: Recipe, tenants: TenantStore) -> Deleter:
    """Return the deletion service. It shares the tenant store, so that it clears the caller's key cache."""
    database = open_database(settings.database_url)
    enrolments, photos = open_enrolments(settings, loaded_recipe)
    return Deleter(settings, database, open_jobs(settings), tenants, enrolments, photos, REFRESH_S)


def open_signer(settings: ServeSettings) -> Signer:
    """Return the signer of the videos' provenance metadata.

    It uses the configured certificate if there is one, and otherwise a self-signed certificate in the `data` folder.
    """
    if settings.certificate:
        return Signer.from_files(settings.certificate, settings.private_key, settings.timestamp_url)
    return Signer.self_made(Path(settings.data) / "certificate", settings.timestamp_url)


def open_recorded_signer(settings: ServeSettings) -> Signer:
    """Return the signer of a process that signs, after recording its certificate as the endpoint's own."""
    signer = open_signer(settings)
    signers.record(open_database(settings.database_url), signer.chain)
    return signer


def open_outbox(settings: ServeSettings) -> Callable[[], object]:
    """Return a function that starts sending the webhooks that are due. Warn if several tenants share their secret."""
    database = open_database(settings.database_url)
    sender = webhooks.WebhookSender(database, settings.webhook_secret or None, policy=webhooks.address_policy(settings))
    if settings.webhook_secret and (warning := WebhookSecrets(database).sharing_warning()):
        logging.getLogger("magicid.serve").warning("%s: %s", *warning)
    return sender.start_sending


def open_moderation(settings: ServeSettings, checks: ContentChecks | None = None) -> Moderation | None:
    """Return the endpoint's moderation, or None if it is off. Without `checks`, content is checked in this process."""
    if not settings.moderation:
        return None
    checks = checks or PolicyChecks(settings.moderation, recipe.load(settings.recipe).identities)
    try:
        policy_sha256 = sha256_json(policy.load(settings.moderation).model_dump(exclude={"text"}))
    except RecipeError, StorageError:  # The checks may run on another node. No stored result is trusted then.
        policy_sha256 = secrets.token_hex(32)
    return Moderation(checks, RejectionLog(open_database(settings.database_url)), policy_sha256=policy_sha256)


def open_readiness_checks(
    settings: ServeSettings, engine: Callable[[], EngineStatus], moderation: Moderation | None = None
) -> ReadinessChecks:
    """Return the readiness checks of the database, the clip storage, signing, moderation and the engine replicas."""
    database = open_database(settings.database_url)
    passed: set[str] = set()
    try:
        signer = open_signer(settings)
    except ProvenanceError:  # The dispatcher's node needs no certificate. On other nodes, the node check reports this.
        signer = None
    return ReadinessChecks(
        database,
        settings.clips_location,
        engine,
        lambda: probe(moderation.checks, passed) if moderation else None,
        signer,
    )


def open_parts(
    settings: ServeSettings,
    engine: Callable[[], EngineStatus] = lambda: EngineStatus(0),
    photo_checks: PhotoChecks | None = None,
    content_checks: ContentChecks | None = None,
    *,
    has_video_model: bool = True,
) -> Parts:
    """Build the components that the HTTP API depends on.

    Args:
        engine: Returns the status of the engine replicas.
        photo_checks: Checks uploaded photos. By default, they are checked in this process.
        content_checks: Applies the moderation policy, if there is one. By default, that happens in this process.
        has_video_model: Whether the video model's files are here. Without them, the adapters of any model are listed.
    """
    database = open_database(settings.database_url)
    loaded_recipe = recipe.load(settings.recipe)
    if has_video_model:
        warn_if_default_is_not_judged(settings, loaded_recipe)
    enrolments, photos = open_enrolments(settings, loaded_recipe)
    moderation = open_moderation(settings, content_checks)
    tenants = TenantStore(database)
    base = served_run.base_name(settings, loaded_recipe)
    base_sha256 = backbones.base_sha256(loaded_recipe) if has_video_model else ""
    return Parts(
        jobs=open_jobs(settings),
        tenants=tenants,
        audit=AuditLog(database),
        catalog=Catalog(settings.adapters, base, base_sha256, is_enrolled=enrolments.is_known),
        recipe=loaded_recipe,
        signer=open_recorded_signer(settings),
        links=Links(database),
        usage=functools.partial(usage.read, database),
        engine=engine,
        readiness=open_readiness_checks(settings, engine, moderation),
        enrolments=enrolments,
        photos=photos,
        photo_checks=photo_checks or InProcessPhotoChecks(loaded_recipe),
        deleter=open_deleter(settings, loaded_recipe, tenants),
        moderation=moderation,
    )
