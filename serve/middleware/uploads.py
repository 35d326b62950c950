"""Body limits with one exception: a caller with a valid API key may send a large body to the upload routes.

The key is checked before the body is read. The API can do that itself, but the Ray Serve proxy in front of it has no
database, and it would buffer a whole body before the API sees the key. The proxy therefore first sends the API a probe,
which is the same request without its body. The API responds to it with an `Allowance` or with the error for the client.

Avoid slow imports here, because the proxy on every node loads this module.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from weakref import WeakValueDictionary

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from serve.middleware.body_bounds import BodyBounds, StreamedBodyBounds, without_body
from serve.middleware.refusal import RETRY_S, send_error
from serve.middleware.video_space import NoRoom, VideoSpace

UPLOAD_S = 120.0  # The time for a whole photo. A photo of 12 MB needs 96 s at 1 Mbit/s.
UPLOADS_PER_TENANT = 8  # This many photos of one tenant are in a process's memory at once. Further uploads wait.
WAIT_S = 30.0  # The time that an upload may wait for the probe's response, and again for its turn.
VIDEO_UPLOAD_S = 900.0  # The time for a whole video. A video of 100 MB needs 800 s at 1 Mbit/s.
UPLOAD_PATH = re.compile(r"/v1/identities/([^/]+)/(?:photos/([^/]+)|verification|(video))/*")
_VIDEO_BYTES_PER_S = 25e6
_PROBE_HEADER = (b"x-magicid-upload-probe", b"1")


@dataclass(frozen=True)
class Allowance:
    """The permission to upload one file of at most `max_bytes` bytes, for the tenant that the API key belongs to."""

    tenant: str
    max_bytes: int
    is_video: bool = False

    @property
    def size_advice(self) -> str:
        """The action for a client whose file is larger."""
        return "send a shorter video" if self.is_video else "send a smaller photo"


class _UploadBounds(ABC):
    """Applies `BodyBounds` to every request, with the limits of an `Allowance` for an upload.

    Args:
        max_bytes, within_s: The limits for all other requests.
        video_disk_bytes: The temporary disk space for all videos in flight. A proxy stores none, and needs no limit.
    """

    def __init__(self, app: ASGIApp, max_bytes: int, within_s: float, video_disk_bytes: float = math.inf) -> None:
        self._app = app
        self._ordinary = BodyBounds(app, max_bytes, within_s)
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._videos = VideoSpace(video_disk_bytes)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http" or scope["method"] != "PUT" or not UPLOAD_PATH.fullmatch(scope["path"]):
            await self._ordinary(scope, receive, send)
        elif allowance := await self._admit(scope, receive, send):
            upload = self._upload_video if allowance.is_video else self._upload_photo
            await upload(allowance, scope, receive, send)

    @abstractmethod
    async def _admit(self, scope: Scope, receive: Receive, send: Send) -> Allowance | None:
        """Return the caller's allowance without reading the body, or send a response and return None."""

    async def _upload_video(self, allowance: Allowance, scope: Scope, receive: Receive, send: Send) -> None:
        # A video cannot wait for its turn, because Ray Serve would meanwhile move it into the API's memory.
        if not await self._has_room(allowance, scope, send):
            return
        bounds = StreamedBodyBounds(self._app, allowance.max_bytes, VIDEO_UPLOAD_S, allowance.size_advice)
        receive_paced = self._paced(receive)
        with self._videos.hold(allowance.tenant) as video:

            async def receive_counted() -> Message:
                message = await receive_paced()
                if body := message.get("body"):
                    self._videos.grow(video, len(body))
                return message

            await bounds(scope, receive_counted, send)

    async def _has_room(self, allowance: Allowance, scope: Scope, send: Send) -> bool:
        """Return whether a further video fits. If it does not, send the error response."""
        length = Headers(scope=scope).get("content-length", "")
        try:
            self._videos.check(allowance.tenant, int(length[:20]) if length.isdecimal() else 0)
        except NoRoom as error:
            await error.send_to(send)
            return False
        return True

    def _paced(self, receive: Receive) -> Receive:
        """Return the `receive` callable from which a video is read."""
        return receive

    async def _upload_photo(self, allowance: Allowance, scope: Scope, receive: Receive, send: Send) -> None:
        slots = self._slots.setdefault(allowance.tenant, asyncio.Semaphore(UPLOADS_PER_TENANT))
        try:
            await asyncio.wait_for(slots.acquire(), WAIT_S)
        except TimeoutError:
            message = f"too many uploads are in flight: send at most {UPLOADS_PER_TENANT} photos at once"
            await send_error(send, 429, "rate_limit_exceeded", message, retry_after_s=RETRY_S)
            return
        try:
            await BodyBounds(self._app, allowance.max_bytes, UPLOAD_S, allowance.size_advice)(scope, receive, send)
        finally:
            slots.release()


class ApiBodyBounds(_UploadBounds):
    """The body limits of the API. This middleware also responds to the proxy's probes.

    Args:
        allow: Returns the allowance for a request's headers, or raises the error for the client.
    """

    def __init__(
        self,
        app: ASGIApp,
        max_bytes: int,
        within_s: float,
        allow: Callable[[Scope], Awaitable[Allowance]],
        video_disk_bytes: float = math.inf,
    ) -> None:
        super().__init__(app, max_bytes, within_s, video_disk_bytes)
        self._allow = allow

    async def _admit(self, scope: Scope, receive: Receive, send: Send) -> Allowance | None:
        allowance = await self._allow(scope)
        if _PROBE_HEADER not in map(tuple, scope["headers"]):
            return allowance
        if not allowance.is_video or await self._has_room(allowance, scope, send):
            await JSONResponse(asdict(allowance))(scope, receive, send)
        return None


class ProxyBodyBounds(_UploadBounds):
    """The body limits of the Ray Serve proxy, which asks the API before it reads an upload."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request. A client cannot send a probe itself, because the probe's header is removed."""
        if "headers" in scope:
            scope = {**scope, "headers": [header for header in scope["headers"] if header[0] != _PROBE_HEADER[0]]}
        await super().__call__(scope, receive, send)

    async def _admit(self, scope: Scope, receive: Receive, send: Send) -> Allowance | None:
        response: list[Message] = []

        async def record(message: Message) -> None:
            response.append(message)

        try:
            async with asyncio.timeout(WAIT_S):
                await self._app({**scope, "headers": [*scope["headers"], _PROBE_HEADER]}, without_body(), record)
        except TimeoutError:
            await send_error(send, 503, "unavailable", "the API did not respond: try again", retry_after_s=RETRY_S)
            return None
        start, *parts = response
        if start["status"] == 200:
            return Allowance(**json.loads(b"".join(part.get("body", b"") for part in parts)))
        for message in response:
            await send(message)
        return None

    def _paced(self, receive: Receive) -> Receive:
        """Slow a fast client down. Ray Serve has no backpressure, so its queues would hold what the API is behind."""

        async def receive_slowly() -> Message:
            message = await receive()
            await asyncio.sleep(len(message.get("body", b"")) / _VIDEO_BYTES_PER_S)
            return message

        return receive_slowly
