"""Checks a request for videos, and resolves it to their adapters and complete parameters."""

from __future__ import annotations

from collections.abc import Sequence

from magicid.clips.prompts import TOKEN
from magicid.errors import BackboneError
from magicid.models import locations
from magicid.runs.directory import Run, identity_uri
from magicid.videos._generation.class_words import fill_in
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos import sources
from serve.api.videos.adapters import class_word, class_words_of_people
from serve.schema import ScaledTarget, VideoRequest


def validate(call: Call, body: CreateVideo) -> tuple[list[ScaledTarget], list[VideoRequest]]:
    """Check a request, and return its adapters and its `n` complete videos. Raises ApiError or MagicIDError."""
    body, chosen, source = sources.resolve(call, body)
    takes = call.context.limits.requests(_fill_class_words(call, body, chosen), chosen[0].scale, source)
    _check_takes(call, body.n)
    if body.people:
        _check_detector(call)
    if body.require_verified:
        _check_verifiable(call, chosen, len(body.named_people))
    call.check_webhook(body.webhook_url)
    return chosen, takes


def _fill_class_words(call: Call, body: CreateVideo, chosen: list[ScaledTarget]) -> CreateVideo:
    """Return a copy of the body in which `{class_word}` in the prompts is replaced by the person's noun, such as "man".

    Training prompts are filled in the same way. With several people, the first placeholder gets the first person's
    noun, the second placeholder gets the second person's noun, and so on.
    """
    texts = {"prompt": body.prompt, "negative_prompt": body.negative_prompt}
    templates = {field: text for field, text in texts.items() if text and TOKEN in text}
    if not templates:
        return body
    words = class_words_of_people(call, body.people, chosen) if body.people else [class_word(call, chosen)]
    recipe = call.context.parts.recipe
    return body.model_copy(update={field: fill_in(recipe, text, words) for field, text in templates.items()})


def _check_takes(call: Call, count: int) -> None:
    """Reject a request for more videos (`n`) than the queue limits could ever allow.

    The status is 400 instead of 429, because a retry cannot succeed.
    """
    limit = min(call.tenant.max_open, call.context.settings.max_queued)
    if count > limit:
        message = f"n exceeds the limit of {limit} videos that this key may have queued or running: request fewer"
        raise ApiError(400, "invalid_value", message, param="n")


def _check_detector(call: Call) -> None:
    """Reject a request that uses `people` if the face detector is not installed. The detector locates each person."""
    folder = call.context.parts.recipe.rewards.identity
    try:
        if not locations.is_remote(folder):  # replicas download remote models themselves
            locations.resolve(folder)
    except BackboneError:
        message = (
            "`people` is unavailable on this server because the face detector is missing: ask the operator to run "
            "`magicid models fetch`"
        )
        raise ApiError(400, "invalid_value", message, param="people") from None


def _check_verifiable(call: Call, chosen: Sequence[ScaledTarget], people: int) -> None:
    """Reject a request with `require_verified` if its faces cannot be verified, before any GPU time is spent."""
    if call.context.parts.recipe.evaluation.same_person is None:
        message = "is unavailable on this server: the operator must set the threshold evaluation.verified"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    run = Run(call.context.settings.adapters)
    names = [adapter.target.identity_id for adapter in chosen]
    have_photos = [bool(name and run.has(identity_uri(name))) for name in (names[:people] or names)]
    if not people and sum(have_photos) > 1:
        message = "cannot verify a blend of several people: name one person, or use the people field"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
    if not (all if people else any)(have_photos):
        message = "works only for people who were trained here, because it compares the clip with their photos"
        raise ApiError(400, "invalid_value", f"require_verified {message}", param="require_verified")
