"""Tests of signed download links, which are bound to one video, one API key and an expiry time."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from serve.api.videos.link_rate_limits import LinkLimits
from serve.api.videos.signed_links import Links
from serve.slow_work import WorkQueue
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server


def link(client: httpx.Client, video_id: str) -> str:
    return str(client.get(f"/v1/videos/{video_id}").json()["content_url"])


def test_signed_link_downloads_the_video_without_a_key(endpoint: Endpoint, server: Server) -> None:
    with as_tenant(server, endpoint, "team-a") as client, httpx.Client(trust_env=False) as player:
        assert post(client)["content_url"] is None
        endpoint.finish(endpoint.claim())
        job = finished_job(endpoint, client, model=f"{BASE}:ada")
        url = link(client, job.id)
        assert url.startswith(f"{server.address}/v1/videos/{job.id}/content?")
        assert url == link(client, job.id) == client.get("/v1/videos").json()["data"][0]["content_url"]
        whole = player.get(url)
        assert whole.content == client.get(f"/v1/videos/{job.id}/content").content
        assert whole.headers["cross-origin-resource-policy"] == "cross-origin"
        assert player.get(url, headers={"Range": "bytes=0-9"}).content == whole.content[:10]
        assert player.head(url).headers["content-length"] == f"{len(whole.content)}"
        assert player.get(f"{url}&variant=thumbnail").headers["content-type"] == "image/webp"


def test_tampered_link_is_rejected(endpoint: Endpoint, server: Server) -> None:
    with as_tenant(server, endpoint, "team-a") as client, httpx.Client(trust_env=False) as player:
        job = finished_job(endpoint, client)
        other = finished_job(endpoint, client)
        url = httpx.URL(link(client, job.id))
        assert player.get(url).status_code == 200
        later = url.copy_set_param("expires", int(url.params["expires"]) + 1)
        wrong = url.copy_set_param("signature", "0" * 64)
        errors = [
            error_of(player.get(candidate), 403) for candidate in (later, wrong, url.copy_set_param("signature", "é"))
        ]
        errors += [
            error_of(player.get(str(url).replace(job.id, name)), 403)
            for name in (other.id, f"video_{'0' * 32}", "video_x")
        ]
        assert errors == [errors[0]] * len(errors)
        assert errors[0]["code"] == "invalid_link"
        assert player.get(url.copy_remove_param("expires")).status_code == 401


def test_link_is_valid_across_processes_until_it_expires(endpoint: Endpoint) -> None:
    now = [1_800_000_100.0]
    tenant = endpoint.tenants.authenticate(endpoint.keys["team-a"])
    assert tenant is not None
    links, other_process = (Links(endpoint.database, clock=lambda: now[0]) for _ in range(2))
    query = dict(pair.split("=") for pair in links.query("video", tenant).split("&"))
    expires = int(query["expires"])
    signature = query["signature"]
    assert 1800 <= expires - now[0] <= 3600
    assert other_process.holder("video", expires, signature, [tenant]) == tenant
    now[0] = expires
    assert links.holder("video", expires, signature, [tenant]) is None


def test_link_stops_working_with_its_video_or_key(endpoint: Endpoint, server: Server) -> None:
    with httpx.Client(trust_env=False) as player:
        with as_tenant(server, endpoint, "team-a") as client, as_tenant(server, endpoint, "root") as admin:
            deleted = finished_job(endpoint, client)
            job = finished_job(endpoint, client)
            deleted_url = link(client, deleted.id)
            url = link(client, job.id)
            admin_url = link(admin, job.id)
            client.delete(f"/v1/videos/{deleted.id}")
        assert [player.get(candidate).status_code for candidate in (deleted_url, url, admin_url)] == [403, 200, 200]
        endpoint.tenants.remove("team-a")
        assert [player.get(candidate).status_code for candidate in (url, admin_url)] == [403, 200]
        endpoint.tenants.add("team-a")
        assert player.get(url).status_code == 403, "the tenant has another key"
        endpoint.tenants.remove("root")
        assert player.get(admin_url).status_code == 403


@pytest.mark.parametrize(("setting", "limit"), [(30, 30), (1, 10)])
def test_viewers_have_their_own_limit_and_leave_that_of_the_key(tmp_path: Path, setting: int, limit: int) -> None:
    endpoint = Endpoint(tmp_path, link_requests_per_minute=setting)
    endpoint.tenants.change("team-a", requests_per_minute=10)
    endpoint.app.state.context.link_limits = LinkLimits(clock=lambda: 0.0)
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        popular, other = (link(client, finished_job(endpoint, client).id) for _ in range(2))
        with httpx.Client(trust_env=False, headers={"Range": "bytes=0-9"}) as player:
            views = [player.get(popular) for _ in range(limit + 1)]
            assert player.get(other).status_code == 206
        assert [view.status_code for view in views] == [206] * limit + [429]
        assert [views[0].headers[f"x-ratelimit-{name}-requests"] for name in ("limit", "remaining")] == [
            str(limit),
            str(limit - 1),
        ]
        assert f"{limit} requests per minute" in error_of(views[-1], 429)["message"]
        assert "retry-after" in views[-1].headers
        assert [client.get("/v1/models").status_code for _ in range(5)] == [200] * 5


def test_a_tenants_links_are_bounded_together_and_recover() -> None:
    now = [0.0]
    limits = LinkLimits(clock=lambda: now[0])
    waits = [limits.count_request("team-a", f"video-{number}", 2)[1] for number in range(9)]
    assert waits == [0.0] * 8 + [7.5]
    assert limits.count_request("team-b", "video-b", 2) == (1, 0.0)
    now[0] = 7.5
    assert [limits.count_request("team-a", "video-8", 2) for _ in range(2)] == [(0, 0.0), (0, 7.5)]
    now[0] = 61.0  # The buckets that were used in the last minute are not forgotten.
    assert [limits.count_request("team-a", f"video-{number}", 2)[1] > 0 for number in range(8)] == [False] * 7 + [True]


def test_a_videos_bucket_refills_evenly_and_is_removed_after_a_minute_without_requests() -> None:
    now = [1000.0]
    limits = LinkLimits(clock=lambda: now[0])

    def view(at: float, video: str = "video") -> tuple[int, float]:
        """Return the requests that are left, and the seconds to wait."""
        now[0] = at
        return limits.count_request("team-a", video, 3)

    assert [view(1007) for _ in range(4)] == [(2, 0), (1, 0), (0, 0), (0, 20)]
    assert [view(1012), view(1027), view(1027)] == [(0, 15), (0, 0), (0, 20)]
    assert [view(1072), view(1072), view(1072)] == [(1, 0), (0, 0), (0, 15)]
    assert view(1132, "other") == (2, 0)
    assert len(limits._used) == 3, "unused buckets are removed at most once a minute"
    assert view(1133, "other") == (1, 0)
    assert set(limits._used) == {("team-a", "other"), ("team-a", "")}


def test_viewers_do_not_take_the_tenants_places_in_the_queue_of_previews(
    endpoint: Endpoint, client: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = []
    run = WorkQueue.run
    monkeypatch.setattr(WorkQueue, "run", lambda queue, name, *rest: names.append(name) or run(queue, name, *rest))
    job = finished_job(endpoint, client)
    client.get(f"{link(client, job.id)}&variant=thumbnail").raise_for_status()
    client.get(f"/v1/videos/{job.id}/content?variant=spritesheet").raise_for_status()
    assert [name == "team-a" for name in names] == [False, True]


def test_trailing_slash_is_served_without_a_redirect(client: httpx.Client) -> None:
    for path in ("/v1/models", "/v1/videos", f"/v1/models/{BASE}"):
        response = client.get(f"{path}/")  # a redirect would use http:// even behind a TLS proxy
        assert (response.status_code, response.json()) == (200, client.get(path).json())
    assert client.post("/v1/videos/", json={"prompt": "a person nods"}).status_code == 200


def test_links_use_the_public_url(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, public_url="https://videos.example.com/magicid/")
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        job = finished_job(endpoint, client)
        assert link(client, job.id).startswith(f"https://videos.example.com/magicid/v1/videos/{job.id}/content?")
