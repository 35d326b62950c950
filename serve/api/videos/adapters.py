"""Determine which adapters a video uses from the request's `model`, `people` and `lora` fields.

An adapter is the LoRA of a person or a style. `people` places several people side by side, and may include *strangers*,
whom the base model draws without an adapter.
"""

from __future__ import annotations

import random

from magicid.videos._generation.class_words import CLASS_WORD
from serve.api.call import Call
from serve.api.errors import ApiError
from serve.api.people import own_ids
from serve.api.schemas.video_request import CreateVideo
from serve.schema import MAX_ADAPTERS, ScaledTarget


def resolve_adapters(call: Call, body: CreateVideo) -> list[ScaledTarget]:
    """Return the requested adapters with their strengths: first those in `model` or `people`, then those in `lora`.

    If the request uses only the base model, the list has one entry, whose `identity_id` is None.

    Raises:
        UnknownModel: A name does not exist, or this API key may not use it.
        Refused: A person was deleted or has not consented.
        NotApproved: A version was rejected, or lacks a required approval.
        ApiError: 400 if there are too many adapters, an adapter is named twice, or a scale applies to no adapter.
    """
    base = call.context.base
    if body.people:
        _check_people(call, body.named_people, base_model_only=body.model in (None, base), base=base)
    requested = [(f"{base}:{lora.name}", lora.scale) for lora in body.loras if lora.name is not None]
    unnamed_scales = [lora.scale for lora in body.loras if lora.name is None]
    if body.people:
        requested = [(f"{base}:{name}", 1.0) for name in body.named_people] + requested
    elif body.model not in (None, base) or not requested:
        requested.insert(0, (body.model or base, unnamed_scales.pop(0) if unnamed_scales else 1.0))
    check_adapter_count(len(requested))
    chosen = [ScaledTarget(own_ids.resolve(call, name, draw=random.random()), scale) for name, scale in requested]
    call.context.check_permission(adapter.target for adapter in chosen)
    call.context.parts.catalog.check_approval((adapter.target for adapter in chosen), call.tenant)
    if unnamed_scales or (body.loras and chosen[0].target.identity_id is None):
        raise _lora_error("a scale without a name applies to the identity in model: name one there, or add a name")
    names = [adapter.target.identity_id for adapter in chosen]
    duplicate = next((name for name in names if names.count(name) > 1), None)
    if duplicate is not None:
        raise _lora_error(f"{duplicate} is named twice: list it once, with its strength as the scale")
    return chosen


def check_adapter_count(count: int) -> None:
    """Raise ApiError (400) if a video cannot have so many adapters."""
    if count > MAX_ADAPTERS:
        raise _lora_error(
            f"at most {MAX_ADAPTERS} adapters on one video are allowed, including the one in model, but the request "
            f"has {count}: remove some"
        )


def _check_people(call: Call, people: list[str], *, base_model_only: bool, base: str) -> None:
    if not people:
        message = "people: name at least one person, or omit people for a video of strangers"
        raise ApiError(400, "invalid_value", message, param="people")
    names = [own_ids.identity_id(call, name.partition("@")[0]) for name in people]
    if len(set(names)) < len(names):
        raise ApiError(400, "invalid_value", "people: name each person once", param="people")
    if not base_model_only:
        raise ApiError(400, "invalid_value", f"people: leave out model, or make it {base}", param="people")


def class_words_of_people(call: Call, people: list[str | None], chosen: list[ScaledTarget]) -> list[str]:
    """Return the noun in prompts for each entry of `people`, which is "person" for a stranger. Raises StorageError."""
    adapters = iter(chosen)
    return [CLASS_WORD if name is None else class_word(call, [next(adapters)]) for name in people]


def class_word(call: Call, chosen: list[ScaledTarget]) -> str:
    """Return the noun that stands for the video's person in prompts, such as "man". Raises StorageError.

    The first adapter whose class word is not the default "person" decides, which skips style adapters. If there is no
    such adapter, the result is "person".
    """
    words = (
        call.context.parts.catalog.class_words.of(adapter.target.identity_id, adapter.target.version)
        for adapter in chosen
        if adapter.target.identity_id and adapter.target.version
    )
    return next((word for word in words if word != CLASS_WORD), CLASS_WORD)


def _lora_error(message: str) -> ApiError:
    return ApiError(400, "invalid_value", f"lora: {message}", param="lora")
