"""Parse the multipart or JSON body of a video request into a `CreateVideo`. No part of the body is stored here."""

from __future__ import annotations

import json
import re
from typing import Any

from fastapi import Request
from pydantic import ValidationError
from starlette.datastructures import UploadFile

from magicid.clips.prompts import TOKEN
from magicid.utils._strangers import STRANGER
from serve.api.errors import ApiError, field_error
from serve.api.request_warnings import warn
from serve.api.schemas.video_request import CreateVideo, ExtendVideo

EXTENSIONS = "/v1/videos/extensions"
MAX_FIELDS = 64
MULTIPART = "multipart/form-data"
JSON = "application/json"
_OBJECT_FIELD = re.compile(r"([a-z_]+)\[([^\[\]]+)\]")
_LIST_FIELD = re.compile(r"([a-z_]+)\[\]")
_OBJECT_LIST_FIELD = re.compile(r"([a-z_]+)\[\]\[([a-z_]+)\]")


async def read_body(request: Request) -> CreateVideo:
    """Parse and validate the request body. Checks that depend on the video model happen later, in `Limits`.

    Raises:
        ApiError: 400 for an invalid field, 413 for a body that is too large, or 415 for an unsupported media type.
    """
    media_type = request.headers.get("content-type", "").split(";")[0].strip().lower()
    if media_type == MULTIPART:
        fields = await _parse_multipart(request)
    elif media_type == JSON:
        fields = _parse_json(await request.body())
    else:
        raise ApiError(415, "unsupported_media_type", f"send {MULTIPART} or {JSON}, not {media_type[:60] or 'nothing'}")
    model = ExtendVideo if request.url.path.endswith(EXTENSIONS) else CreateVideo
    try:
        body = model.model_validate(fields)
    except ValidationError as error:
        # Report only the first error, and not with pydantic's full text, which quotes the input.
        raise field_error(error.errors(include_url=False, include_input=False)[0]) from None
    if media_type == MULTIPART and body.people and body.prompt.count(TOKEN) > len(body.people):
        warn(request, f"the prompt has more placeholders than people: form data drops null, so write {STRANGER}")
    return body


def _parse_json(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError, RecursionError:  # includes invalid UTF-8
        raise ApiError(400, "invalid_json", "the body is not valid JSON in UTF-8") from None


async def _parse_multipart(request: Request) -> dict[str, Any]:
    """Parse a multipart body into a dict, following the way in which the `openai` client names nested fields.

    `name[key]` becomes an object, `name[]` a list, and `name[][key]` a list of objects. File uploads are rejected. The
    form parser is allowed to read one file only so that the error message can name the field.
    """
    form = await request.form(max_files=1, max_fields=MAX_FIELDS)
    fields: dict[str, Any] = {}
    lists: dict[str, dict[str, list[str]]] = {}  # name -> key -> that key's value in each object
    try:
        for name, value in form.multi_items():
            if isinstance(value, UploadFile):
                raise _invalid_field(name, "file uploads are not supported; send text, or a stored file's id")
            if object_list_field := _OBJECT_LIST_FIELD.fullmatch(name):
                lists.setdefault(object_list_field[1], {}).setdefault(object_list_field[2], []).append(value)
                continue
            if list_field := _LIST_FIELD.fullmatch(name):
                items = fields.setdefault(list_field[1], [])
                if not isinstance(items, list):
                    raise _invalid_field(list_field[1], f"send either {list_field[1]} or {list_field[1]}[], not both")
                items.append(value)
                continue
            object_field = _OBJECT_FIELD.fullmatch(name)
            outer, key = (object_field[1], object_field[2]) if object_field else (name, None)
            parent = fields if key is None else fields.setdefault(outer, {})
            if not isinstance(parent, dict):
                raise _invalid_field(outer, f"send either {outer} or {outer}[...], not both")
            if (key or outer) in parent:
                raise _invalid_field(name, "was sent twice")
            parent[key or outer] = value
    finally:
        await form.close()
    for name, columns in lists.items():
        if name in fields or len({len(values) for values in columns.values()}) > 1:
            raise _invalid_field(
                name, "give every object of the list the same fields, or send the list as one JSON text"
            )
        fields[name] = [dict(zip(columns, values)) for values in zip(*columns.values())]
    return fields


def _invalid_field(name: str, message: str) -> ApiError:
    return ApiError(400, "invalid_value", f"{name[:60]}: {message}", param=name[:60])
