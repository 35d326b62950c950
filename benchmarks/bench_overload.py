"""Measures the endpoint under overload: moderation, a gallery of new thumbnails, and many stored videos.

    python -m benchmarks.bench_overload

The API runs in this process with SQLite and without Ray. The classifier and the decoder are stand-ins that sleep, so
the figures show how work waits, and not how it competes for cores. It takes about four minutes.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import httpx

from magicid.videos.moderation.turns import Turns
from serve import previews
from serve.database import Database
from serve.dispatcher import MAINTENANCE_S, POLL_S, Dispatcher
from serve.moderation.checks import Moderation
from serve.tables import jobs
from tests.serve.endpoint import Endpoint, Server
from tests.serve.job_records import make_job

CHECK_S = 1.0
DECODE_S = 0.5
LOAD_S, MEASURED_S = 80, 30  # Only the end of the load counts, when the queue has long been full.


def copy_video(database: Database, video_id: str, numbers: range) -> None:
    """Store a copy of a video's row for each number."""
    with database.session() as connection:
        row = dict(connection.execute(jobs.select().where(jobs.c.id == video_id)).mappings().one())
        for start in range(0, len(numbers), 1000):
            connection.execute(jobs.insert(), [row | {"id": f"video_{n:032x}"} for n in numbers[start : start + 1000]])


def idle_pass(endpoint: Endpoint) -> float:
    """Run the queries on videos that an idle dispatcher makes every two seconds, and return their CPU seconds."""
    dispatcher = Dispatcher(endpoint.settings, endpoint.jobs, mock.Mock(), mock.Mock())
    tasks = [dispatcher.update_job_duration, dispatcher.reclaim, dispatcher.expire, dispatcher.warn_of_low_likeness]
    start = time.process_time()
    for task in tasks:
        task()
    endpoint.jobs.waiting_by_tenant()
    for _ in range(round(MAINTENANCE_S / POLL_S)):
        endpoint.jobs.open_work()
    return time.process_time() - start


def _client(endpoint: Endpoint, server: Server, tenant: str) -> httpx.AsyncClient:
    headers = {"Authorization": f"Bearer {endpoint.tenants.add(tenant, max_open=1000, requests_per_minute=100_000)}"}
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    return httpx.AsyncClient(base_url=server.address, headers=headers, timeout=120, limits=limits, trust_env=False)


def _finished_video(endpoint: Endpoint) -> str:
    make_job(endpoint.jobs, "busy")
    return endpoint.finish(endpoint.claim()).id


async def accepted_share(endpoint: Endpoint, load: int) -> float:
    """Send `load` times the prompts that the classifier can check. Return the accepted ones as a share of that."""
    turns = Turns()
    accepted_at = []

    def check_text(_: str) -> None:
        with turns.take():
            for _batch in range(2):
                turns.give_way()
                time.sleep(CHECK_S / 2)

    context = endpoint.app.state.context
    context.parts = replace(context.parts, moderation=Moderation(mock.Mock(check_text=check_text), mock.Mock()))
    with Server(endpoint.app) as server:
        async with _client(endpoint, server, "busy") as client:

            async def send(after_s: float) -> None:
                await asyncio.sleep(after_s)
                if (await client.post("/v1/videos", json={"prompt": "a person nods"})).is_success:
                    accepted_at.append(time.monotonic())

            await send(0)
            end = time.monotonic() + LOAD_S
            await asyncio.gather(*(send(number * CHECK_S / load) for number in range(round(LOAD_S * load / CHECK_S))))
    return sum(end - MEASURED_S < at <= end for at in accepted_at) * CHECK_S / MEASURED_S


async def list_seconds(endpoint: Endpoint) -> tuple[list[float], list[float]]:
    """Return the times of another tenant's lists, when idle and from the request of 100 new thumbnails to their end."""
    render = previews.make_thumbnail

    def slow_render(*arguments: Any) -> bytes:
        time.sleep(DECODE_S)
        return render(*arguments)

    with Server(endpoint.app) as server, mock.patch.object(previews, "make_thumbnail", slow_render):
        async with _client(endpoint, server, "busy") as owner, _client(endpoint, server, "other") as other:

            async def timed_list() -> float:
                await asyncio.sleep(0.1)
                start = time.monotonic()
                (await other.get("/v1/videos")).raise_for_status()
                return time.monotonic() - start

            urls = [f"/v1/videos/{_finished_video(endpoint)}/content?variant=thumbnail" for _ in range(100)]
            await timed_list()
            idle = [await timed_list() for _ in range(100)]
            busy = []
            gallery = asyncio.gather(*map(owner.get, urls))
            while not gallery.done():
                busy.append(await timed_list())
            for response in gallery.result():
                response.raise_for_status()
    return idle, busy


def main() -> None:
    """Print each figure with its ratio."""
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        for load in (2, 10):
            share = asyncio.run(accepted_share(Endpoint(Path(folder, f"load-{load}")), load))
            print(f"Accepted prompts at {load} times the capacity: {share:.2f} of the capacity")
        idle, busy = asyncio.run(list_seconds(Endpoint(Path(folder, "gallery"))))
        before, during = (1000 * statistics.mean(times) for times in (idle, busy))
        print(f"Another tenant's list: {during:.1f} ms against {before:.1f} ms, or {during / before:.1f} times")
        print(f"The slowest of those {len(busy)} lists: {max(busy):.2f} s")
        endpoints = {count: Endpoint(Path(folder, str(count))) for count in (10_000, 100_000)}
        for count, endpoint in endpoints.items():
            copy_video(endpoint.database, _finished_video(endpoint), range(count))
        rounds = [[idle_pass(endpoint) for endpoint in endpoints.values()] for _ in range(15)]
        few, many = (1000 * statistics.median(times) for times in zip(*rounds))
        print(f"The idle dispatcher: {many:.1f} CPU ms against {few:.1f}, or {many / few:.2f} times")


if __name__ == "__main__":
    main()
