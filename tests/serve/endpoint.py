"""Runs the HTTP API in a thread, with a real database and real adapters but simulated replicas."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import socket
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
import uvicorn
from PIL import Image
from starlette.types import ASGIApp

from magicid import adapters, recipe, storage
from magicid.adapters import AdapterManifest, AdapterRef
from magicid.adapters.provenance import Claim, sign
from magicid.clips.mp4 import encode_mp4
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from serve.api import Parts
from serve.api.videos.signed_links import Links
from serve.catalog import Catalog
from serve.deletion.service import Deleter
from serve.enrolment.photo_check import InProcessPhotoChecks, PhotoChecks
from serve.parts import open_signer
from serve.readiness import EngineStatus, ReadinessChecks
from serve.records import usage
from serve.records.audit import AuditLog
from serve.records.enrolment_photos import PhotoStore
from serve.records.enrolments import EnrolmentLimits, EnrolmentStore
from serve.records.jobs import JobStore
from serve.records.tenants import TenantStore
from serve.schema import GenerationResult, Job
from serve.settings import ServeSettings
from tests.serve.job_records import migrated_database
from tests.serve.shared_routes import create_api_with_shared_routes

BASE = "face-world"
BASE_SHA256 = "b" * 64
FRAMES, SIDE, FPS = 13, 48, 8


def publish(run: str, identity_id: str, owner: str, value: float = 1.0, **details) -> AdapterRef:
    """Publish a tiny adapter. A different `value` gives a different version."""
    tensors = {f"transformer.proj.lora_{side}.weight": torch.full((1, 2), value) for side in "AB"}
    manifest = AdapterManifest(
        BASE_SHA256, "r" * 64, rank=1, alpha=1.0, owner=owner, consent=f"s3://forms/{identity_id}", **details
    )
    return adapters.publish(run, identity_id, adapters.to_bytes(tensors, 1, 1.0), manifest)


def store_identity(run: str, name: str, photos: Iterable[np.ndarray] = ()) -> None:
    """Write a person's photos (H, W, 3) and identity record into a run, as training does."""
    uris = []
    for number, pixels in enumerate(photos):
        file = io.BytesIO()
        Image.fromarray(pixels).save(file, "PNG")
        uris.append(f"identities/{name}/photo-{number}.png")
        storage.write_bytes(Run(run).path(uris[-1]), file.getvalue())
    Run(run).write(identity_uri(name), [Identity(name, "team-a", uris)], Identity)


@functools.cache
def colour_clip(seed: int) -> bytes:
    """Return an MP4 clip of moving colours that depends on the seed."""
    x, y, t = np.meshgrid(np.arange(SIDE), np.arange(SIDE), np.arange(FRAMES), indexing="xy")
    channels = [128 + 90 * np.sin((x * a + y * b) / 9 + t / 2 + seed) for a, b in ((1, 0), (0, 1), (1, 1))]
    frames = np.stack(channels, axis=-1).transpose(2, 0, 1, 3)
    return encode_mp4(frames.astype(np.uint8), FPS)


class Endpoint:
    """The API's ASGI app and all the components behind it.

    Attributes:
        keys: The API key of each tenant: `team-a` owns ada, `team-b` owns bruno, and `root` is an admin.
    """

    def __init__(self, folder: Path, photo_checks: PhotoChecks | None = None, **values: Any) -> None:
        base = values.get("base", BASE)
        self.run = str(folder / "run")
        self.settings = ServeSettings.model_validate(
            {"recipe": BASE, "adapters": self.run, "data": str(folder / "data"), **values}
        )
        self.ada = publish(self.run, "ada", "team-a")
        self.bruno = publish(self.run, "bruno", "team-b")
        self.database = migrated_database(self.settings.database_url)
        self.jobs = JobStore(
            self.database,
            lease_s=self.settings.lease_s,
            max_attempts=self.settings.max_attempts,
            retention_s=self.settings.retention_s,
            max_queued=self.settings.max_queued,
        )
        self.tenants = TenantStore(self.database)
        self.audit = AuditLog(self.database)
        self.keys = {name: self.tenants.add(name) for name in ("team-a", "team-b")}
        self.keys["root"] = self.tenants.add("root", admin=True)
        self.engine = EngineStatus(1)
        self.signer = open_signer(self.settings)
        self.links = Links(self.database)
        limits = EnrolmentLimits(self.settings.max_identities, self.settings.max_trainings, min_photos=3)
        self.enrolments = EnrolmentStore(self.database, base, limits)
        self.photos = PhotoStore(self.database, 20)
        self.photo_checks = photo_checks or InProcessPhotoChecks(recipe.load(BASE))
        self.catalog = Catalog(self.run, base, BASE_SHA256, refresh_s=0, is_enrolled=self.enrolments.is_known)
        self.deleter = Deleter(self.settings, self.database, self.jobs, self.tenants, self.enrolments, self.photos, 0)
        self.parts = Parts(
            jobs=self.jobs,
            tenants=self.tenants,
            audit=self.audit,
            catalog=self.catalog,
            recipe=recipe.load(self.settings.recipe),
            signer=self.signer,
            links=self.links,
            usage=functools.partial(usage.read, self.database),
            engine=lambda: self.engine,
            readiness=ReadinessChecks(self.database, self.settings.clips_location, lambda: self.engine),
            enrolments=self.enrolments,
            photos=self.photos,
            photo_checks=self.photo_checks,
            deleter=self.deleter,
        )
        self.app = create_api_with_shared_routes(self.settings, self.parts)

    def file(self, job: Job) -> str:
        """Return the path of a finished job's video."""
        return storage.join(self.settings.clips_location, str(job.video_uri))

    def claim(self) -> Job:
        """Claim the next job, as a replica does."""
        job = self.jobs.leases.claim("worker")
        assert job is not None
        return job

    def finish(self, job: Job, made: GenerationResult | None = None) -> Job:
        """Write a clip for a claimed job and complete it."""
        uri = f"{job.id[-2:]}/{job.id}-{job.fence}.mp4"
        claim = Claim(BASE, BASE_SHA256, job.target.version, "2030-01-01T00:00:00+00:00")
        video = sign(colour_clip(job.request.seed % 6), claim, self.signer)
        digest = storage.write_bytes(storage.join(self.settings.clips_location, uri), video)
        assert self.jobs.leases.complete(job.id, job.fence, video_uri=uri, video_sha256=digest, made=made)
        return self.jobs.get(job.id, None)

    @contextlib.contextmanager
    def replica(self) -> Iterator[None]:
        """Simulate a replica: claim jobs in a thread, report 50% progress and complete them."""
        stop = threading.Event()

        def work() -> None:
            while not stop.wait(0.02):
                if job := self.jobs.leases.claim("worker"):
                    self.jobs.leases.heartbeat("worker", {job.id: (job.fence, 50)})
                    self.finish(job)

        thread = threading.Thread(target=work)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


class Server(uvicorn.Server):
    """A context manager that runs uvicorn in a thread and serves at `address`.

    It replaces uvicorn's main loop and shutdown, whose sleeps would add up to 0.2 s to every test.
    """

    def __init__(self, app: ASGIApp) -> None:
        super().__init__(uvicorn.Config(app, log_level="critical", lifespan="off"))
        self._up = threading.Event()
        self._leaving = asyncio.Event()
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._socket.getsockname()[1]
        self.address = f"http://127.0.0.1:{self.port}"
        self._thread = threading.Thread(target=self.run, kwargs={"sockets": [self._socket]})

    async def main_loop(self) -> None:
        """Signal that the server accepts connections, and serve until the context is left."""
        await self.on_tick(0)  # This sets the default response headers.
        self._loop = asyncio.get_running_loop()
        self._up.set()
        await self._leaving.wait()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Close the connections, and give running requests a second to finish."""
        for server in self.servers:
            server.close()
        for connection in list(self.server_state.connections):
            connection.shutdown()
        if self.server_state.tasks:
            await asyncio.wait(self.server_state.tasks, timeout=1)

    def __enter__(self) -> Server:
        self._thread.start()
        assert self._up.wait(20)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._leaving.set)
        self._thread.join()
        self._socket.close()
