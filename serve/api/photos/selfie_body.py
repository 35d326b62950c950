"""Receives an uploaded video into a temporary file that has no name.

The kernel frees such a file when its last process closes it or dies, so no crash can leave the video behind.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import IO

from fastapi import Request
from fastapi.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect

from serve.api.errors import ApiError
from serve.api.photos import photo_body

_RETRY_S = 30.0
_log = logging.getLogger("magicid.serve")


@asynccontextmanager
async def receive_video(
    request: Request, text_fields: Mapping[str, str]
) -> AsyncIterator[tuple[IO[bytes], dict[str, str]]]:
    """Yield the video's file and the form's text fields. The middleware bounds the body while it arrives.

    Raises:
        ApiError: 400 for an invalid form or an incomplete body, and 503 if the file cannot be written.
    """
    async with AsyncExitStack() as stack:
        try:
            if photo_body.declares_form(request):  # Starlette also writes a large part to a file without a name.
                parser = request.form(max_files=photo_body.MAX_PARTS, max_fields=photo_body.MAX_PARTS)
                upload, texts = photo_body.split_form(await stack.enter_async_context(parser), text_fields)
                file: IO[bytes] = upload.file
                file.fileno()  # This moves a small part from memory to such a file.
            else:
                file = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # The stack closes it.
                texts = {}
                async for chunk in request.stream():
                    await run_in_threadpool(file.write, chunk)
            file.flush()
        except ClientDisconnect:
            raise ApiError(400, "invalid_request", "the video did not arrive completely: upload it again") from None
        except OSError as error:
            _log.warning("an uploaded video cannot be written to the temporary folder: %s", error.strerror)
            message = "the endpoint has no room for the video at the moment: retry later"
            raise ApiError(503, "unavailable", message, retry_after_s=_RETRY_S) from None
        yield file, texts


async def unless_disconnected[Result](request: Request, work: Awaitable[Result]) -> Result:
    """Await work for a request whose body has been read. If the client leaves, cancel it and raise ApiError (400).

    Ray Serve cancels such a request itself, but uvicorn does not.
    """

    async def wait_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass

    working = asyncio.ensure_future(work)
    watching = asyncio.create_task(wait_for_disconnect())
    try:
        await asyncio.wait([working, watching], return_when=asyncio.FIRST_COMPLETED)
    finally:
        working.cancel()
        watching.cancel()
        await asyncio.wait([working, watching])  # The work must have ended before its file is closed.
    if working.cancelled():
        raise ApiError(400, "invalid_request", "the upload was cancelled: upload the video again")
    return working.result()
