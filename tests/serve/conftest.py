"""Fixtures shared by the server's tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from serve.database import Database
from serve.records.jobs import JobStore
from tests.serve.calls import as_tenant
from tests.serve.endpoint import Endpoint, Server
from tests.serve.job_records import Clock, open_store
from tests.serve.postgres import database, database_url, make_postgres, postgres_server, postgres_template

__all__ = ["database", "database_url", "make_postgres", "postgres_server", "postgres_template"]


@pytest.fixture
def endpoint(tmp_path: Path) -> Endpoint:
    return Endpoint(tmp_path)


@pytest.fixture
def server(endpoint: Endpoint) -> Iterator[Server]:
    with Server(endpoint.app) as running:
        yield running


@pytest.fixture
def client(endpoint: Endpoint, server: Server) -> Iterator[httpx.Client]:
    with as_tenant(server, endpoint, "team-a") as tenant_client:
        yield tenant_client


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def store(database: Database, clock: Clock) -> JobStore:
    return open_store(database, clock)
