"""Shares the first test app's routes with later apps, because building them takes longer than most tests.

Handlers read their state from the request's app, except `/openapi.json`, which serves the first app's schema.
"""

from __future__ import annotations

from unittest import mock

from fastapi import APIRouter, FastAPI
from starlette.routing import BaseRoute

from serve.api import Parts, create_api
from serve.settings import ServeSettings

_ROUTES: list[BaseRoute] = []
_WEBHOOK_ROUTES: list[BaseRoute] = []


def create_api_with_shared_routes(settings: ServeSettings, parts: Parts) -> FastAPI:
    """Return a new app with its own settings, parts and middleware, and with the routes of the first such app."""
    if not _ROUTES:
        app = create_api(settings, parts)
        _ROUTES.extend(app.routes)
        _WEBHOOK_ROUTES.extend(app.webhooks.routes)
        return app
    with mock.patch.object(APIRouter, "add_api_route"):  # The shared routes replace the skipped ones.
        app = create_api(settings, parts)
    app.routes[:] = _ROUTES
    app.webhooks.routes[:] = _WEBHOOK_ROUTES
    return app
