"""A request for `n` videos with different seeds (takes) creates all or none, and a retry returns the same takes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from serve.schema import MAX_SEED, MAX_TAKES
from tests.serve.calls import as_tenant, error_of, post
from tests.serve.endpoint import BASE, Endpoint, Server


@pytest.fixture
def endpoint(tmp_path: Path) -> Endpoint:
    made = Endpoint(tmp_path, max_queued=12)
    made.keys["small"] = made.tenants.add("small", max_open=4)
    return made


@pytest.fixture
def client(endpoint: Endpoint, server: Server) -> Iterator[httpx.Client]:
    with as_tenant(server, endpoint, "small") as made:
        yield made


def test_takes_are_separate_videos_that_list_each_other(endpoint: Endpoint, client: httpx.Client) -> None:
    video = post(client, n=3, seed=MAX_SEED)
    ids = [video["id"], *video["other_takes"]]
    takes = [client.get(f"/v1/videos/{video_id}").json() for video_id in ids]
    assert [take["seed"] for take in takes] == [MAX_SEED, 0, 1]
    assert [take["queue_position"] for take in takes] == [0, 1, 2]
    assert takes[0] == video
    assert takes[1]["other_takes"] == [ids[0], ids[2]]
    assert [take["id"] for take in client.get("/v1/videos", params={"order": "asc"}).json()["data"]] == ids
    assert [len(endpoint.audit.read(subject=video_id)) for video_id in ids] == [1, 1, 1]
    client.delete(f"/v1/videos/{ids[0]}")
    assert client.get(f"/v1/videos/{ids[2]}").json()["other_takes"] == [ids[1]]
    response = client.post("/v1/videos", files={"prompt": (None, "a person nods"), "n": (None, "2")})
    assert len(response.json()["other_takes"]) == 1
    drawn = {job.request.seed for job in endpoint.jobs.list("small")[0]}
    assert len(drawn) == 4


def test_all_takes_fit_or_none_is_created(endpoint: Endpoint, client: httpx.Client, server: Server) -> None:
    post(client, n=2)
    over = client.post("/v1/videos", json={"prompt": "a", "n": 3})
    assert error_of(over, 429)["message"].startswith("2 of your videos are waiting or running and 3 more do not fit")
    above_quota = error_of(client.post("/v1/videos", json={"prompt": "a", "n": 5}), 400)
    assert (above_quota["param"], "4 videos" in above_quota["message"]) == ("n", True)
    assert endpoint.jobs.open_work().queued == 2
    post(client, n=2)
    with as_tenant(server, endpoint, "team-a") as other:
        assert error_of(other.post("/v1/videos", json={"prompt": "a", "n": 9}), 429)["code"] == "queue_full"
        assert len(post(other, n=8)["other_takes"]) == 7
        too_many = error_of(other.post("/v1/videos", json={"prompt": "a", "n": MAX_TAKES + 1}), 400)
        assert (too_many["param"], f"{MAX_TAKES}" in too_many["message"]) == ("n", True)


def test_a_retried_request_returns_the_same_takes(endpoint: Endpoint, client: httpx.Client) -> None:
    def send(headers: dict[str, str], **fields: object) -> httpx.Response:
        return client.post("/v1/videos", json={"prompt": "a", "model": BASE, "n": 2, **fields}, headers=headers)

    for headers, again in (
        ({"Idempotency-Key": "k"}, {"Idempotency-Key": "k"}),
        ({"x-stainless-retry-count": "0"}, {"x-stainless-retry-count": "1"}),
    ):
        first = send(headers).json()
        assert send(again).json() == first
    assert endpoint.jobs.open_work().queued == 4
    assert error_of(send({"Idempotency-Key": "k"}, n=1), 422)["code"] == "idempotency_key_reused"
    for job in endpoint.jobs.list("small")[0]:
        endpoint.jobs.cleanup.forget([job.id])
    first = send({"Idempotency-Key": "seeded"}, seed=5).json()
    endpoint.jobs.cleanup.forget([first["id"]])
    left = send({"Idempotency-Key": "seeded"}, seed=5).json()
    assert (left["id"], left["other_takes"]) == (first["other_takes"][0], [])
    assert error_of(send({"Idempotency-Key": "seeded"}, seed=9), 422)["code"] == "idempotency_key_reused"
