"""The retry of a rejected request creates its own video, and the retry of a lost response does not.

The `openai` client marks a retry only by the header `x-stainless-retry-count`, so the server remembers rejected
attempts to distinguish the two cases. `send(n)` posts the same body as retry n, where 0 is a new call.
"""

import openai
import pytest
from starlette.testclient import TestClient

from magicid.errors import StorageError
from serve.dispatcher import Dispatcher
from serve.records import rejected_attempts
from serve.records.rejected_attempts import KEPT_S, Attempt
from serve.records.tenants import TenantStore
from serve.settings import ServeSettings
from tests.serve.endpoint import Endpoint, Server

BODY = {"model": "face-world:ada", "prompt": "a person jumps on the beach"}


def unavailable(*_, **__):
    raise StorageError("the store is unavailable", "retry")


@pytest.fixture
def endpoint(tmp_path):
    return Endpoint(tmp_path, max_queued=2, lease_s=1)


@pytest.fixture
def send(endpoint):
    client = TestClient(endpoint.app, headers={"Authorization": f"Bearer {endpoint.keys['team-a']}"})
    return lambda count: client.post("/v1/videos", json=BODY, headers={"x-stainless-retry-count": f"{count}"})


@pytest.mark.process_timing
@pytest.mark.filterwarnings("ignore:The Sora API:DeprecationWarning")
def test_the_openai_client_gets_no_earlier_video_after_a_429(endpoint):
    with (
        Server(endpoint.app) as server,
        openai.OpenAI(base_url=f"{server.address}/v1", api_key=endpoint.keys["team-a"]) as client,
    ):
        assert client.videos.create(**BODY).id != client.videos.create(**BODY).id
        with pytest.raises(openai.RateLimitError) as rejected:
            client.videos.create(**BODY)
    assert rejected.value.response.request.headers["x-stainless-retry-count"] == "2"


def test_concurrent_rejected_calls_each_get_their_own_video(endpoint, send):
    ids = [send(0).json()["id"] for _ in range(2)]
    assert [send(count).status_code for count in (0, 0, 1, 1)] == [429] * 4
    for _ in range(2):
        endpoint.finish(endpoint.claim())
    ids += [send(2).json()["id"] for _ in range(2)]
    assert len(set(ids)) == 4
    assert send(3).json()["id"] == ids[-1], "the response to the previous attempt was lost"
    assert send(10**30).json()["id"] == ids[-1]


def test_the_rate_limit_changes_nothing_about_whether_a_call_has_a_video(endpoint, send, monkeypatch):
    def rate_limited(count):
        with monkeypatch.context() as patch:
            patch.setattr(endpoint.tenants, "count_request", lambda tenant: 1.0)
            assert send(count).json()["error"]["code"] == "rate_limit_exceeded"

    first = send(0).json()["id"]
    rate_limited(1)
    assert send(2).json()["id"] == first
    rate_limited(0)
    assert send(1).json()["id"] != first


def test_the_retry_after_a_storage_outage_creates_a_video(endpoint, send, monkeypatch):
    first = send(0).json()["id"]
    with monkeypatch.context() as patch:
        patch.setattr(endpoint.catalog, "resolve", unavailable)
        assert send(0).status_code == 503
    assert send(1).json()["id"] != first


def test_a_failure_after_the_video_was_stored_is_no_rejection(endpoint, send, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(endpoint.jobs, "queue_position", unavailable)
        assert send(0).status_code == 503
    retried = send(1).json()["id"]
    assert [job.id for job in endpoint.jobs.list(None)[0]] == [retried]


def test_a_rejection_that_cannot_be_remembered_forbids_the_retry(send, monkeypatch):
    monkeypatch.setattr(rejected_attempts, "MAX_PER_TENANT", 1)
    *_, remembered, forgotten = (send(0) for _ in range(4))
    assert (remembered.status_code, remembered.headers.get("x-should-retry")) == (429, None)
    assert (forgotten.status_code, forgotten.headers["x-should-retry"]) == (429, "false")


def test_a_rejected_attempt_belongs_to_its_tenant_and_expires(database, store, clock, monkeypatch):
    monkeypatch.setattr(rejected_attempts, "MAX_PER_TENANT", 2)
    TenantStore(database).add("team-a")
    rejected = store.rejected_attempts
    attempt = Attempt("team-a", "hash", 0)
    assert [rejected.add(attempt) for _ in range(3)] == [True, True, False]
    with monkeypatch.context() as patch:
        patch.setattr(database, "session", None)  # None of these calls may take the write lock.
        assert not rejected.add(attempt)
        assert not any(map(rejected.take, [Attempt("team-b", "hash", 0), Attempt("team-a", "other", 0)]))
    assert rejected.take(attempt)
    clock.now += KEPT_S
    assert not rejected.take(attempt)
    assert [rejected.add(attempt) for _ in range(2)] == [True, True]
    Dispatcher(ServeSettings(), store, None, None).expire()
    with database.reading() as connection:
        assert connection.exec_driver_sql("select count(*) from rejected_attempts").scalar() == 2
