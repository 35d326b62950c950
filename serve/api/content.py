"""The bytes of finished videos, for whoever has the key or a link: whole, in parts, or as pictures."""

from __future__ import annotations

from typing import Annotated, Literal

from fastapi import APIRouter, Depends, Header, Query, Request, Response
from starlette.responses import StreamingResponse

from serve.api.call import Bearer, Context, VideoId, authorize, count
from serve.api.errors import ApiError
from serve.clips import MEDIA_TYPES
from serve.records.jobs import NotFound
from serve.schema import FAILED, Job

_BYTES = {"schema": {"type": "string", "format": "binary"}}

router = APIRouter(tags=["videos"])


def find(
    request: Request,
    given: Bearer,
    video_id: VideoId,
    expires: Annotated[int | None, Query(description="of the video's `content_url`")] = None,
    signature: Annotated[str | None, Query(max_length=100, description="of the video's `content_url`")] = None,
) -> Job:
    """The record of the video that is asked for, by key or by link. Raises ApiError, NotFound."""
    if expires is None or signature is None:
        call = authorize(request, given)
        return call.jobs.get(video_id, call.scope)
    context: Context = request.app.state.context
    parts = context.parts
    try:
        job = parts.jobs.get(video_id, None)
        holder = parts.links.holder(job.id, expires, signature, parts.tenants.viewers_of(job.tenant))
    except NotFound:  # answered as a wrong signature is: a link tells nothing of what is there
        holder = None
    if holder is None:
        message = "this link has expired, or its video or key is gone: GET /v1/videos/{id} with a key gives a new one"
        raise ApiError(403, "invalid_link", message, param="signature")
    count(request, holder)
    return job


Shown = Annotated[Job, Depends(find)]


@router.head("/v1/videos/{video_id}/content", include_in_schema=False)
@router.get(
    "/v1/videos/{video_id}/content",
    response_class=Response,
    responses={
        200: {"description": "The bytes", "content": dict.fromkeys(MEDIA_TYPES.values(), _BYTES)},
        206: {"description": "The bytes of `Range`", "content": dict.fromkeys(MEDIA_TYPES.values(), _BYTES)},
        304: {"description": "`If-None-Match` has it"},
    },
)
def download_content(
    request: Request,
    job: Shown,
    variant: Annotated[Literal["video", "thumbnail", "spritesheet"], Query()] = "video",
    range_: Annotated[str | None, Header(alias="Range")] = None,
    if_range: Annotated[str | None, Header()] = None,
    if_none_match: Annotated[str | None, Header()] = None,
) -> Response:
    """The finished video (MP4), its middle frame (WebP), or 16 frames in one picture (JPEG)."""
    if job.video_uri is None:
        code, why = ("video_failed", "it failed") if job.status == FAILED else ("video_not_ready", "it is not finished")
        raise ApiError(409, code, f"the video has no content: {why}", param="video_id")
    request.app.state.context.parts.catalog.check_permission(each.target for each in job.adapters)
    tag = f'"{job.video_sha256}-{variant}"'
    headers = {"ETag": tag if variant == "video" else f"W/{tag}", "Cache-Control": "private, no-cache"}
    headers["Cross-Origin-Resource-Policy"] = "cross-origin"  # who has a link may show it on a page of theirs
    if if_none_match is not None and (if_none_match.strip() == "*" or tag in if_none_match):
        return Response(status_code=304, headers=headers)
    clips, uri = request.app.state.context.clips, job.video_uri
    if variant != "video":  # small, and signed anew each time: no two are equal in all bytes, so none comes in parts
        return Response(getattr(clips, variant)(uri), 200, headers, MEDIA_TYPES[variant])
    headers["Accept-Ranges"] = "bytes"
    size = clips.size(uri)
    start, stop, status = 0, size, 200
    if request.method != "GET":  # RFC 9110, 14.2: no other method has ranges
        range_ = None
    try:
        part = _parse_range(range_, size) if range_ and if_range in (None, tag) else None
    except ValueError:
        message = f"Range is outside the {size} bytes there are"
        raise ApiError(
            416, "invalid_range", message, param="range", headers={"Content-Range": f"bytes */{size}"}
        ) from None
    if part is not None:
        (start, stop), status = part, 206
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
    headers["Content-Length"] = str(stop - start)
    if request.method == "HEAD":
        return Response(None, status, headers, MEDIA_TYPES[variant])
    return StreamingResponse(clips.read(uri, start, stop), status, headers, MEDIA_TYPES[variant])


def _parse_range(header: str, size: int) -> tuple[int, int] | None:
    """The byte range [start, stop) that a Range header asks of `size` bytes.

    None: the whole, because the header is none of `bytes`, is malformed, or asks for several ranges (RFC 9110 lets a
    server ignore these). Raises ValueError: a range outside the file.
    """
    unit, _, value = header.partition("=")
    first, dash, last = value.strip().partition("-")
    digits = first + last
    if unit.strip().lower() != "bytes" or not dash or not digits.isascii() or not digits.isdigit() or len(digits) > 36:
        return None
    if not first:
        start, stop = max(0, size - int(last)), size
    else:
        start, stop = int(first), min(size, int(last) + 1 if last else size)
        if last and int(last) < start:
            return None
    if start >= size or start >= stop:
        raise ValueError(f"bytes {start}-{stop} of {size}")
    return start, stop
