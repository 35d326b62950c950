"""The graph: `serve run serve.app:app recipe=face-world adapters=runs/demo`, or a config file for `serve deploy`.

client ─▶ Api (FastAPI) ─▶ records (SQL) ◀─ Engine replicas: claim, denoise in one batch, write the clip
                               ▲                 ▲
                               └── Dispatcher ───┘ nudges, lapsed leases, retention, webhooks
"""

from __future__ import annotations

import asyncio
import functools
import os
import time
from typing import Any

from ray import serve
from ray.serve import Application
from ray.serve.handle import DeploymentHandle
from ray.serve.schema import DeploymentStatusOverview

from serve import logs
from serve.middleware import proxy
from serve.readiness import MACHINE, MODEL, EngineStatus
from serve.replica.deployment import EngineReplica, is_alive
from serve.settings import API_CPUS, DISPATCHER_CPUS, ServeSettings, load

NO_PLACE = "to be scheduled"  # what Ray Serve says of a replica for which no node has room
HEALTH_S = 1.0  # a dead replica is replaced after this; Serve's own 10 s are lost time when it was the only one


@serve.ingress()
class Api:
    """The HTTP API. Holds no state: any number of replicas share the records."""

    def __init__(self, settings: dict[str, Any], dispatcher: DeploymentHandle) -> None:
        self.settings = ServeSettings.model_validate(settings)

    def __serve_build_asgi_app__(self) -> Any:
        from serve.api import create_api
        from serve.parts import open_parts, wait_for_database

        logs.set_up(self.settings.log_level)
        wait_for_database(self.settings)
        return create_api(self.settings, open_parts(self.settings, engine))


def engine() -> EngineStatus:
    """The engine's replicas in this application: those that have loaded their model and have not been seen to die."""
    return _engine_at(int(time.monotonic()))


@functools.lru_cache(maxsize=1)
def _engine_at(_second: int) -> EngineStatus:
    """Asked once a second: it takes Ray Serve 60 ms of a core, and anybody may ask."""
    name = serve.get_replica_context().app_name  # first: outside a replica `status` would look for some Ray, and wait
    return read_engine_status(serve.status().applications[name].deployments["Engine"])


def read_engine_status(found: DeploymentStatusOverview) -> EngineStatus:
    """What Ray Serve's status of the deployment means."""
    # RECOVERING is what they are called while Serve's controller starts again.
    alive = sum(count for state, count in found.replica_states.items() if state in ("RUNNING", "RECOVERING"))
    trouble = ""
    if not alive and found.status_trigger == "REPLICA_STARTUP_FAILED":
        trouble = MODEL
    elif not alive and NO_PLACE in found.message:
        trouble = MACHINE
    return EngineStatus(alive, trouble, " ".join(found.message.split()) if trouble else "")


class DispatcherReplica:
    """The one dispatcher. The API holds a handle to it, so that Serve starts both."""

    def __init__(self, settings: dict[str, Any], replicas: DeploymentHandle) -> None:
        from serve.dispatcher import Dispatcher
        from serve.metrics import TenantMetrics
        from serve.parts import open_jobs, open_outbox, open_readiness_checks, wait_for_database

        self.settings = ServeSettings.model_validate(settings)
        logs.set_up(self.settings.log_level)
        wait_for_database(self.settings)

        async def work() -> None:
            await replicas.work.remote()

        self.dispatcher = Dispatcher(
            self.settings,
            open_jobs(self.settings),
            work,
            open_outbox(self.settings),
            open_readiness_checks(self.settings, engine).log_changes,
            TenantMetrics().queues,
            is_alive,
        )
        self.task = asyncio.get_running_loop().create_task(self.dispatcher.run())

    def check_health(self) -> None:
        """Raises what ended the dispatcher's task; Serve then starts another."""
        if self.task.done():
            self.task.result()


def app(arguments: dict[str, Any]) -> Application:
    """The Serve application from its settings (`serve.settings.ServeSettings`); called by `serve run` and `deploy`.

    A Ray that this process starts afterwards has the middlewares of `serve.middleware.proxy`.

    Raises:
        RecipeError: an unknown or impossible setting.
    """
    settings = load(arguments)
    os.environ[proxy.VARIABLE] = proxy.CALLBACK
    plain = settings.model_dump(mode="json", exclude_unset=True)  # a replica keeps what was set explicitly
    replicas = serve.deployment(
        name="Engine",
        max_ongoing_requests=settings.max_batch,
        graceful_shutdown_timeout_s=settings.shutdown_s,
        health_check_timeout_s=max(30.0, settings.lease_s),
        health_check_period_s=HEALTH_S,
        ray_actor_options={"num_cpus": settings.replica_cpus, "num_gpus": settings.replica_gpus},
        autoscaling_config={
            "min_replicas": settings.min_replicas,
            "max_replicas": settings.max_replicas,
            "target_ongoing_requests": settings.max_batch,
            "upscale_delay_s": 1.0,
            "downscale_delay_s": settings.idle_s,
            "downscale_to_zero_delay_s": settings.idle_s,
        },
    )(EngineReplica)
    dispatcher = serve.deployment(
        name="Dispatcher", ray_actor_options={"num_cpus": DISPATCHER_CPUS}, graceful_shutdown_timeout_s=5
    )(DispatcherReplica)
    api = serve.deployment(
        name="Api",
        num_replicas=settings.api_replicas,
        max_ongoing_requests=200,
        ray_actor_options={"num_cpus": API_CPUS},
    )(Api)
    return api.bind(plain, dispatcher.bind(plain, replicas.bind(plain)))
