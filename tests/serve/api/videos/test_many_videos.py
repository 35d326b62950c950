"""Tests of the API's features for tenants with many videos: polls outside the rate limit, filters and priorities.

They also cover the warning header. `bench.a`, `bench.b` and `bench.root` are the clients of two tenants and an admin.
`bench.create` adds a person, by default as "42", and returns the id that the server generated. `make_job` queues a
video directly in the database, by default of ada for the tenant "t".
"""

import json
from dataclasses import replace

import pytest
import sqlalchemy as sa

from magicid import adapters
from serve.records.free_polls import FreePolls
from serve.records.video_filter import VideoFilter
from serve.schema import ScaledTarget, Target
from tests.serve.calls import error_of, post
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import Bench, ok
from tests.serve.job_records import ADA, REQUEST, claim, make_job, migrated_database, open_store

WARNING = "x-magicid-warning"
BRUNO = replace(ADA, model="base:bruno@v1", identity_id="bruno")
ODD_KEY = "a.\"é'[0]%\\"


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path)


def listed(client, path="/v1/videos", **parameters):
    response = client.get(path, params=parameters)
    assert WARNING not in response.headers
    return [item["id"] for item in ok(response)["data"]]


def test_punctual_polls_pass_an_exhausted_rate_limit_and_others_do_not(bench, monkeypatch):
    endpoint = bench.endpoint
    paths = [f"/v1/videos/{post(bench.a)['id']}" for _ in range(3)]
    endpoint.tenants.free_polls = FreePolls(bench.clock)
    counted = []
    monkeypatch.setattr(endpoint.tenants, "count_request", lambda tenant: counted.append(tenant) or 60.0)
    for _ in range(3):
        bench.clock.now += 1
        assert all(int(bench.a.get(path).headers["openai-poll-after-ms"]) >= 1000 for path in paths)
    endpoint.finish(endpoint.claim())
    assert ok(bench.a.get(paths[0]))["status"] == "completed"
    assert not counted

    assert bench.a.get(paths[1]).status_code == 429, "this poll is early"
    bench.clock.now += 100
    assert bench.a.get(paths[0]).status_code == 429, "the client already has the result"
    assert bench.b.get(paths[1]).status_code == bench.b.get("/v1/videos/none").status_code == 429


def test_filters_select_and_page_on_both_databases(store, clock):
    videos = []
    for options in (
        {"end_user": "u", "client_metadata": {"campaign": "1", ODD_KEY: "é"}},
        {"target": BRUNO, "further": [ScaledTarget(ADA, 1.0)], "client_metadata": {"campaign": "1"}},
        {"target": replace(ADA, version="v2"), "further": [ScaledTarget(BRUNO, 1.0)], "end_user": "u"},
        {"target": Target("base"), "client_metadata": {"campaign": "10", "other": "1"}},
    ):
        clock.now += 1
        videos.append(make_job(store, **options).id)
        make_job(store, "another tenant", **options)
    store.cancel(videos[1], None)
    for matching, expected in (
        (VideoFilter(status="queued"), [0, 2, 3]),
        (VideoFilter(identity_id="ada"), [0, 1, 2]),
        (VideoFilter(identity_id="ada", status="failed"), [1]),
        (VideoFilter(model=replace(ADA, version=None)), [0, 2]),
        (VideoFilter(model=ADA), [0]),
        (VideoFilter(model=Target("base")), [3]),
        (VideoFilter(end_user="u"), [0, 2]),
        (VideoFilter(metadata={"campaign": "1"}), [0, 1]),
        (VideoFilter(metadata={"campaign": "1", ODD_KEY: "é"}), [0]),
    ):
        for order, numbers in (("asc", expected), ("desc", expected[::-1])):
            after = None
            for number in numbers:
                (job,), has_more = store.list("t", limit=1, after=after, order=order, matching=matching)
                assert (job.id, has_more) == (videos[number], number != numbers[-1]), matching
                after = job.id


def test_sqlite_reads_a_filtered_page_from_an_index(tmp_path):
    database = migrated_database(f"sqlite:///{tmp_path}/records.sqlite")
    plans = []

    @sa.event.listens_for(database.engine, "before_cursor_execute")
    def explain(connection, cursor, statement, parameters, *_):
        plans.extend(row[-1] for row in cursor.execute(f"explain query plan {statement}", parameters))

    for name in ("status", "end_user", "identity_id"):
        open_store(database).list("t", matching=VideoFilter(**{name: "x"}))
    indexes = ["jobs_by_status", "jobs_by_end_user", "jobs_by_identity_id", "jobs_with_further"]
    assert [index for index in indexes if index in str(plans)] == indexes
    assert all("INDEX" in plan for plan in plans if "jobs" in plan)
    database.close()


def test_the_routes_read_their_filters(bench):
    person = bench.create(bench.a)
    version = publish(bench.run.location, person, "team-a").version
    adapters.set_alias(bench.run.location, person, "prod", version)
    other = post(bench.a)["id"]
    wanted = post(bench.a, model=f"{BASE}:42", user="u", metadata={ODD_KEY: "1"})["id"]
    ok(bench.a.post(f"/v1/videos/{wanted}/cancel"))
    for query in (
        {"status": "failed"},
        {"identity": "42"},
        {"user": "u"},
        {f"metadata[{ODD_KEY}]": "1"},
        {"metadata": json.dumps({ODD_KEY: "1"})},
        *({"model": f"{BASE}:{name}"} for name in ("42", "42@prod", f"{person}@{version}")),
    ):
        assert listed(bench.a, **query) == [wanted], query
    assert listed(bench.a, model=BASE) == [other]
    assert (listed(bench.b, identity=person), listed(bench.root, identity=person)) == ([], [wanted])
    for query in ("status=done", "user=", "user=%00", "metadata=1", "metadata[a]=%00", "metadata={}&metadata[a]=1"):
        assert error_of(bench.a.get(f"/v1/videos?{query}"), 400)["code"] == "invalid_value"

    bench.create(bench.a, "43")
    ok(bench.a.post("/v1/identities/42/train"))
    assert listed(bench.a, "/v1/identities", status="queued", limit=1) == ["42"]


def test_ignored_query_parameters_are_named_in_a_warning(bench):
    for path in ("/v1/videos", "/v1/identities", "/v1/models"):
        response = bench.a.get(f"{path}?state=failed&%C3%A9%0A=1")
        assert response.is_success
        assert response.headers[WARNING] == "unknown query parameters were ignored: state, %C3%A9%0A"
    assert "only the last value" in bench.a.get("/v1/videos?status=failed&status=queued").headers[WARNING]
    assert bench.a.get("/v1/videos", params={str(n): 1 for n in range(99)}).headers[WARNING].endswith("9 and 89 more")


def test_a_priority_overtakes_only_the_tenants_own_videos(store, clock):
    def create(tenant, label, **options):
        clock.now += 1
        make_job(store, tenant, end_user=label, **options)

    for _ in range(5):
        create("b", "other", priority=-1)
    for number in range(2):
        create("a", f"low-{number}", priority=-1)
    assert [claim(store).end_user for _ in range(2)] == ["other", "low-0"]
    create("a", "normal", others=[REQUEST])
    create("a", "high", priority=1)
    order = [claim(store).end_user for _ in range(8)]
    assert (order[::2], order[1::2]) == (["other"] * 4, ["high", "normal", "normal", "low-1"])


def test_a_single_request_starts_before_a_campaign(bench):
    post(bench.a, priority="low", n=3)
    assert [post(bench.a, priority=each)["queue_position"] for each in (None, None, "high", "low")] == [0, 1, 0, 6]


def test_a_failed_videos_key_creates_another_only_on_request(bench):
    def send(**fields):
        return bench.a.post("/v1/videos", json={"prompt": "a person nods", **fields}, headers={"Idempotency-Key": "k"})

    first = ok(send())["id"]
    assert ok(send(retry_failed=True))["id"] == first
    bench.endpoint.jobs.cancel(first, None)
    assert ok(send())["id"] == first
    assert "retry_failed" in send().headers[WARNING]
    assert first != ok(send(retry_failed=True))["id"] == ok(send(retry_failed=True))["id"] == ok(send())["id"]


def test_no_property_has_only_the_null_type_which_breaks_client_generators(bench):
    for schema in bench.endpoint.app.openapi()["components"]["schemas"].values():
        assert not [name for name, field in schema.get("properties", {}).items() if field.get("type") == "null"]
