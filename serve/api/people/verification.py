"""The route with which the operator's identity provider attests an enrolled person."""

from __future__ import annotations

from typing import Annotated, Literal

import sqlalchemy as sa
from fastapi import APIRouter, Depends, Path, Query, Request
from fastapi.concurrency import run_in_threadpool

from magicid.people import enrolment_queue
from magicid.people.lists.rows import LONGEST_TEXT
from magicid.runs.directory import Run
from serve.api import moderation
from serve.api.call import Call, authorize_any_key
from serve.api.errors import ApiError
from serve.api.people import enrolment_lookup
from serve.api.photos import photo_body
from serve.api.photos.upload_routes import check_photo, stored_file
from serve.api.schemas.enrolment import AttestationResult
from serve.api.schemas.texts import PlainText
from serve.enrolment import verification
from serve.records.attestations import Attestation
from serve.records.enrolment_rows import Enrolment
from serve.records.enrolments import check_consent

router = APIRouter(tags=["identities"])


@router.put("/v1/identities/{identity_id}/verification", openapi_extra=photo_body.openapi_body("SelfieForm", {}))
async def attest_identity(
    call: Annotated[Call, Depends(authorize_any_key)],
    request: Request,
    identity_id: Annotated[str, Path(description="The identity's `identity`, which starts with `enrolled-`.")],
    adult: Annotated[Literal["true"], Query(description="Your statement that the person in the selfie is an adult.")],
    reference: Annotated[
        PlainText,
        Query(
            pattern=r"\S", max_length=LONGEST_TEXT, description="Your reference to the evidence, such as a check's id."
        ),
    ],
) -> AttestationResult:
    """Attest that the person in a live selfie is an adult. The selfie is sent like a photo.

    This requires a verifier key. The selfie is compared with the identity's photos now and whenever they change, and it
    replaces an earlier one. An unusable selfie also has the status 200: `accepted` is false, and nothing changes.
    """
    enrolment = await run_in_threadpool(prepare_attestation, call, identity_id)
    data, _ = await photo_body.read_photo(request, {})
    verdict = await moderation.moderate_upload(call, enrolment.identity_id, data)
    verdict = verdict or await check_photo(call, data, [])
    if verdict.accepted:
        await run_in_threadpool(_store, call, enrolment.identity_id, reference.strip(), data, verdict.fingerprint)
    parts = call.context.parts
    current = await run_in_threadpool(
        lambda: verification.read(parts.enrolments, enrolment, parts.photos.of(enrolment.identity_id))
    )
    return AttestationResult(
        accepted=verdict.accepted,
        code=verdict.code or None,
        message=verdict.message or None,
        stage=verdict.stage,
        category=verdict.category,
        verification=enrolment_lookup.describe_verification(current),
    )


def prepare_attestation(call: Call, requested_id: str) -> Enrolment:
    """Check that the caller may attest this identity now, and return its enrolment.

    Raises:
        ApiError: Enrolment is disabled, or the key is not a verifier's.
        EnrolmentError: The identity is unknown, blocked or without consent.
    """
    enrolment_lookup.require_enabled(call)
    tenant = call.tenant
    enrolment = call.context.parts.enrolments.get(requested_id, tenant.name, admin=tenant.admin or tenant.verifier)
    if not tenant.verifier:
        raise ApiError(403, "not_a_verifier", "only the operator's verifier key may attest a person")
    enrolment = enrolment_lookup.with_current_consent(call, enrolment)
    check_consent(enrolment)
    return enrolment


def _store(call: Call, identity_id: str, reference: str, data: bytes, fingerprint: str) -> None:
    """Write the selfie's file and then the attestation, and remove the selfie that it replaces."""
    settings = call.context.settings
    parts = call.context.parts
    run = Run(settings.adapters)
    uri = f"{enrolment_queue.new_upload_uri(identity_id)}.selfie"
    min_similarity = settings.selfie_similarity or parts.recipe.identities.outlier_similarity
    attestation = Attestation(call.tenant.name, reference, uri, fingerprint, min_similarity, parts.enrolments.clock())

    def audit(connection: sa.Connection, current: Enrolment) -> None:
        check_consent(current)  # A deletion may have started while the selfie was being checked.
        call.audit_log("identity.verify", identity_id, connection, reference=reference)

    with stored_file(run, identity_id, uri, data):
        replaced = parts.enrolments.attestations.put(identity_id, attestation, audit)
    if replaced:
        parts.deleter.remove_upload(replaced)
