"""Decide from a request's headers and path whether the endpoint reads an uploaded photo or video."""

from __future__ import annotations

import re

from fastapi import Request
from fastapi.security import HTTPBearer
from starlette.concurrency import run_in_threadpool
from starlette.types import Scope

from serve.api import storage_lane
from serve.api.call import Context, authenticate, enforce_rate_limit, open_call
from serve.api.errors import ApiError, from_exception
from serve.api.people.verification import prepare_attestation
from serve.api.photos.selfie_video import prepare_video
from serve.api.photos.upload_routes import NAME_PATTERN, prepare_upload
from serve.middleware.uploads import UPLOAD_PATH, Allowance
from serve.records.enrolment_rows import EnrolmentError
from serve.records.tenants import Tenant
from serve.slow_work import Overloaded


async def allow_upload(scope: Scope) -> Allowance:
    """Return the caller's allowance for one upload. The route counts an allowed request toward the rate limit.

    Raises:
        ApiError: The key is invalid (401), `Content-Length` exceeds the setting for its kind (413), the rate limit
            is reached (429), or the identity cannot take this upload. The body is then not read.
    """
    request = Request(scope)
    try:
        bearer = await HTTPBearer(auto_error=False)(request)
        tenant = await run_in_threadpool(authenticate, request.app.state.context, bearer)
        await storage_lane.enter(tenant.name)
        return await run_in_threadpool(_allow, request, tenant)
    except (ApiError, EnrolmentError, Overloaded) as error:
        api_error = from_exception(error)
        # The connection stays open if the declared size is within the limit, because many clients miss a response
        # when it closes during an upload.
        if api_error.status in (401, 413) or "content-length" not in request.headers:
            api_error.headers["Connection"] = "close"
        raise api_error from None


def _allow(request: Request, tenant: Tenant) -> Allowance:
    context: Context = request.app.state.context
    ((requested_id, name, video),) = UPLOAD_PATH.findall(request.scope["path"])
    limit = context.settings.max_video_bytes if video else context.settings.max_photo_bytes
    allowance = Allowance(tenant.name, limit, is_video=bool(video))
    if int(request.headers.get("content-length", "0")[:20]) > limit:
        raise ApiError(413, "body_too_large", f"the body is larger than {limit} bytes: {allowance.size_advice}")
    if context.parts.tenants.remaining(tenant) < 1:
        enforce_rate_limit(request, tenant)
    call = open_call(request, tenant)
    try:
        if video:
            call.reject_verifier()
            prepare_video(call, requested_id)
        elif not name:
            prepare_attestation(call, requested_id)
        elif re.fullmatch(NAME_PATTERN, name):  # The route rejects any other name, which a database may not accept.
            call.reject_verifier()
            prepare_upload(call, requested_id, name)
    except ApiError, EnrolmentError:
        enforce_rate_limit(request, tenant)  # The route will not see this request.
        raise
    return allowance
