"""Lets the tests' API apps share their routes, which hold no state and take longer to build than most tests run."""

from __future__ import annotations

from unittest import mock

from fastapi import APIRouter, FastAPI
from starlette.routing import BaseRoute

from serve.api import Parts, create_api
from serve.settings import ServeSettings

_ROUTES: list[BaseRoute] = []
_EVENT_ROUTES: list[BaseRoute] = []


def create_api_with_shared_routes(settings: ServeSettings, parts: Parts) -> FastAPI:
    """Return a new app with its own settings, parts and middleware, and with the routes of the first such app."""
    if not _ROUTES:
        app = create_api(settings, parts)
        _ROUTES.extend(app.routes)
        _EVENT_ROUTES.extend(app.webhooks.routes)
        return app
    with mock.patch.object(APIRouter, "add_api_route"):  # The routes that it would build are replaced below.
        app = create_api(settings, parts)
    app.routes[:] = _ROUTES
    app.webhooks.routes[:] = _EVENT_ROUTES
    return app
