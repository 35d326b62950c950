"""Fixtures of the tests of the safeguards."""

from __future__ import annotations

import pytest

from magicid.videos.moderation.service import KEY_VARIABLE
from tests.serve.endpoint import Server
from tests.serve.enrolment_bench import Bench
from tests.serve.safeguards.moderation_server import KEY, ModerationService


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


@pytest.fixture(scope="module")
def running_service():
    service = ModerationService()
    with Server(service.app) as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv(KEY_VARIABLE, KEY)
        service.address = server.address
        yield service


@pytest.fixture
def service(running_service):
    """The local moderation service, healthy and without any recorded request."""
    yield running_service
    running_service.failure = None
    running_service.gate.set()
    running_service.texts.clear()
    running_service.images.clear()
