"""Reads the filters of GET /v1/videos from the query string."""

from __future__ import annotations

import re
from typing import Annotated

from fastapi import Depends, Query, Request
from pydantic import BaseModel, ValidationError

from magicid.adapters.versions import VERSION_LENGTH
from serve.api.call import Authorized, Call
from serve.api.errors import ApiError, field_error
from serve.api.people import own_ids
from serve.api.request_warnings import METADATA_ENTRY
from serve.api.schemas.texts import Name
from serve.api.schemas.video_request import Metadata
from serve.api.schemas.videos import VideoStatus
from serve.records.video_filter import VideoFilter
from serve.schema import Target

_VERSION = re.compile(rf"[0-9a-f]{{{VERSION_LENGTH}}}")


class _MetadataFilter(BaseModel):
    metadata: Metadata


def _read_filter(
    request: Request,
    call: Authorized,
    status: Annotated[VideoStatus | None, Query(description="List only videos with this status.")] = None,
    identity: Annotated[
        Name | None, Query(description="List only videos of this person, alone or with others. Your own `id` works.")
    ] = None,
    model: Annotated[
        Name | None, Query(description="List only videos with this `model`. A name without `@` matches all versions.")
    ] = None,
    user: Annotated[Name | None, Query(description="List only videos with this `user`.")] = None,
    metadata: Annotated[
        str | None,
        Query(description="List only videos with all these entries, given as JSON text or as `metadata[KEY]=VALUE`."),
    ] = None,
) -> VideoFilter:
    return VideoFilter(
        status=status,
        identity_id=own_ids.identity_id(call, identity) if identity else None,
        model=_read_model(call, model) if model else None,
        end_user=user,
        metadata=_read_metadata(request, metadata),
    )


Filters = Annotated[VideoFilter, Depends(_read_filter)]


def _read_model(call: Call, model: str) -> Target:
    """Parse a model name. Only an alias must exist, because videos outlast a deleted version or a revoked grant."""
    prefix = f"{call.context.base}:"
    name, at, version = model.removeprefix(prefix).partition("@")
    if not model.startswith(prefix) or (at and not _VERSION.fullmatch(version)):
        return own_ids.resolve(call, model, draw=1.0)
    identity_id = own_ids.identity_id(call, name)
    return Target(f"{prefix}{identity_id}{at}{version}", identity_id=identity_id, version=version or None)


def _read_metadata(request: Request, json_text: str | None) -> dict[str, str]:
    parameters = request.query_params.items()
    entries = {entry[1]: value for name, value in parameters if (entry := METADATA_ENTRY.fullmatch(name))}
    if entries and json_text is not None:
        raise ApiError(400, "invalid_value", "send either metadata or metadata[...], not both", param="metadata")
    try:
        return _MetadataFilter.model_validate({"metadata": entries if json_text is None else json_text}).metadata
    except ValidationError as error:
        raise field_error(error.errors(include_url=False, include_input=False)[0]) from None
