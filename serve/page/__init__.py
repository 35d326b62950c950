"""Routes that serve the web page, the review page and the API reference. The pages load nothing external."""

from __future__ import annotations

from importlib import resources

from fastapi import APIRouter
from starlette.responses import Response

# The policy forbids inline scripts and styles and all other origins. Clips are fetched with the API key and displayed
# as blobs.
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' blob:; "
    "media-src blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {"Content-Security-Policy": _POLICY, "Cache-Control": "no-cache"}
_MEDIA_TYPES = {"js": "text/javascript; charset=utf-8", "css": "text/css; charset=utf-8", "svg": "image/svg+xml"}

router = APIRouter(include_in_schema=False)


def _add_static_route(path: str, name: str, media_type: str) -> None:
    data = (resources.files(__name__) / name).read_bytes()

    async def serve_file() -> Response:
        return Response(data, media_type=media_type, headers=_HEADERS)

    router.add_api_route(path, serve_file, methods=["GET", "HEAD"])


PAGES = {"/": "index.html", "/review": "review.html", "/docs": "api.html", "/signed-in": "signed-in.html"}
for _path, _name in PAGES.items():
    _add_static_route(_path, _name, "text/html; charset=utf-8")
# Each file gets its own route, so no path from a request reaches the file system.
for _file in resources.files(__name__).iterdir():
    if _media_type := _MEDIA_TYPES.get(_file.name.rpartition(".")[2]):
        _add_static_route(f"/page/{_file.name}", _file.name, _media_type)
