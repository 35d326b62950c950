"""Reads an uploaded photo, which is either the request's whole body or the only file of a multipart form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fastapi import Request
from starlette.datastructures import FormData, UploadFile

from magicid.people.images.photo_formats import format_of
from serve.api.errors import ApiError
from serve.api.schemas.files import FILE

_FORM = "multipart/form-data"
MAX_PARTS = 8  # The parser may read a few parts too many, so that the error can say what is wrong with them.
_FORM_ACTION = "send one file part that has a filename, or send the file as the whole body"


def openapi_body(title: str, text_fields: Mapping[str, str]) -> dict[str, Any]:
    """Return a route's `openapi_extra`, given the form's name and the description of each optional text field."""
    texts = {name: {"type": "string", "description": description} for name, description in text_fields.items()}
    form = {"title": title, "type": "object", "required": ["file"], "properties": {"file": FILE, **texts}}
    content = {"application/octet-stream": {"schema": FILE}, _FORM: {"schema": form}}
    return {"requestBody": {"required": True, "content": content}}


async def read_photo(request: Request, text_fields: Mapping[str, str]) -> tuple[bytes, dict[str, str]]:
    """Return the photo's file, and the form's text fields. The middleware has already bounded the body's size.

    Raises:
        ApiError: 400 if a form has no file, several files, or a text field that is not in `text_fields`.
    """
    body = await request.body()
    if not declares_form(request) or format_of(body):  # Some clients declare a form and send the bare file.
        return body, {}
    # A photo without a filename is parsed as text, which the parser would limit to 1 MB.
    async with request.form(max_files=MAX_PARTS, max_fields=MAX_PARTS, max_part_size=len(body)) as form:
        file, texts = split_form(form, text_fields)
        return await file.read(), texts


def declares_form(request: Request) -> bool:
    """Return whether the request's media type is that of a multipart form."""
    return request.headers.get("content-type", "").strip().lower().startswith(_FORM)


def split_form(form: FormData, text_fields: Mapping[str, str]) -> tuple[UploadFile, dict[str, str]]:
    """Return a form's only file and its text fields. Raises ApiError as `read_photo` does."""
    files = [value for _, value in form.multi_items() if isinstance(value, UploadFile)]
    if len(files) != 1:
        raise ApiError(400, "invalid_value", f"the form has {len(files)} files: {_FORM_ACTION}", param="file")
    texts = {name: value for name, value in form.multi_items() if isinstance(value, str)}
    if unknown := [name[:60] for name in texts if name not in text_fields]:
        message = f"{unknown[0]}: the form has no such field; leave it out"
        raise ApiError(400, "invalid_value", message, param=unknown[0])
    return files[0], texts
