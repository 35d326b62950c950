"""Links to a finished video that need no key: for one video, for a while, and for as long as the key is known."""

from __future__ import annotations

from pathlib import Path

import httpx

from serve.api.links import Links
from tests.serve.calls import as_tenant, error_of, finished_job, post
from tests.serve.endpoint import BASE, Endpoint, Server


def link(client: httpx.Client, video_id: str) -> str:
    return str(client.get(f"/v1/videos/{video_id}").json()["content_url"])


def test_a_player_without_a_key_gets_what_the_key_gets(endpoint: Endpoint, server: Server) -> None:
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


def test_a_link_is_for_one_video_and_one_end(endpoint: Endpoint, server: Server) -> None:
    with as_tenant(server, endpoint, "team-a") as client, httpx.Client(trust_env=False) as player:
        job, other = finished_job(endpoint, client), finished_job(endpoint, client)
        url = httpx.URL(link(client, job.id))
        assert player.get(url).status_code == 200
        later = url.copy_set_param("expires", int(url.params["expires"]) + 1)
        wrong = url.copy_set_param("signature", "0" * 64)
        refused = [error_of(player.get(each), 403) for each in (later, wrong, url.copy_set_param("signature", "é"))]
        refused += [
            error_of(player.get(str(url).replace(job.id, name)), 403)
            for name in (other.id, f"video_{'0' * 32}", "video_x")
        ]
        assert refused == [refused[0]] * len(refused)
        assert refused[0]["code"] == "invalid_link"
        assert player.get(url.copy_remove_param("expires")).status_code == 401


def test_a_link_ends_by_itself_and_is_signed_by_the_endpoint(endpoint: Endpoint) -> None:
    now = [1_800_000_100.0]
    tenant = endpoint.tenants.authenticate(endpoint.keys["team-a"])
    assert tenant is not None
    links, elsewhere = (Links(endpoint.database, clock=lambda: now[0]) for _ in range(2))
    given = dict(pair.split("=") for pair in links.query("video", tenant).split("&"))
    expires, signature = int(given["expires"]), given["signature"]
    assert 1800 <= expires - now[0] <= 3600
    assert elsewhere.holder("video", expires, signature, [tenant]) == tenant
    now[0] = expires
    assert links.holder("video", expires, signature, [tenant]) is None


def test_a_link_ends_with_its_video_and_with_its_key(endpoint: Endpoint, server: Server) -> None:
    with httpx.Client(trust_env=False) as player:
        with as_tenant(server, endpoint, "team-a") as client, as_tenant(server, endpoint, "root") as admin:
            deleted, job = finished_job(endpoint, client), finished_job(endpoint, client)
            gone, url, admins = link(client, deleted.id), link(client, job.id), link(admin, job.id)
            client.delete(f"/v1/videos/{deleted.id}")
        assert [player.get(each).status_code for each in (gone, url, admins)] == [403, 200, 200]
        endpoint.tenants.remove("team-a")
        assert [player.get(each).status_code for each in (url, admins)] == [403, 200]
        endpoint.tenants.add("team-a")
        assert player.get(url).status_code == 403, "the tenant has another key"
        endpoint.tenants.remove("root")
        assert player.get(admins).status_code == 403


def test_a_slash_at_the_end_leads_nowhere_else(client: httpx.Client) -> None:
    for path in ("/v1/models", "/v1/videos", f"/v1/models/{BASE}"):
        answer = client.get(f"{path}/")  # a redirect would be to http://, also where clients use https://
        assert (answer.status_code, answer.json()) == (200, client.get(path).json())
    assert client.post("/v1/videos/", json={"prompt": "a person nods"}).status_code == 200


def test_links_name_the_address_that_clients_use(tmp_path: Path) -> None:
    endpoint = Endpoint(tmp_path, public_url="https://videos.example.com/magicid/")
    with Server(endpoint.app) as server, as_tenant(server, endpoint, "team-a") as client:
        job = finished_job(endpoint, client)
        assert link(client, job.id).startswith(f"https://videos.example.com/magicid/v1/videos/{job.id}/content?")
