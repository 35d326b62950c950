"""The HTTP API, a FastAPI app that `create_api(settings, parts)` builds. It does not depend on Ray.

A request for a video inserts a job into the queue in the database, and a GPU replica claims the job from there. The
other routes read the jobs and the stored video files.
"""

from __future__ import annotations

from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.security import HTTPBearer
from starlette.concurrency import run_in_threadpool
from starlette.responses import Response

from magicid import __version__
from magicid.version import commit, describe
from serve import page
from serve.api import current_key, errors, openapi, usage, webhooks
from serve.api.call import Context, Parts, authenticate
from serve.api.guard import Guard
from serve.api.people import blocks, enrolment_routes, identity_routes, training_stills, verdicts, verification
from serve.api.photos import selfie_video, upload_routes
from serve.api.photos.upload_admission import allow_upload
from serve.api.request_warnings import check_query
from serve.api.reviews import held_out_clips, review_routes, sessions
from serve.api.schemas.errors import ErrorBody
from serve.api.schemas.health import Health, Ready
from serve.api.videos import downloads, video_routes
from serve.metrics import certificate_metrics, queue_metrics
from serve.middleware import body_bounds, cross_origin
from serve.middleware.uploads import ApiBodyBounds
from serve.readiness import DATABASE, FAILURE_DESCRIPTIONS, MACHINE
from serve.settings import ServeSettings

__all__ = ["Parts", "create_api"]

_ERROR_RESPONSES = {"4XX": {"model": ErrorBody, "description": "The request was rejected. `error.code` says why."}}
_ERROR_RESPONSES |= {"5XX": {"model": ErrorBody, "description": "The endpoint failed or is unavailable. Retry later."}}
_PROMETHEUS_MEDIA_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_PROXY_HEADERS = ("x-forwarded-for", "forwarded")
_REPLICA_START_S = 10  # roughly the time that a small model takes to load


def create_api(settings: ServeSettings, parts: Parts) -> FastAPI:
    """Build the FastAPI app with all routes and the web page.

    Raises:
        RecipeError: The `max_frames` setting is below the shortest video that the model can generate.
    """
    app = FastAPI(
        title="magicid",
        summary="Generate videos of specific people with per-person LoRA adapters.",
        version=__version__,
        docs_url=None,  # the built-in documentation pages load scripts from other sites
        redoc_url=None,
        redirect_slashes=False,  # the Guard middleware strips trailing slashes instead
        generate_unique_id_function=openapi.operation_id,
        dependencies=[Depends(check_query)],
        responses=_ERROR_RESPONSES,  # type: ignore[arg-type]
    )
    app.state.version = describe(__version__, commit())
    app.state.context = Context(settings, parts)
    app.include_router(video_routes.router)
    app.include_router(downloads.router)
    app.include_router(identity_routes.router)
    app.include_router(verdicts.router)
    app.include_router(enrolment_routes.router)
    app.include_router(upload_routes.router)
    app.include_router(selfie_video.router)
    app.include_router(training_stills.router)
    app.include_router(blocks.router)
    app.include_router(verification.router)
    app.include_router(review_routes.router)
    app.include_router(sessions.router)
    app.include_router(held_out_clips.router)
    app.include_router(usage.router)
    app.include_router(current_key.router)
    app.include_router(webhooks.router)
    webhooks.describe_events(app.webhooks)
    app.include_router(page.router)
    for path, check in (("/healthz", _health), ("/readyz", _ready)):
        app.add_api_route(path, check, methods=["GET"], tags=["operation"])
        app.add_api_route(path, check, methods=["HEAD"], include_in_schema=False)
    app.add_api_route("/metrics", _metrics, methods=["GET"], tags=["operation"], response_class=Response)
    errors.install(app)
    app.add_middleware(
        ApiBodyBounds, settings.max_body_bytes, body_bounds.BODY_S, allow_upload, settings.video_disk_bytes
    )
    app.add_middleware(Guard)
    cross_origin.install(app, settings.allowed_origins)  # outermost, so that error responses get CORS headers too
    # Replacing this method is FastAPI's documented way to change the schema, but mypy rejects the assignment.
    generate_openapi = app.openapi
    app.openapi = lambda: app.openapi_schema or openapi.complete(generate_openapi())  # type: ignore[method-assign]
    return app


def _health(request: Request, response: Response) -> Health:
    """Check that the API is running and can reach its database. This needs no API key, and HEAD works too.

    The header `x-magicid-version` gives the endpoint's version and commit.
    """
    response.headers["x-magicid-version"] = request.app.state.version
    request.app.state.context.parts.jobs.open_work()
    return Health()


def _ready(request: Request) -> Ready:
    """Check that the endpoint can accept and generate videos. If it cannot, the response is 503 with the reason.

    This route needs no API key, and HEAD works too.
    """
    context: Context = request.app.state.context
    failures = context.parts.readiness.failures()
    replicas = context.parts.engine().alive
    for failure in failures:
        message = FAILURE_DESCRIPTIONS[failure]
        if failure == MACHINE and not context.settings.ray_jobs_address and context.parts.enrolments.open_trainings():
            message += "; an identity is being trained, and videos start when its current stage releases the GPU"
        raise errors.ApiError(503, failure, message, retry_after_s=_REPLICA_START_S)
    work = context.parts.jobs.open_work()
    open_videos = work.queued + work.in_progress
    if replicas and work.in_moderation:
        return Ready(replicas=replicas, detail=f"finished clips that wait for moderation: {work.in_moderation}")
    if replicas:
        return Ready(replicas=replicas)
    if context.settings.min_replicas or open_videos:
        message = f"no replica is running, but one will start automatically; unfinished videos: {open_videos}"
        raise errors.ApiError(503, "no_replica", message, retry_after_s=_REPLICA_START_S)
    return Ready(replicas=0, detail="scaled to zero while idle: the next video starts a replica")


async def _guard_metrics(request: Request) -> None:
    # The key is no parameter of the route, because the OpenAPI document would then always require it.
    context: Context = request.app.state.context
    if not context.settings.public_metrics and any(name in request.headers for name in _PROXY_HEADERS):
        await run_in_threadpool(authenticate, context, await HTTPBearer(auto_error=False)(request))


def _metrics(request: Request, _: Annotated[None, Depends(_guard_metrics)]) -> Response:
    """Return Prometheus metrics for the queue, the replicas, readiness failures and the certificate's expiry.

    This route needs no API key, except through a reverse proxy if the setting `public_metrics` is false.
    """
    parts = request.app.state.context.parts
    failures = parts.readiness.failures()
    work = None if DATABASE in failures else parts.jobs.open_work()
    take_downs = {} if DATABASE in failures else parts.deleter.count_unfinished()
    queue = queue_metrics(work, parts.engine().alive, failures, take_downs)
    return Response(queue + certificate_metrics(parts.signer.expires_at), media_type=_PROMETHEUS_MEDIA_TYPE)
