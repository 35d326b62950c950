"""Applies the moderation policy to prompts, captions, photos, stills and test clips. Without a policy, all are allowed.

Stills are images that a person's adapter generated during its training, and test clips are its evaluation clips.

Every check can raise `serve.slow_work.Overloaded`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable
from functools import partial
from typing import Literal

import numpy as np
from fastapi.concurrency import run_in_threadpool

from magicid.errors import ModerationUnavailable
from magicid.videos._generation.policy_checks import PhotoFinding
from magicid.videos.moderation.turns import on_behalf_of
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.enrolment.photo_check import PhotoVerdict, build_rejection
from serve.moderation.checks import Moderation
from serve.records.rejections import Stage
from serve.schema import MODERATION_BLOCKED

TIMEOUT_S = 25.0  # This is shorter than the time that gateways usually allow.
_RETRY_S = 5.0
_MAX_KEPT_VERDICTS = 10_000
_CHARACTERS_PER_COST = 150  # This many characters take about as long again as a very short text.
_log = logging.getLogger("magicid.serve")


async def check_field(
    call: Call, field: Literal["prompt", "class_word"], text: str, subject: str, user: str | None = None
) -> None:
    """Raise ApiError if the policy rejects the text of a request's field (400), or cannot check it (503).

    `subject` and `user` go into the audit log if the text is rejected.
    """
    moderation = call.context.parts.moderation
    if moderation and (category := await _run(call, moderation.checks.check_text, text)):
        await _record(call, moderation, field, category, subject, user)
        message = f"the {field} was rejected by this endpoint's moderation policy, as {category}: change the {field}"
        details = {"stage": field, "category": category}
        raise ApiError(400, "moderation_blocked", message, param=field, details=details)


async def moderate_upload(call: Call, identity_id: str, data: bytes, caption: str = "") -> PhotoVerdict | None:
    """Return the verdict that rejects an upload, or None if the policy allows its photo and caption.

    Raises:
        ApiError: 503 if the upload cannot be checked.
    """
    moderation = call.context.parts.moderation
    if moderation is None:
        return None
    stage: Stage = "caption"
    category = await _run(call, moderation.checks.check_text, caption) if caption else None
    if not category:
        finding = await _run(call, moderation.checks.check_photo, data)
        if finding.decoding_error:
            return build_rejection(finding.decoding_error, data)
        stage = "photo"
        category = finding.category
    if not category:
        return None
    await _record(call, moderation, stage, category, identity_id)
    message = f"This {stage} is not allowed by the content policy. Use a different {stage}."
    return PhotoVerdict(False, MODERATION_BLOCKED, message, stage=stage, category=category)


async def allows_still(call: Call, data: bytes) -> bool:
    """Return whether the policy allows a still's JPEG. Raises ApiError (503) if it cannot be checked.

    The verdict is kept, so that reloading a page does not use up a service's quota.
    """
    moderation = call.context.parts.moderation
    if moderation is None:
        return True
    verdicts = moderation.allowed_stills
    key = hashlib.sha256(data).digest()
    if key not in verdicts:
        _keep(verdicts, key, await _run(call, moderation.checks.check_photo, data) == PhotoFinding())
    return verdicts[key]


async def moderate_test_clip(
    call: Call, moderation: Moderation, identity_id: str, frames_FHWC: np.ndarray
) -> str | None:
    """Return the category for which one of a test clip's frames is blocked, or None. Raises ApiError (503)."""
    if category := await _run(call, moderation.checks.check_frames, frames_FHWC):
        await _record(call, moderation, "clip", category, identity_id)
    return category


def _keep[Result](verdicts: dict[bytes, Result], key: bytes, verdict: Result) -> None:
    verdicts[key] = verdict
    if len(verdicts) > _MAX_KEPT_VERDICTS:
        del verdicts[next(iter(verdicts))]


async def _run[Content: (str, bytes, np.ndarray), Result](
    call: Call, check: Callable[[Content], Result], content: Content
) -> Result:
    queues = call.context.queues
    tenant = call.tenant.name
    if isinstance(content, str):
        queue = queues.text_moderation
        cost = 1 + len(content) / _CHARACTERS_PER_COST
    else:
        queue = queues.image_moderation
        cost = 1.0
    outage_s = 2 * TIMEOUT_S  # This counts from the check's start, so waiting in the queue never cuts a check short.
    result = await queue.start(tenant, partial(on_behalf_of(tenant, outage_s)(check), content), TIMEOUT_S, cost)
    try:
        return await asyncio.wait_for(result, outage_s)
    except (ModerationUnavailable, TimeoutError) as error:
        _log.warning("moderation is unavailable: %s", str(error) or f"no result within {outage_s:g} s")
        call.context.parts.readiness.suspect_moderation()
        raise ApiError(503, "unavailable", "moderation is unavailable: retry later", retry_after_s=_RETRY_S) from None


async def _record(
    call: Call, moderation: Moderation, stage: Stage, category: str, subject: str, user: str | None = None
) -> None:
    await run_in_threadpool(
        moderation.rejections.record,
        stage,
        category,
        tenant=call.tenant.name,
        request_id=call.request_id,
        subject=subject,
        user=user,
        signed_on_user=call.signed_on_user,
    )
