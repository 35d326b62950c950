"""The claim order: tenants share the work by weight, and a cached adapter may move a video ahead by one place.

Workers claim queued videos by start-time fair queueing, in which the lowest `start_tag` goes first. A video's work is
its number of sampling steps, which is 10 by default in `make_job`. `resident` holds the locations of the adapters that
the worker has cached.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from serve.database import Database
from serve.records.jobs import JobStore
from serve.records.tenants import TenantStore
from serve.schema import Job
from serve.tables import jobs, shares
from tests.serve.job_records import ADA, Clock, claim, make_job, migrated_database, open_store

WEIGHTS = {"a": 1.0, "b": 2.0, "c": 0.7}
STEPS = st.tuples(st.sampled_from(sorted(WEIGHTS)), st.sampled_from([4, 10, 50]))
once_per_test = settings(max_examples=12, suppress_health_check=[HealthCheck.function_scoped_fixture])


@pytest.fixture
def weighted(database: Database, store: JobStore) -> JobStore:
    tenants = TenantStore(database)
    for name, weight in WEIGHTS.items():
        tenants.add(name, weight=weight)
    return store


def clear(database: Database) -> None:
    with database.session() as connection:
        for table in (jobs, shares):
            connection.execute(sa.delete(table))


class BruteForce:
    """A reference scheduler: the waiting tenant with the least work per weight goes next, with its oldest video.

    An idle tenant earns no credit. When it returns, it counts as having received as much work as the tenant that was
    served last.
    """

    def __init__(self) -> None:
        self.given = dict.fromkeys(WEIGHTS, 0.0)
        self.waiting: dict[str, list[tuple[float, int, str]]] = {name: [] for name in WEIGHTS}
        self.served = 0.0

    def create(self, tenant: str, now: float, steps: int, job_id: str) -> None:
        if not self.waiting[tenant]:
            self.given[tenant] = max(self.given[tenant], self.served)
        self.waiting[tenant].append((now, steps, job_id))

    def next(self) -> str | None:
        ready = [(self.given[name], queue[0][0], name) for name, queue in self.waiting.items() if queue]
        if not ready:
            return None
        self.served, _, name = min(ready)
        _, steps, job_id = self.waiting[name].pop(0)
        self.given[name] += steps / WEIGHTS[name]
        return job_id


@once_per_test
@given(operations=st.lists(STEPS | st.none(), max_size=25))
def test_videos_are_claimed_in_the_fair_order(
    weighted: JobStore, database: Database, clock: Clock, operations: list[tuple[str, int] | None]
) -> None:
    clear(database)
    rule = BruteForce()
    for operation in operations:
        clock.now += 1
        if operation is None:
            assert (job.id if (job := weighted.leases.claim("w")) else None) == rule.next()
        else:
            tenant, steps = operation
            rule.create(tenant, clock.now, steps, make_job(weighted, tenant, steps=steps).id)
    while (expected := rule.next()) is not None:
        assert claim(weighted).id == expected
    assert weighted.leases.claim("w") is None


@once_per_test
@given(operations=st.lists(STEPS | st.sampled_from(["claim", "release", "cancel"]), max_size=25))
def test_queue_positions_match_the_order_of_claims(
    weighted: JobStore, database: Database, operations: list[tuple[str, int] | str]
) -> None:
    clear(database)
    created: list[Job] = []
    held: list[Job] = []
    for operation in operations:
        if isinstance(operation, tuple):
            created.append(make_job(weighted, operation[0], steps=operation[1]))
        elif operation == "claim":
            held += [job] if (job := weighted.leases.claim("w")) else []
        elif operation == "release" and held:
            job = held.pop()
            assert weighted.leases.release(job.id, job.fence)
        elif operation == "cancel" and created:
            weighted.cancel(created[len(created) // 2].id, None)
            held = [job for job in held if job.id != created[len(created) // 2].id]
    positions = {job.id: weighted.queue_position(job) for job in created}
    assert {job.id: weighted.get_with_position(job.id, job.tenant) for job in created} == {
        job_id: (weighted.get(job_id, None), place) for job_id, place in positions.items()
    }
    waiting = sorted(
        (job_id for job_id in positions if positions[job_id] is not None), key=lambda job_id: positions[job_id] or 0
    )
    assert [positions[job_id] for job_id in waiting] == list(range(len(waiting)))
    claimed: list[str] = []
    while job := weighted.leases.claim("w"):
        claimed.append(job.id)
    assert claimed == waiting


def test_busy_tenants_share_by_weight_and_idle_time_earns_no_credit(weighted: JobStore) -> None:
    for _ in range(30):
        make_job(weighted, "a")
        make_job(weighted, "b")
    first = [claim(weighted).tenant for _ in range(12)]
    assert (first.count("a"), first.count("b")) == (4, 8)
    for _ in range(12):
        make_job(weighted, "c")  # idle until now
    then = [claim(weighted).tenant for _ in range(37)]
    assert all(abs(then.count(name) - 10 * weight) <= 1 for name, weight in WEIGHTS.items())


def test_cancelled_videos_are_not_held_against_their_tenant(weighted: JobStore, clock: Clock) -> None:
    for job in [make_job(weighted, "a") for _ in range(20)]:
        weighted.cancel(job.id, "a")
    uncancelled = make_job(weighted, "a")
    clock.now += 1
    for _ in range(5):
        make_job(weighted, "b")
    assert claim(weighted).id == uncancelled.id


def test_a_cached_adapter_wins_a_tie(store: JobStore, clock: Clock) -> None:
    created = []
    for tenant, place in (("a", "far"), ("b", "near"), ("c", "near"), ("a", "near")):
        created.append(make_job(store, tenant, target=replace(ADA, location=place)).id)
        clock.now += 1
    claimed = [store.leases.claim("w", resident={"near"}).id for _ in created]
    assert claimed == [created[1], created[2], created[0], created[3]]


def test_a_cached_adapter_moves_ahead_by_at_most_one_video(store: JobStore, clock: Clock) -> None:
    far = [make_job(store, "a", target=replace(ADA, location="far")).id for _ in range(2)]
    clock.now += 1
    near = [make_job(store, "b", target=replace(ADA, location="near")).id for _ in range(3)]
    # Start tags: far 0, 10; near 0, 10, 20. The cache bonus makes near -10, 0, 10; the lower start tag wins a tie.
    claimed = [store.leases.claim("w", resident={"near"}).id for _ in range(5)]
    assert claimed == [near[0], far[0], near[1], far[1], near[2]]


def test_the_order_holds_among_thousands_of_open_videos(tmp_path: Path) -> None:
    database = migrated_database(f"sqlite:///{tmp_path / 'records.sqlite'}")
    store = open_store(database, max_queued=10_000)
    last = make_job(store)
    with database.session() as connection:
        row = dict(connection.execute(sa.select(jobs)).mappings().one())
        copies = [
            row
            | {"id": f"video_{number:032x}", "tenant": f"t{number % 50}"}
            | {"start_tag": -float(number % 997), "finish_tag": 10.0 - number % 997}
            for number in range(4000)
        ]
        connection.execute(sa.insert(jobs), copies)

    assert store.queue_position(last) == 4000
    first = [store.leases.claim("w") for _ in range(4)]
    assert [job.id for job in first] == [f"video_{number:032x}" for number in (996, 1993, 2990, 3987)]  # tag -996
    assert store.queue_position(last) == 3996
    assert store.open_work().queued == 3997
    database.close()
