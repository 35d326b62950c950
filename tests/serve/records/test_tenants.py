"""Tests of tenants: hashed API keys, grants, and a rate limit that all processes share.

A tenant is a customer of the API, and a grant lets it use a person's adapter that another tenant owns. `store.add`
returns the new tenant's key. `count_request` returns 0.0 for an allowed request, and otherwise the seconds to wait.
"""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from serve.database import Database
from serve.records import usage
from serve.records.tenants import Tenant, TenantError, TenantStore, may_use
from serve.tables import former_keys, tenants
from tests.serve.job_records import Clock, claim, make_job, open_store
from tests.serve.processes import in_processes


@pytest.fixture
def store(database: Database, clock: Clock) -> TenantStore:
    return TenantStore(database, clock)


def signed_in(store: TenantStore, key: str) -> Tenant:
    tenant = store.authenticate(key)
    assert tenant is not None
    return tenant


def test_only_the_exact_key_authenticates_its_tenant(store: TenantStore) -> None:
    ada = store.add("ada", weight=2.5, max_open=3, requests_per_minute=60, grants=["carla", "dora", "carla"])
    bob = store.add("bob", admin=True)
    expected = Tenant("ada", False, 2.5, 3, 60, frozenset({"carla", "dora"}))
    assert store.authenticate(ada) == expected
    assert store.authenticate(bob) == Tenant("bob", True, 1.0, 100, 600, frozenset())
    assert store.list() == [expected, store.authenticate(bob)]
    for wrong in (
        "",
        ada[:-1],
        ada + "x",
        ada.swapcase(),
        ada[:12],
        f" {ada}",
        f"{ada}\0",
        "ada",
        "ключ" * 12,
        "\ud800",
    ):
        assert store.authenticate(wrong) is None


def test_two_keys_with_the_same_prefix_authenticate_different_tenants(store: TenantStore) -> None:
    for name in ("ada", "bob"):
        assert (
            store.add(name, key=f"the-same-beginning-of-a-long-key-{name}")
            == f"the-same-beginning-of-a-long-key-{name}"
        )
    for name in ("ada", "bob"):
        assert signed_in(store, f"the-same-beginning-of-a-long-key-{name}").name == name


def test_a_stored_key_cannot_be_read_back(store: TenantStore, database: Database) -> None:
    key = store.add("ada")
    again = f"{key[:12]}{'x' * 40}"
    store.add("bob", key=again)
    with database.reading() as connection:
        rows = connection.execute(sa.select(tenants)).mappings().all()
    for row in rows:
        assert not any(key[12:] in str(value) or again[12:] in str(value) for value in row.values())
    assert len({row["key_salt"] for row in rows}) == 2


def test_invalid_tenants_and_changes_are_rejected(store: TenantStore) -> None:
    key = store.add("ada")
    with pytest.raises(TenantError, match="'ada' already"):
        store.add("ada")
    assert signed_in(store, key).name == "ada"
    for key in ("short", "ä" * 40, "\n" * 40):
        with pytest.raises(TenantError, match="'bob'") as caught:
            store.add("bob", key=key)
        assert key not in str(caught.value)
    for limit, value in (
        ("weight", 0),
        ("weight", math.nan),
        ("weight", math.inf),
        ("max_open", 0),
        ("requests_per_minute", 0),
        ("gpu_seconds_per_month", 0),
    ):
        for write in (lambda **limits: store.add("bob", **limits), lambda **limits: store.change("ada", **limits)):
            with pytest.raises(TenantError, match=f"{limit} must be a number above 0"):
                write(**{limit: value})
    with pytest.raises(TenantError, match="no change was given"):
        store.change("ada")
    for name in ("", "a\nb", "a\0b"):
        with pytest.raises(TenantError, match="name"):
            store.add(name)
    for change in (
        store.remove,
        store.rotate,
        lambda name: store.change(name, weight=2),
        lambda name: store.grant(name, "x"),
        lambda name: store.revoke(name, "x"),
    ):
        with pytest.raises(TenantError, match="no tenant 'nobody'"):
            change("nobody")
    assert [tenant.name for tenant in store.list()] == ["ada"]


def test_grants_are_given_and_revoked(store: TenantStore) -> None:
    key = store.add("ada")
    assert not may_use(signed_in(store, key), "carla", "team-c")
    store.grant("ada", "carla")
    store.grant("ada", "carla")
    assert may_use(signed_in(store, key), "carla", "team-c")
    assert not may_use(signed_in(store, key), "dora", "team-c")
    store.revoke("ada", "carla")
    store.revoke("ada", "carla")
    assert signed_in(store, key).grants == frozenset()


def test_owners_and_admins_need_no_grant(store: TenantStore) -> None:
    ada = signed_in(store, store.add("ada"))
    root = signed_in(store, store.add("root", admin=True))
    assert may_use(ada, "x", "ada")
    assert may_use(root, "x", "ada")
    assert not may_use(ada, "x", "bob")
    assert not may_use(ada, "x", None)


def test_a_removed_tenant_is_gone_with_its_grants(store: TenantStore) -> None:
    key = store.add("ada", grants=["carla"])
    ada = signed_in(store, key)
    store.remove("ada")
    assert store.authenticate(key) is None
    assert store.count_request(ada) == 0.0  # This request was authenticated before the removal.
    assert signed_in(store, store.add("ada")).grants == frozenset()


def test_rotation_changes_only_the_key_and_old_keys_expire_on_time(
    store: TenantStore, database: Database, clock: Clock
) -> None:
    first = store.add("ada", weight=2, max_open=3, gpu_seconds_per_month=50, grants=["carla"])
    ada = signed_in(store, first)
    second = store.rotate("ada", keep_s=100)
    third = store.rotate("ada", keep_s=50)

    def validity() -> list[bool]:
        results = [TenantStore(database, clock).authenticate(key) for key in (first, second, third)]
        assert all(result in (None, ada) for result in results)
        return [result is not None for result in results]

    assert validity() == [True, True, True]
    assert len({tenant.key_hash for tenant in store.viewers_of("ada")}) == 3, "each valid key keeps its links"
    clock.now += 50
    assert validity() == [False, False, True], "the last rotation limits all older keys"
    fourth = store.rotate("ada")
    assert store.authenticate(third) is None
    assert signed_in(store, fourth) == ada
    with database.reading() as connection:
        assert connection.execute(sa.select(former_keys)).all() == []
    store.rotate("ada", keep_s=100)
    store.remove("ada")
    assert store.authenticate(fourth) is None


def test_a_change_affects_only_the_given_values(store: TenantStore) -> None:
    key = store.add("ada", weight=2, max_open=3, gpu_seconds_per_month=50, grants=["carla"])
    ada = signed_in(store, key)
    assert store.change("ada", max_open=7, admin=True) == {"max_open": 7, "admin": True}
    assert signed_in(store, key) == replace(ada, max_open=7, admin=True)
    assert store.change("ada", gpu_seconds_per_month=math.inf) == {"gpu_seconds_per_month": None}
    assert signed_in(store, key) == replace(ada, max_open=7, admin=True, gpu_seconds_per_month=math.inf)


def test_a_reused_name_inherits_nothing_from_the_removed_tenant(
    store: TenantStore, database: Database, clock: Clock
) -> None:
    jobs = open_store(database, clock)
    store.add("ada")
    for _ in range(2):
        made = make_job(jobs, "ada")
        waiting = make_job(jobs, "ada")
        job = claim(jobs)
        jobs.leases.complete(job.id, job.fence, video_uri="v", video_sha256="0", gpu_seconds=2.5)
        store.remove("ada")
        assert jobs.get(waiting.id, "ada").status == "queued"
        clock.now += 1
        store.add("ada")
        assert jobs.list("ada") == ([], False)
        former = jobs.get(made.id, None).tenant
        assert former.startswith("ada~1970")
        assert {item.id for item in jobs.list(former)[0]} == {made.id, waiting.id}
        day = date(1970, 1, 1)
        assert usage.read(database, day, day, "ada") == []
        assert usage.read(database, day, day, former)[0].gpu_seconds == 2.5
        jobs.cancel(waiting.id, None)


def test_other_processes_see_a_change_within_a_second(
    store: TenantStore, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [50.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    other = TenantStore(database)
    key = store.add("ada")
    assert signed_in(other, key).grants == frozenset()
    store.grant("ada", "carla")
    assert signed_in(store, key).grants == {"carla"}, "the changing process sees it at once"
    assert signed_in(other, key).grants == frozenset()
    now[0] += 1.01
    assert signed_in(other, key).grants == {"carla"}
    store.remove("ada")
    assert store.authenticate(key) is None
    now[0] += 1.01
    assert other.authenticate(key) is None


def test_processes_take_a_second_of_tokens_at_once_without_exceeding_the_rate(
    store: TenantStore, database: Database, clock: Clock
) -> None:
    ada = signed_in(store, store.add("ada", requests_per_minute=600))
    other = TenantStore(database, clock)
    assert [store.count_request(ada), other.count_request(ada)] == [0.0, 0.0]
    with database.reading() as connection:
        assert connection.execute(sa.select(tenants.c.tokens)).scalar_one() == 600 - 2 * 10
    allowed = 2 + sum(item.count_request(ada) == 0.0 for _ in range(400) for item in (store, other))
    assert allowed == 600


def test_the_rate_limit_is_a_token_bucket_that_refills(store: TenantStore, clock: Clock) -> None:
    ada = signed_in(store, store.add("ada", requests_per_minute=30))
    bob = signed_in(store, store.add("bob", requests_per_minute=30))
    assert [store.count_request(ada) for _ in range(30)] == [0.0] * 30
    assert store.count_request(ada) == pytest.approx(2.0)
    clock.now += 0.5
    assert store.count_request(ada) == pytest.approx(1.5)
    assert store.count_request(bob) == 0.0
    clock.now += 1.5
    assert store.count_request(ada) == 0.0
    assert store.count_request(ada) == pytest.approx(2.0)
    clock.now -= 50  # another machine's clock
    assert store.count_request(ada) == pytest.approx(2.0)
    clock.now += 1_000_000
    assert [store.count_request(ada) for _ in range(30)] == [0.0] * 30
    assert store.count_request(ada) > 0


def _take(start: Any, index: int, url: str, key: str, folder: Path) -> None:
    store = TenantStore(Database(url), lambda: 1000.0)
    ada = signed_in(store, key)
    start.wait(60)
    with ThreadPoolExecutor(4) as pool:
        (folder / str(index)).write_text(
            str(sum(wait == 0.0 for wait in pool.map(lambda _: store.count_request(ada), range(40))))
        )


@pytest.mark.slow
@pytest.mark.process_timing
def test_the_rate_holds_over_threads_and_processes(store: TenantStore, database_url: str, tmp_path: Path) -> None:
    key = store.add("ada", requests_per_minute=50)
    in_processes(2, _take, database_url, key, tmp_path)
    assert sum(int((tmp_path / str(index)).read_text()) for index in range(2)) == 50


def test_an_additional_key_works_until_the_next_rotation(store: TenantStore, clock: Clock) -> None:
    keys = [store.add("t", weight=2), "a key of the operator's own making"]
    store.add_key("t", keys[1])
    clock.now += 1e9
    assert [store.authenticate(key).weight for key in keys] == [2, 2]
    keys.append(store.rotate("t"))
    assert [store.authenticate(key) is not None for key in keys] == [False, False, True]
    with pytest.raises(TenantError):
        store.add_key("nobody", keys[0])
