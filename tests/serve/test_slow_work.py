"""Overload slows the endpoint without stopping it. Only benchmarks/bench_overload.py times it.

Slow work, such as moderation and thumbnails, waits in a `WorkQueue(name, slots, tenant_slots)`. Tenants take turns, and
work that is not expected to finish within its deadline, mostly 25 s here, is rejected at once. Each entry of `arrivals`
lists the tenants that send a request in one second, so "aab" means two requests from a and one from b.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest
import sqlalchemy as sa

from benchmarks.bench_overload import copy_video, idle_pass
from serve import previews
from serve.slow_work import Overloaded, WorkQueue
from tests.serve.animation_bench import finished
from tests.serve.calls import error_of
from tests.serve.earlier_databases import _database_at_revision
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.worker_bench import until

QUIET = ["a", ""] * 20  # These requests never overlap.


async def simulate(queue, clock, arrivals, per_second=1):
    """Send each second's requests to a classifier that needs a second. Return the accepted and the refused."""
    accepted = []
    refused = []
    started = []
    requests = []

    async def request(tenant):
        sent_at = clock.now
        try:
            async with queue.turn(tenant, 25):
                started.append(checked := asyncio.Event())
                await checked.wait()
            accepted.append((tenant, clock.now - sent_at))
        except Overloaded:
            refused.append((tenant, clock.now - sent_at))

    for tenants in arrivals:
        requests += [asyncio.create_task(request(tenant)) for tenant in tenants]
        for _ in range(10):
            await asyncio.sleep(0)
        clock.now += 1
        for _ in started[:per_second]:
            started.pop(0).set()
    return accepted, refused


@pytest.mark.parametrize("load", [2, 10])
@pytest.mark.parametrize("before", [[], QUIET])
def test_a_busy_classifier_works_at_its_capacity_and_the_rest_is_refused_at_once(clock, load, before):
    arrivals = [["flood"] * load + ["quiet"] * (second % 10 == 0) for second in range(200)]
    accepted, refused = asyncio.run(simulate(WorkQueue("checks", 32, 8, clock=clock), clock, before + arrivals))
    assert len(accepted) == sum(map(len, before)) + len(arrivals)
    assert max(waited_s for _, waited_s in accepted[-100:]) <= 30
    assert set(refused) == {("flood", 0)}


@pytest.mark.parametrize("burst", ["a" * 80, "abcdefghij" * 8])
def test_every_burst_that_a_parallel_service_can_finish_is_accepted_after_single_requests(clock, burst):
    arrivals = [*QUIET, burst, *[""] * 25] * 2
    accepted, refused = asyncio.run(simulate(WorkQueue("checks", 32, 8, clock=clock), clock, arrivals, per_second=4))
    assert (len(accepted), refused) == (200, [])
    assert max(waited_s for _, waited_s in accepted) <= 25


def test_a_queue_remembers_that_its_work_does_not_run_in_parallel(clock):
    arrivals = ["a" * 30, *[""] * 30, *QUIET, "b" * 40, *[""] * 30]
    _, refused = asyncio.run(simulate(WorkQueue("checks", 32, 8, clock=clock), clock, arrivals))
    # At one request per second, only 25 of the 40 can finish in time.
    assert refused == [("b", 0)] * 15


def test_long_tasks_do_not_start_together_in_the_hope_that_they_run_in_parallel(clock):
    queue = WorkQueue("checks", 32, 8, clock=clock)
    started = []

    async def request(tenant):
        async with queue.turn(tenant, 25):
            started.append(clock.now)
            await asyncio.sleep(0)
            clock.now += 15

    async def scenario():
        for tenants in ("a", "a", "a", "abc"):
            await asyncio.gather(*map(request, tenants))

    asyncio.run(scenario())
    assert [at - started[0] for at in started] == [0, 15, 30, 45, 60, 75]


def test_tenants_take_turns(clock):
    accepted, _ = asyncio.run(simulate(WorkQueue("checks", 1, 1, clock=clock), clock, ["aaaabbc", *[""] * 7]))
    assert "".join(tenant for tenant, _ in accepted) == "abcabaa"


def test_abandoned_work_keeps_its_slot_until_it_ends_and_waiting_work_never_starts():
    queue = WorkQueue("checks", 1, 1)
    gate = threading.Event()
    done = []

    async def scenario():
        abandoned = await queue.start("a", lambda: done.append("started") or gate.wait(60), 0.01)
        until(lambda: done)
        abandoned.cancel()
        with pytest.raises(Overloaded):
            await queue.run("b", lambda: done.append("late"), 0.01)
        gate.set()
        await queue.run("b", lambda: done.append("next"), 60)

    asyncio.run(scenario())
    assert done == ["started", "next"]


def test_waiting_thumbnails_hold_no_request_thread(tmp_path, monkeypatch):
    bench = Bench(tmp_path)
    gate = threading.Event()
    render = previews.make_thumbnail
    cached, new = (f"/v1/videos/{finished(bench, bench.a)}/content?variant=thumbnail" for _ in range(2))
    bench.a.get(cached).raise_for_status()
    monkeypatch.setattr(previews, "make_thumbnail", lambda *arguments: gate.wait(60) and render(*arguments))
    monkeypatch.setattr("serve.slow_work.MAX_PER_TENANT", 45)  # There are 40 request threads.

    async def scenario():
        transport = httpx.ASGITransport(bench.endpoint.app)
        async with httpx.AsyncClient(transport=transport, base_url="http://api", headers=bench.a.headers) as client:
            gallery = [asyncio.create_task(client.get(new)) for _ in range(46)]
            refused = await next(asyncio.as_completed(gallery))
            assert (error_of(refused, 429)["code"], refused.headers["retry-after"]) == ("rate_limit_exceeded", "5")
            ok(await client.get("/v1/videos", headers=bench.b.headers))
            (await client.get(cached)).raise_for_status()
            assert sum(request.done() for request in gallery) == 1
            gate.set()
            assert sum(response.is_success for response in await asyncio.gather(*gallery)) == 45

    asyncio.run(scenario())


def test_the_idle_dispatcher_does_not_read_the_stored_videos(tmp_path):
    bench = Bench(tmp_path)
    ticks = []
    counts = []
    video = finished(bench, bench.a)
    database = bench.endpoint.database
    # SQLite calls this handler every ten instructions, so `ticks` measures the queries' work.
    sa.event.listen(
        database.engine, "checkout", lambda sqlite, *_: sqlite.set_progress_handler(lambda: ticks.append(1), 10)
    )
    for numbers in (range(100), range(100, 1000)):
        copy_video(database, video, numbers)
        ticks.clear()
        idle_pass(bench.endpoint)
        counts.append(len(ticks))
    assert 0 < counts[1] <= 1.5 * counts[0]


def test_a_migration_behind_a_reader_lets_queries_pass_and_tries_again(make_postgres, monkeypatch, caplog):
    monkeypatch.setattr("serve.database._MIGRATION_PAUSE_S", 0.1)
    with closing(_database_at_revision(make_postgres(), "0018")) as database, ThreadPoolExecutor(1) as pool:
        with database.reading() as backup:
            backup.exec_driver_sql("select id from jobs")
            migration = pool.submit(database.migrate)
            until(lambda: backup.exec_driver_sql("select count(*) from pg_locks where not granted").scalar())
            with database.reading() as poll:
                poll.exec_driver_sql("set local lock_timeout = '20s'")
                poll.exec_driver_sql("select id from jobs")
            assert not migration.done()
        migration.result(60)
        assert sa.inspect(database.engine).has_table("take_downs")
    assert "waits for another transaction" in caplog.text
