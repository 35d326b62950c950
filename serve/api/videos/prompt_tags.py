"""Parse `<lora:NAME:STRENGTH>` tags in prompts, a syntax that other generation tools use to select adapters.

A tag has the same effect as an entry in the request's `lora` field.
"""

from __future__ import annotations

import re

from pydantic import ValidationError

from serve.api.call import Call
from serve.api.errors import ApiError
from serve.api.people import own_ids
from serve.api.schemas.lora import Lora
from serve.api.schemas.video_request import CreateVideo
from serve.api.videos.adapters import check_adapter_count
from serve.catalog import UnknownModel

_TAG = re.compile(r"<lora:([^<>:]*)(?::([^<>]*))?>", re.IGNORECASE)
_TAG_RUN = re.compile(r"(?<![\s,])(?:[\s,]*<lora:[^<>]*>)+", re.IGNORECASE)


def without_tags(prompt: str) -> str:
    """Return the prompt with its `<lora:...>` tags removed."""
    return _TAG_RUN.sub(_replacement, prompt).strip(" ,") if _TAG.search(prompt) else prompt


def _replacement(tags: re.Match[str]) -> str:
    """Return the text that replaces one or more consecutive tags, including the spaces and commas before them.

    If a word follows the tags directly, that separator is preserved so that two words do not merge. Otherwise the
    replacement is empty.
    """
    before = tags[0].partition("<")[0]
    return before if tags.string[tags.end() :][:1].isalnum() else ""


def read_tags(call: Call, body: CreateVideo) -> CreateVideo:
    """Return a copy of the body in which the prompt's `<lora:...>` tags have become entries of the `lora` field.

    If a tag names the same person as the `model` field, it sets the strength of that adapter instead of adding one.

    Raises:
        ApiError: 400 if there are too many tags, or if a tag has an invalid strength, names an unavailable adapter or
            is the prompt's only text.
    """
    tags = _TAG.findall(body.prompt)
    if not tags:
        return body
    check_adapter_count(len(tags))  # Each tag costs several lookups.
    loras = [_parse_tag(call, name.strip(), strength.strip(), body.model) for name, strength in tags]
    prompt = without_tags(body.prompt)
    if not prompt.strip():
        raise _prompt_error("must contain text besides <lora:...>")
    return body.model_copy(update={"prompt": prompt, "lora": [*body.loras, *loras]})


def _parse_tag(call: Call, name: str, strength: str, model: str | None) -> Lora:
    prefix = f"{call.context.base}:"
    try:
        lora = Lora.model_validate({"name": name, "scale": strength or 1})
        own_ids.resolve(call, prefix + name, draw=0)
    except (ValidationError, UnknownModel) as error:
        reason = error.errors()[0]["msg"].removeprefix("Value error, ") if isinstance(error, ValidationError) else error
        raise _prompt_error(f"<lora:{name[:200]}>: {reason}") from None
    if model is None or not model.startswith(prefix) or "@" in name:
        return lora
    person = model.removeprefix(prefix).partition("@")[0]
    return Lora(scale=lora.scale) if own_ids.identity_id(call, name) == own_ids.identity_id(call, person) else lora


def _prompt_error(message: str) -> ApiError:
    return ApiError(400, "invalid_value", f"prompt: {message}", param="prompt")
