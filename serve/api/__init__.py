"""The HTTP API: `create_api(settings, parts)` is the app. No Ray in it.

A POST leaves a queued record in the database, where engine replicas find it; everything else reads records and clips.
"""

from __future__ import annotations

from typing import Any

from fastapi import FastAPI, Request
from starlette.responses import Response

from magicid import __version__
from serve import page
from serve.api import content, errors, identities, usage, videos
from serve.api.call import Context, Parts
from serve.api.guard import Guard
from serve.api.models import CreateVideo, ErrorBody, Health, Ready
from serve.metrics import queue_metrics
from serve.middleware import body_bounds, cross_origin
from serve.middleware.body_bounds import BodyBounds
from serve.readiness import DATABASE, FAILURE_DESCRIPTIONS
from serve.settings import ServeSettings

__all__ = ["Parts", "create_api"]

_ERRORS = {"4XX": {"model": ErrorBody, "description": "What is wrong, and where"}}
_ERRORS |= {"5XX": {"model": ErrorBody, "description": "The endpoint failed; try again"}}
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_SCHEMAS = "#/components/schemas/{model}"
_START_S = 10  # about what a small model takes to load


def create_api(settings: ServeSettings, parts: Parts) -> FastAPI:
    """The app with all routes, the page included. Raises RecipeError: settings that leave nothing to make."""
    app = FastAPI(
        title="magicid",
        summary="Personal videos: identities in, clips out.",
        version=__version__,
        docs_url=None,  # these load scripts from elsewhere
        redoc_url=None,
        redirect_slashes=False,  # the guard takes them away
        responses=_ERRORS,  # type: ignore[arg-type]
    )
    app.state.context = Context(settings, parts)
    app.include_router(videos.router)
    app.include_router(content.router)
    app.include_router(identities.router)
    app.include_router(usage.router)
    app.include_router(page.router)
    app.add_api_route("/healthz", _health, methods=["GET"], tags=["operation"])
    app.add_api_route("/readyz", _ready, methods=["GET"], tags=["operation"])
    app.add_api_route("/metrics", _metrics, methods=["GET"], tags=["operation"], response_class=Response)
    errors.install(app)
    app.add_middleware(BodyBounds, max_bytes=settings.max_body_bytes, within_s=body_bounds.BODY_S)
    app.add_middleware(Guard)
    cross_origin.install(app, settings.allowed_origins)  # outermost: browsers show no error to scripts without it
    describe = app.openapi
    app.openapi = lambda: app.openapi_schema or _completed(describe())  # type: ignore[method-assign]
    return app


def _health(request: Request) -> Health:
    """Whether the records can be reached."""
    request.app.state.context.parts.jobs.open_work()
    return Health()


def _ready(request: Request) -> Ready:
    """Whether videos are taken and made now. Raises ApiError (503): why they are not."""
    context: Context = request.app.state.context
    troubles, replicas = context.parts.readiness.failures(), context.parts.engine().alive
    for trouble in troubles:
        raise errors.ApiError(503, trouble, FAILURE_DESCRIPTIONS[trouble], retry_after_s=_START_S)
    work = context.parts.jobs.open_work()
    waiting = work.queued + work.in_progress
    if replicas:
        return Ready(replicas=replicas)
    if context.settings.min_replicas or waiting:
        message = f"no replica is alive, and the next one starts by itself; videos that wait: {waiting}"
        raise errors.ApiError(503, "no_replica", message, retry_after_s=_START_S)
    return Ready(replicas=0, detail="scaled to zero while nobody asks: the first video starts a replica")


def _metrics(request: Request) -> Response:
    """The queue, the replicas and what is in the way, in Prometheus' text format."""
    parts = request.app.state.context.parts
    troubles = parts.readiness.failures()
    work = None if DATABASE in troubles else parts.jobs.open_work()
    return Response(queue_metrics(work, parts.engine().alive, troubles), media_type=_METRICS)


def _completed(document: dict[str, Any]) -> dict[str, Any]:
    """The OpenAPI document with what the framework does not see: the body that is read by hand, and 400 for 422."""
    schemas = document["components"]["schemas"]
    body = CreateVideo.model_json_schema(ref_template=_SCHEMAS)
    schemas |= {"CreateVideo": body, **body.pop("$defs")}
    for name in ("HTTPValidationError", "ValidationError"):
        schemas.pop(name, None)
    for path in document["paths"].values():
        for operation in path.values():
            operation["responses"].pop("422", None)
    return document
