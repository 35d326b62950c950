"""Clips are moderated even after an upgrade has stopped the Moderation deployment. See also soak/test_upgrade.py.

A replica that generates videos normally sends its frames to that Ray Serve deployment. The policy here uses `service`,
a local moderation server that blocks the picture `CAT`. A check returns the blocked category, or None.
"""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
from ray.exceptions import ActorDiedError
from ray.serve.schema import ServeStatus

from magicid.errors import ModerationUnavailable
from serve import settings
from serve.moderation.deployment import EngineChecks
from tests.serve.safeguards.moderation_server import CAT
from tests.serve.safeguards.policies import service_policy

pytestmark = pytest.mark.process_timing

FRAMES = np.asarray(CAT)[None]


@pytest.fixture
def checks(service, tmp_path):
    """Return an engine replica's checks, whose calls to the deployment time out."""
    handle = mock.Mock()
    handle.check.remote.return_value.result.side_effect = TimeoutError
    return EngineChecks(handle, settings.load({"moderation": service_policy(tmp_path, service.address)}))


def test_a_replica_applies_the_policy_itself_after_its_cluster_was_scaled_to_zero(checks):
    with mock.patch("ray.serve.status", return_value=ServeStatus(target_capacity=0)):
        assert checks.check_frames(FRAMES) == "cats"
        assert checks.check_frames(np.zeros_like(FRAMES)) is None


@pytest.mark.parametrize("status", [ServeStatus(), ServeStatus(target_capacity=50), ActorDiedError()])
def test_any_other_failure_of_the_deployment_is_an_outage(checks, service, status):
    with mock.patch("ray.serve.status", side_effect=[status]), pytest.raises(ModerationUnavailable):
        checks.check_frames(FRAMES)
    assert service.images == []
