"""Helpers that the enrolment routes share: they look up the caller's enrolled identities and build their responses."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

from fastapi import Path

from magicid.people import permission
from serve.api.call import Call
from serve.api.enrolment_models import Explanation, Identity, IdentityPhoto, IdentityVerification, IdentityVersion
from serve.api.errors import ApiError
from serve.catalog.models import unix_seconds
from serve.catalog.published import READERS, PublishedIdentity
from serve.enrolment import consent, verification
from serve.enrolment.progress import WAIT_REASONS
from serve.enrolment.verification import Verification
from serve.records.attestations import Evidence
from serve.records.enrolment_photos import Photo, digest
from serve.records.enrolment_rows import QUEUED, READY, TRAINING, Enrolment

IdentityId = Annotated[str, Path(description="The identity's `id`, or its `identity`.")]


def require_enabled(call: Call) -> None:
    """Raise ApiError (403) if the operator has not enabled enrolment."""
    if not call.context.settings.enrolment:
        message = "this endpoint does not enrol identities: ask its operator to set enrolment=true"
        raise ApiError(403, "enrolment_disabled", message)


def find(call: Call, requested_id: str) -> Enrolment:
    """Return an enrolment that the caller may access. The id is only looked up. Raises UnknownIdentity."""
    return call.context.parts.enrolments.get(requested_id, call.tenant.name, admin=call.tenant.admin)


def with_current_consent(call: Call, enrolment: Enrolment) -> Enrolment:
    """Return the enrolment with the consent that the run holds now, which an operator may just have changed."""
    refusals = permission.read(call.context.settings.adapters, only=[enrolment.identity_id])
    return consent.refreshed(call.context.parts.enrolments, enrolment, refusals)


def published(call: Call, enrolment: Enrolment) -> PublishedIdentity:
    """Return an identity's versions and aliases from the catalogue's cache."""
    if not enrolment.revision:
        return PublishedIdentity(enrolment.identity_id)
    return call.context.parts.catalog.published.person(enrolment.identity_id, call.tenant)


def describe(call: Call, enrolment: Enrolment, person: PublishedIdentity | None = None) -> Identity:
    """Build the response for one identity. `person` replaces the catalogue's cached versions and aliases."""
    photos = call.context.parts.photos.of(enrolment.identity_id)
    (evidence,) = call.context.parts.enrolments.attestations.evidence([enrolment]).values()
    return _describe(call, enrolment, photos, person or published(call, enrolment), evidence)


def describe_all(call: Call, enrolments: Sequence[Enrolment]) -> list[Identity]:
    """Build the responses for several identities, whose folders are listed concurrently."""
    photos = call.context.parts.photos.of_all([enrolment.identity_id for enrolment in enrolments])
    evidence = call.context.parts.enrolments.attestations.evidence(enrolments)
    with ThreadPoolExecutor(READERS) as pool:
        people = list(pool.map(lambda enrolment: published(call, enrolment), enrolments))
    return [
        _describe(call, each, photos[each.identity_id], person, evidence[each.identity_id])
        for each, person in zip(enrolments, people)
    ]


def describe_verification(state: Verification) -> IdentityVerification:
    """Build the response for a person's verification."""
    return IdentityVerification(
        required=state.required,
        status=state.status,
        attested_at=int(state.attestation.created_at) if state.attestation else None,
        unmatched_photos=state.unmatched_photos,
    )


def _describe(
    call: Call, enrolment: Enrolment, photos: Sequence[Photo], person: PublishedIdentity, evidence: Evidence
) -> Identity:
    model, default = call.context.parts.enrolments.model_name(enrolment), person.choose(None, draw=1.0)
    versions = [
        IdentityVersion(
            version=version.version,
            model=f"{model}@{version.version}",
            release=version.release,
            created_at=unix_seconds(version.created),
            default=version == default,
        )
        for version in person.versions
    ]
    verified = verification.judge(enrolment, photos, evidence)
    # The reconciler has not seen a training that was requested a moment ago.
    reason = enrolment.waiting_for or (verified.wait_reason if enrolment.status == QUEUED else None)
    error = enrolment.error_code
    return Identity(
        id=enrolment.name,
        identity=enrolment.identity_id,
        tenant=enrolment.tenant,
        class_word=enrolment.class_word,
        consent_status=enrolment.consent_status,
        consent=enrolment.consent,
        blocked=enrolment.is_blocked,
        verification=describe_verification(verified),
        status=enrolment.status,
        stage=enrolment.stage,
        progress=enrolment.progress,
        waiting_for=Explanation(code=reason, message=WAIT_REASONS.get(reason, "")) if reason else None,
        created_at=int(enrolment.created_at),
        estimated_finish=_estimated_finish(call, enrolment),
        error=Explanation(code=error, message=enrolment.error_message or "") if error else None,
        revision=enrolment.revision,
        gpu_seconds=enrolment.charged_seconds,
        model=model if versions or enrolment.status == READY else None,
        photos=[IdentityPhoto(name=photo.name, caption=photo.caption or None, bytes=photo.size) for photo in photos],
        photos_changed=enrolment.trained_photos not in (None, digest(photos)),
        versions=versions,
    )


def _estimated_finish(call: Call, enrolment: Enrolment) -> int | None:
    store = call.context.parts.enrolments
    if enrolment.status != TRAINING or enrolment.started_at is None or not (duration_s := store.mean_duration_s()):
        return None
    finish = enrolment.started_at + duration_s
    return int(finish) if finish > store.clock() else None
