"""Tests of the video routes: creation, deduplication, polling, listing, cancellation and deletion.

`client` has the key of team-a, which owns ada's adapter, and root is an admin. Defaults such as 13 frames and 12 steps
come from the settings (recipe) of the base model `face-world`. No model runs: the tests play the worker with
`endpoint.claim` and `endpoint.finish`. A job's `fence` is the token of its current claim.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import OperationalError

from magicid import storage
from serve.api.schemas.video_request import CreateVideo
from serve.clips import clip_uri
from serve.tables import jobs
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server, publish

VARYING_FIELDS = {"created_at", "id", "seed"}


def test_post_returns_a_stored_queued_video(endpoint: Endpoint, client: httpx.Client) -> None:
    response = client.post("/v1/videos", json={"prompt": "a person nods", "model": f"{BASE}:ada", "seed": 7})
    video = response.json()
    assert {name: value for name, value in video.items() if name not in VARYING_FIELDS} == {
        "object": "video",
        "model": f"{BASE}:ada@{endpoint.ada.version}",
        "status": "queued",
        "progress": 0,
        "completed_at": None,
        "expires_at": None,
        "error": None,
        "prompt": "a person nods",
        "seconds": "1.625",
        "size": "48x48",
        "num_frames": 13,
        "fps": 8,
        "quality": "standard",
        "num_inference_steps": 12,
        "guidance_scale": 2.5,
        "candidates": 1,
        "candidates_made": None,
        "require_verified": False,
        "steering": 0.05,
        "steering_requested": 0.05,
        "steering_status": None,
        "steered_toward": [],
        "user": None,
        "metadata": {},
        "unknown_words": [],
        "prompt_warning": None,
        "likeness": None,
        "verified": None,
        "duplicate_face": None,
        "likenesses": [],
        "negative_prompt": None,
        "lora": [{"name": f"ada@{endpoint.ada.version}", "scale": 1.0}],
        "lora_scale": 1.0,
        "lora_version": endpoint.ada.version,
        "attempt": 1,
        "queue_position": 0,
        "people": [],
        "other_takes": [],
        "content_url": None,
        "tenant": None,
        "input_reference": None,
        "extended_from": None,
        "contains": None,
        "remixed_from_video_id": None,
    }
    assert response.headers["openai-poll-after-ms"] == "1000"
    job = endpoint.jobs.get(video["id"], "team-a")
    assert job.request_id == response.headers["x-request-id"]
    assert (job.request.seed, job.request.frames, job.request.steps, job.target.owner) == (7, 13, 12, "team-a")
    assert client.get(f"/v1/videos/{video['id']}").json() == video
    (line,) = endpoint.audit.read(subject=video["id"])
    assert (line.action, line.tenant, line.request_id) == ("video.create", "team-a", job.request_id)
    assert line.detail == {"model": video["model"], "owner": "team-a", "consent": "s3://forms/ada"}


def test_no_video_is_accepted_without_an_audit_log_entry(
    endpoint: Endpoint, client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_write(*_: object, **__: object) -> None:
        raise OperationalError("insert", {}, Exception("the process dies here"))

    with monkeypatch.context() as patch:
        patch.setattr(endpoint.audit, "write", fail_write)
        assert client.post("/v1/videos", json={"prompt": "a person nods"}).status_code >= 500
    assert client.get("/v1/videos").json()["data"] == []
    video = post(client)
    assert [line.action for line in endpoint.audit.read(subject=video["id"])] == ["video.create"]


def test_omitted_fields_take_the_recipe_defaults(endpoint: Endpoint, client: httpx.Client) -> None:
    video = post(client)
    job = endpoint.jobs.get(video["id"], None)
    assert (video["model"], video["lora_version"], job.target.location) == (BASE, None, None)
    assert (job.request.fps, job.request.guidance_scale, job.request.lora_scale) == (8, 2.5, 1.0)
    seeds = {post(client, prompt=f"take {n}")["seed"] for n in range(5)}
    assert len(seeds) == 5


def test_null_is_the_same_as_an_omitted_field(client: httpx.Client) -> None:
    fields = [name for name in CreateVideo.model_fields if name != "prompt"]
    assert post(client, **dict.fromkeys(fields))["model"] == "face-world"
    lora = {"name": "ada", "scale": None}
    assert post(client, lora=lora)["lora"][0]["scale"] == 1
    assert error_of(client.post("/v1/videos", json={"prompt": None}), 400)["param"] == "prompt"


def test_a_webhook_may_only_go_to_a_public_address(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, webhook_secret="whsec_" + "A" * 32)
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        for url in ("http://127.0.0.1/x", "http://[::1]/", "file:///etc/passwd", "http://192.168.1.1/"):
            response = client.post("/v1/videos", json={"prompt": "a", "webhook_url": url})
            assert error_of(response, 400)["param"] == "webhook_url"
        video = post(client, webhook_url="https://hooks.example/told")
        assert endpoint.jobs.get(video["id"], None).webhook_url == "https://hooks.example/told"


def test_development_webhooks_allow_only_loopback_among_private_addresses(tmp_path: Path) -> None:
    settings = {"webhook_secret": "whsec_" + "A" * 32, "webhooks_to_this_machine_for_development": True}
    endpoint = Endpoint(tmp_path, **settings)
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        assert post(client, webhook_url="http://localhost:9/x")["status"] == "queued"
        for url in ("http://192.168.1.1/", "http://169.254.169.254/", "http://0.0.0.0/", "http://[fe80::1]/"):
            response = client.post("/v1/videos", json={"prompt": "a", "webhook_url": url})
            assert error_of(response, 400)["param"] == "webhook_url"


@pytest.mark.process_timing
def test_identical_posts_create_separate_videos_unless_marked_as_retries(
    endpoint: Endpoint, client: httpx.Client
) -> None:
    def send(retry_count: int) -> str:
        body = {"prompt": "a person nods", "model": f"{BASE}:ada"}
        response = client.post("/v1/videos", json=body, headers={"x-stainless-retry-count": f"{retry_count}"})
        return str(response.json()["id"])

    with ThreadPoolExecutor(4) as pool:
        videos = list(pool.map(lambda _: post(client, model=f"{BASE}:ada"), range(4)))
    assert len({video["id"] for video in videos}) == 4
    assert len({video["seed"] for video in videos}) == 4
    last = send(0)
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(send, range(1, 5))) == {last}
    assert len(endpoint.audit.read(subject=last)) == 1
    endpoint.jobs.cancel(last, None)
    assert send(1) != last, "retrying a failed video creates a new one"


def test_idempotency_key_always_returns_the_same_video(
    endpoint: Endpoint, client: httpx.Client, server: Server
) -> None:
    def keyed(client: httpx.Client, key: str, **fields: Any) -> httpx.Response:
        return client.post("/v1/videos", json={"prompt": "a", **fields}, headers={"Idempotency-Key": key})

    first = keyed(client, "k1")
    assert keyed(client, "k1").json()["id"] == first.json()["id"]
    assert keyed(client, "k2").json()["id"] != first.json()["id"]
    assert error_of(keyed(client, "k1", prompt="b"), 422)["code"] == "idempotency_key_reused"
    assert error_of(keyed(client, "x" * 256), 400)["param"] == "idempotency-key"
    with as_tenant(server, endpoint, "team-b") as other:
        assert keyed(other, "k1").json()["id"] != first.json()["id"]


def test_an_idempotency_key_outlives_a_change_of_the_recipe(endpoint: Endpoint, client: httpx.Client) -> None:
    def keyed(**fields: Any) -> httpx.Response:
        return client.post("/v1/videos", json={"prompt": "a", **fields}, headers={"Idempotency-Key": "k"})

    first = keyed(fps=8).json()["id"]
    request = endpoint.jobs.get(first, None).request
    earlier = {**asdict(request), "steps": 7, "frames": 9}
    del earlier["steering"]  # earlier versions did not store this field
    with endpoint.database.session() as connection:
        connection.execute(sa.update(jobs).values(request=earlier))
    assert keyed(fps=8).json()["id"] == first
    for other in ({"fps": 9}, {"fps": 8, "steering": 0.1}, {"fps": 8, "num_inference_steps": 12}):
        assert error_of(keyed(**other), 422)["code"] == "idempotency_key_reused"


def test_polling_follows_a_video_to_completion(endpoint: Endpoint, client: httpx.Client) -> None:
    first, second = (post(client, seed=seed) for seed in (1, 2))
    url = f"/v1/videos/{second['id']}"
    assert client.get(url).json()["queue_position"] == 1
    endpoint.finish(endpoint.claim())
    job = endpoint.claim()
    endpoint.jobs.leases.heartbeat("worker", {job.id: (job.fence, 42)})
    response = client.get(url)
    assert (response.json()["status"], response.json()["progress"]) == ("in_progress", 42)
    assert response.json()["queue_position"] is None
    assert "openai-poll-after-ms" in response.headers
    assert endpoint.jobs.leases.release(job.id, job.fence)
    requeued = client.get(url).json()
    assert (requeued["status"], requeued["attempt"], requeued["progress"]) == ("queued", 2, 0)
    endpoint.finish(endpoint.claim())
    response = client.get(url)
    video = response.json()
    assert (video["status"], video["progress"], video["attempt"]) == ("completed", 100, 2)
    assert video["expires_at"] == pytest.approx(video["completed_at"] + endpoint.settings.retention_s, abs=1)
    assert "openai-poll-after-ms" not in response.headers
    listed = client.get("/v1/videos").json()
    assert [v["id"] for v in listed["data"]] == [second["id"], first["id"]]
    assert (listed["first_id"], listed["last_id"], listed["has_more"]) == (second["id"], first["id"], False)


def test_the_list_is_paged_in_both_orders(client: httpx.Client) -> None:
    created = [post(client, seed=seed)["id"] for seed in range(5)]
    for order, expected in (("asc", created), ("desc", created[::-1])):
        page = client.get("/v1/videos", params={"limit": 2, "order": order}).json()
        seen = [video["id"] for video in page["data"]]
        while page["has_more"]:
            page = client.get("/v1/videos", params={"limit": 2, "order": order, "after": page["last_id"]}).json()
            seen += [video["id"] for video in page["data"]]
        assert seen == expected
    for bad in ({"limit": 0}, {"limit": 101}, {"limit": "x"}, {"order": "up"}):
        (param,) = bad
        assert error_of(client.get("/v1/videos", params=bad), 400)["param"] == param
    assert error_of(client.get("/v1/videos", params={"after": "video_unknown"}), 404)["code"] == "video_not_found"


def test_cancel_and_delete(endpoint: Endpoint, client: httpx.Client) -> None:
    queued = post(client, seed=1)["id"]
    stopped = client.post(f"/v1/videos/{queued}/cancel").json()
    assert (stopped["status"], stopped["error"]["code"]) == ("failed", "cancelled")
    running = post(client, seed=2)["id"]
    job = endpoint.claim()
    assert client.post(f"/v1/videos/{running}/cancel").json()["status"] == "in_progress"
    assert endpoint.jobs.leases.heartbeat("worker", {job.id: (job.fence, 10)}) == {job.id}
    assert endpoint.jobs.leases.fail(job.id, job.fence, "cancelled")
    job = finished_job(endpoint, client, seed=3)
    assert client.post(f"/v1/videos/{job.id}/cancel").json()["status"] == "completed"
    response = client.delete(f"/v1/videos/{job.id}")
    assert response.json() == {
        "id": job.id,
        "object": "video.deleted",
        "deleted": True,
        "shown_in": [],
        "deleted_videos": [],
    }
    assert not storage.exists(endpoint.file(job))
    for again in (client.delete(f"/v1/videos/{job.id}"), client.get(f"/v1/videos/{job.id}/content")):
        assert error_of(again, 404)["code"] == "video_not_found"
    actions = [line.action for line in endpoint.audit.read() if line.action.startswith("video.")]
    assert actions == ["video.create", "video.cancel"] * 2 + ["video.create", "video.cancel", "video.delete"]


def test_bulk_cancel_applies_its_filters(endpoint: Endpoint, server: Server, client: httpx.Client) -> None:
    def cancel(caller: httpx.Client = client, **filters: Any) -> int:
        response = caller.post("/v1/videos/cancel", json=filters)
        assert response.status_code == 200, response.text
        return int(response.json()["cancelled"])

    style = publish(endpoint.run, "ink", "*")
    done = finished_job(endpoint, client)
    running = post(client)["id"]
    endpoint.claim()
    ada, inked, *others = [
        post(client, **fields)["id"]
        for fields in ({"model": f"{BASE}:ada"}, {"model": f"{BASE}:ada", "lora": {"name": "ink"}}, {}, {}, {})
    ]
    with as_tenant(server, endpoint, "team-b") as other, as_tenant(server, endpoint, "root") as admin:
        foreign = [post(other)["id"] for _ in range(2)]
        assert cancel(ids=[]) == 0
        assert cancel(ids=[done.id, others[0], foreign[0], "video_x"]) == 1
        assert cancel(identity=style.identity_id) == 1
        assert client.get(f"/v1/videos/{inked}").json()["error"]["code"] == "cancelled"
        assert cancel(identity="ada", status="in_progress") == 0
        assert cancel(status="queued") == 3
        assert client.get(f"/v1/videos/{ada}").json()["status"] == "failed"
        assert [line.action for line in endpoint.audit.read(subject=ada)] == ["video.create", "video.cancel"]
        assert [cancel(), cancel()] == [1, 0], "the running video is counted only once"
        assert endpoint.jobs.get(running, None).cancel_requested

        for wrong, param in (({"id": "x"}, "id"), ({"status": "completed"}, "status"), ({"ids": "x"}, "ids")):
            assert error_of(client.post("/v1/videos/cancel", json=wrong), 400)["param"] == param
        assert error_of(client.post("/v1/videos/cancel"), 400)
        rejected = [client.post("/v1/videos/cancel", json={"tenant": name}) for name in ("team-b", "nobody")]
        assert [error_of(rejection, 403)["code"] for rejection in rejected] == ["not_an_admin"] * 2
        assert cancel(admin) == 0, "without a filter, an admin cancels only its own videos"
        assert cancel(admin, tenant="team-b") == 2


def test_admin_sees_the_tenant_of_each_video(endpoint: Endpoint, server: Server, client: httpx.Client) -> None:
    own_id = post(client)["id"]
    with as_tenant(server, endpoint, "team-b") as other, as_tenant(server, endpoint, "root") as admin:
        foreign = post(other)["id"]

        def listed(caller: httpx.Client, **query: str) -> dict[str, str | None]:
            return {video["id"]: video["tenant"] for video in caller.get("/v1/videos", params=query).json()["data"]}

        assert listed(admin) == {own_id: "team-a", foreign: "team-b"}
        assert listed(admin, tenant="team-b") == {foreign: "team-b"}
        assert admin.get(f"/v1/videos/{own_id}").json()["tenant"] == "team-a"
        assert listed(client) == listed(client, tenant="team-a") == {own_id: None}
        assert error_of(client.get("/v1/videos", params={"tenant": "team-b"}), 403)["param"] == "tenant"


def test_orphaned_clip_files_are_deleted_with_their_video(endpoint: Endpoint, client: httpx.Client) -> None:
    orphans = []
    for route in ("/v1/videos/{}", "/v1/identities/ada"):
        video = post(client, model=f"{BASE}:ada")
        job = endpoint.claim()
        orphans.append(storage.join(endpoint.settings.clips_location, clip_uri(job.id, job.fence)))
        storage.write_bytes(orphans[-1], b"a clip whose replica died before it updated the job")
        assert client.delete(route.format(video["id"])).status_code == 200
    assert [storage.exists(location) for location in orphans] == [False, False]
