"""The Ray Serve deployment that moderates content, and the client that the other deployments call it with.

It exists only if the `moderation` setting is given. It keeps the classifiers and image decoders out of the API process,
and it never uses a GPU.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray
from ray import serve
from ray.exceptions import RayError
from ray.serve import Deployment
from ray.serve.exceptions import RayServeException
from ray.serve.handle import DeploymentHandle

from magicid import recipe
from magicid.errors import ModerationUnavailable
from magicid.videos._generation.policy_checks import PhotoFinding, PolicyChecks
from magicid.videos.moderation.turns import current_caller, on_behalf_of
from serve import logs
from serve.moderation.checks import probe
from serve.settings import ServeSettings

NAME = "Moderation"
TIMEOUT_S = 120.0  # This allows for the frames of a clip on one busy core. The API gives up on its own checks sooner.
# Checks must wait in the classifiers, where tenants take turns, and not in the queues of Ray Serve or a thread pool.
_MAX_CHECKS = 256
_log = logging.getLogger("magicid.serve")


class ModerationReplica:
    """One process with `PolicyChecks`.

    It starts even if the policy cannot be loaded, because Ray Serve gives up on a deployment after three failed starts.
    Its checks then fail, until a later attempt to load the policy succeeds.
    """

    def __init__(self, values: dict[str, Any]) -> None:
        settings = ServeSettings.model_validate(values)
        logs.set_up(settings.log_level)
        self._checks = PolicyChecks(settings.moderation, recipe.load(settings.recipe).identities)
        self._threads = ThreadPoolExecutor(_MAX_CHECKS, thread_name_prefix="moderation")
        try:
            probe(self._checks)  # This loads the classifiers before the first request.
        except ModerationUnavailable as error:
            _log.error("moderation is unavailable: %s", error)

    async def check(self, method: str, content: object, tenant: str, timeout_s: float) -> object:
        """Call a method of `PolicyChecks`. An outage is returned, because Ray logs a traceback for each exception."""
        check = on_behalf_of(tenant, timeout_s)(getattr(self._checks, method))
        try:
            return await asyncio.wrap_future(self._threads.submit(check, content))
        except ModerationUnavailable as error:
            return ModerationUnavailable(error.problem, error.action)


def deployment(placement: dict[str, Any]) -> Deployment:
    """Return the deployment, whose argument is the settings as plain values. `placement` has further options."""
    return serve.deployment(
        name=NAME,
        max_ongoing_requests=_MAX_CHECKS,
        graceful_shutdown_wait_loop_s=0.5,
        **placement,
    )(ModerationReplica)


class RemoteChecks:
    """The `ContentChecks` that call the deployment. Its methods block, so they must not run on an event loop."""

    def __init__(self, handle: DeploymentHandle) -> None:
        self._handle = handle

    def check_text(self, text: str) -> str | None:
        """Check a text as `PolicyChecks.check_text` does."""
        category: str | None = self._call("check_text", text)
        return category

    def check_photo(self, data: bytes) -> PhotoFinding:
        """Check a photo as `PolicyChecks.check_photo` does."""
        finding: PhotoFinding = self._call("check_photo", data)
        return finding

    def check_frames(self, frames: NDArray[np.uint8]) -> str | None:
        """Check frames as `PolicyChecks.check_frames` does."""
        category: str | None = self._call("check_frames", frames)
        return category

    def _call(self, method: str, content: object) -> Any:
        caller = current_caller()
        timeout_s = caller.seconds_left(TIMEOUT_S)  # A deadline would mean nothing on another machine's clock.
        response: Any = self._handle.check.remote(method, content, caller.tenant, timeout_s)
        try:
            result = response.result(timeout_s=timeout_s)
        except (RayError, RayServeException, TimeoutError) as error:
            response.cancel()
            problem = f"the deployment {NAME} failed with {type(error).__name__}"
            raise ModerationUnavailable(problem, "see `serve status` and its log") from error
        if isinstance(result, ModerationUnavailable):
            raise result
        return result


class EngineChecks(RemoteChecks):
    """The checks of an engine replica, which may outlive the Moderation deployment.

    The last step of a KubeRay upgrade scales all deployments of the old cluster to zero at once. A replica that is
    still finishing a video then applies the policy in its own process.
    """

    def __init__(self, handle: DeploymentHandle, settings: ServeSettings) -> None:
        super().__init__(handle)
        self._own_checks = PolicyChecks(settings.moderation, recipe.load(settings.recipe).identities)

    def check_frames(self, frames: NDArray[np.uint8]) -> str | None:
        """Check frames as `PolicyChecks.check_frames` does."""
        try:
            return super().check_frames(frames)
        except ModerationUnavailable:
            if not _is_scaled_to_zero():
                raise
        return self._own_checks.check_frames(frames)


def _is_scaled_to_zero() -> bool:
    try:
        return serve.status().target_capacity == 0
    except RayError, RayServeException:  # Serve's controller is restarting. The clip's next check asks again.
        return False
