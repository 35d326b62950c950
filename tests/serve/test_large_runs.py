"""No route and no periodic task does more work in a larger run, apart from the listed exceptions.

`benchmarks.aged_operations` sends each request with cold caches. The work is counted as S3 requests, listed entries
and SQLite's instructions. `benchmarks.bench_scale` makes the same comparison on PostgreSQL with 100,000 people.
"""

from itertools import product

import pytest

from benchmarks import aged_operations
from benchmarks.aged_endpoint import AgedEndpoint
from benchmarks.aged_site import COUNTS, ColdRequests, Site
from benchmarks.memory_bucket import memory_bucket
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import CONSENT

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("large-runs")]

SIZES = (200, 1800)  # Both runs are too large to be listed at once. The larger one gets a full pass every 65 seconds.
MARGINS = {"requests": 10, "listed": 30, "rows": 2000}  # Each is far below the cost of touching 1,600 more people.
BACKUP = "backup --only-permissions"
EXCEPTIONS = {
    "GET /v1/reviews/summary": "It counts everyone, so it reads all rows of the index.",
}
"""The routes and tasks that are not measured, with the reasons.

Two forms of measured routes also grow: GET /v1/models without a parameter, and a search for any part of a name in
GET /v1/reviews.
"""


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    measured = []
    with memory_bucket() as bucket:
        for people in SIZES:
            site = Site(AgedEndpoint(people, tenants=4), bucket, tmp_path_factory.mktemp("data"))
            site.stop_clocks()
            site.settle()
            aged_operations.measure_tasks(site)
            aged_operations.measure_requests(site)
            aged_operations.measure_restart(site)
            aged_operations.measure_permission_backup(site, f"{bucket.url}/backup-{people}")
            measured.append(site)
    return measured


def test_every_route_and_task_is_measured_or_is_an_exception(sites):
    site = sites[0]
    routes = {f"{method.upper()} {path}" for path, methods in site.app.openapi()["paths"].items() for method in methods}
    tasks = {f"task {name}" for name in (*site.dispatcher.periodic_tasks, "dispatch")}
    measured = {name.partition(",")[0] for name in site.results}
    assert (routes | tasks) - measured == EXCEPTIONS.keys(), "measure it in benchmarks/aged_operations.py"


def test_no_work_grows_with_the_run(sites):
    small, large = (site.results for site in sites)
    grown = {
        f"{name}: {count}": (small[name][count], large[name][count])
        for name in small.keys() - {BACKUP}
        for count in COUNTS
        if large[name][count] > 1.25 * small[name][count] + MARGINS[count]
    }
    assert grown == {}
    assert all(any(work[count] for work in large.values()) for count in COUNTS), "a meter counts nothing"


def test_an_unchanged_backup_of_the_permissions_needs_only_further_listings(sites):
    small, large = (site.results[BACKUP] for site in sites)
    assert large["requests"] - small["requests"] <= (large["listed"] - small["listed"]) // 1000 + 4


def test_one_step_of_one_person_rereads_no_other_record(sites):
    for name in ("reconcile_enrolments", "index_people"):
        small, large = (site.results[f"task {name}, one step"]["bytes"] for site in sites)
        assert large < small + 1000


def test_looking_up_a_name_does_not_list_everyone_from_a_manifest(tmp_path):
    work = []
    with memory_bucket() as bucket:
        site = Site(AgedEndpoint(200, tenants=4), bucket, tmp_path)
        publish(site.run.location, "Zoe", "app")
        for people in (1500, 15_000):
            for number, folder in product(range(people), ("adapters", "identities")):
                bucket.put(f"run-200/{folder}/Person-{number}/file", b"")
            site.results.clear()
            app, admin = (ColdRequests(site, tenant) for tenant in ("app", "admin"))
            video = {"model": "demo:Zoe", "prompt": f"a person counts to {people}"}
            assert app("POST /v1/videos", json=video)["model"].startswith("demo:Zoe@")
            error = app("POST /v1/videos", json=video | {"model": "demo:zOE"}, status=404)["error"]
            assert "demo:Zoe" in error["message"]
            app("POST /v1/identities", json={"id": f"new-{people}", **CONSENT})
            app("POST /v1/identities", json={"id": "ZOE", **CONSENT}, status=409)
            app(f"PUT {aged_operations.PERSON}/block", "zoe", status=403)
            admin(f"DELETE {aged_operations.PERSON}/block", "person-1499")
            for caller in (app, admin):
                caller(f"PUT {aged_operations.PERSON}/block", "nobody", status=404)
                caller(f"DELETE {aged_operations.PERSON}", "nobody", status=404)
            work.append({name: result["listed"] for name, result in site.results.items()})
        with site.measuring("a repeated request") as repeated:
            site.parts.catalog.published.refresh_s = 3600
            for _ in range(10):
                site.call("app", "POST", "/v1/videos", 404, json=video | {"model": "demo:nobody"})
    assert repeated["requests"] < 10
    small, large = work
    assert {name: listed for name, listed in large.items() if listed > small[name] + MARGINS["listed"]} == {}
