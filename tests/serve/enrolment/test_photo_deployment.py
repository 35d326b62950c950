"""Tests of the API's client for the photo check, with stand-ins for Ray Serve's handle."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from ray.exceptions import ActorDiedError
from ray.serve.exceptions import BackPressureError

from serve.enrolment import photo_deployment
from serve.enrolment.photo_check import PhotoCheckUnavailable
from serve.enrolment.photo_deployment import RemotePhotoChecks


@pytest.mark.parametrize("failure", [ActorDiedError(), BackPressureError(16, 16), None], ids=["died", "full", "hangs"])
def test_a_failing_replica_makes_the_check_unavailable(
    failure: Exception | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def remote(*_: object) -> None:
        if failure:
            raise failure
        await asyncio.Future()

    monkeypatch.setattr(photo_deployment, "TIMEOUT_S", 0.01)
    checks = RemotePhotoChecks(SimpleNamespace(check=SimpleNamespace(remote=remote)))
    with pytest.raises(PhotoCheckUnavailable):
        asyncio.run(checks.check(b"a photo", []))


@pytest.mark.process_timing
def test_many_new_identities_send_one_warm_up_at_a_time() -> None:
    calls = []

    async def remote() -> None:
        calls.append("warm_up")
        raise ActorDiedError

    async def scenario() -> None:
        checks = RemotePhotoChecks(SimpleNamespace(warm_up=SimpleNamespace(remote=remote)))
        for expected_calls in (1, 2):  # A failed warm-up does not prevent the next one.
            for _ in range(20):
                checks.warm_up()
            await asyncio.sleep(0.01)
            assert len(calls) == expected_calls

    asyncio.run(scenario())
