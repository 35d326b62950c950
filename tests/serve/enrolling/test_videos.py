"""The server on real Ray Serve: every video shows the right person, and killed processes lose no video.

This file runs last in its package, because it fills the empty run with adapters and finally stops the shared server.

Each person is a random LoRA adapter. `served.post(name, number)` requests a video with 4 steps and the seed `number`,
and `people.expected` generates the same video with plain diffusers. Two videos count as equal if their mean difference
is below `SAME`, one grey level.
"""

from __future__ import annotations

import contextlib
import signal
import socket
import time
from pathlib import Path

import psutil
import pytest

from magicid import adapters
from magicid.adapters import AdapterRef, provenance
from serve.middleware import proxy
from tests.ray_jobs.job import session_processes
from tests.serve import people
from tests.serve.enrolling.conftest import LEASE_S
from tests.serve.served import SAME, Served, difference, prompt
from tests.serve.sign_on import status_with_large_headers

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray-2")]

NAMES = [f"person-{number}" for number in range(4)]
OWNER = "local"  # The tenant that a server on an empty run creates for the client's key.


@pytest.fixture(scope="module")
def run(served: Served) -> Path:
    return served.settings["adapters"]


@pytest.fixture(scope="module", autouse=True)
def published(served: Served, run: Path) -> dict[str, AdapterRef]:
    ranks = (4, 8, 2, 4)
    refs = {name: people.publish(str(run), name, seed, OWNER, ranks[seed]) for seed, name in enumerate(NAMES)}
    served.wait(lambda: all(name in served.client.get("/v1/models").text for name in NAMES))
    return refs


def test_every_video_shows_the_requested_person_and_version(served: Served, published: dict[str, AdapterRef]) -> None:
    requested = {}
    for number in range(10):  # More than one batch. The last two use only the base model.
        name = None if number >= 8 else NAMES[number % len(NAMES)]
        requested[served.post(name, number)["id"]] = (name, number)
    assert len(requested) == 10
    wrong = published[NAMES[0]]
    for video_id, (name, number) in requested.items():
        video = served.finished(video_id)
        ref = None if name is None else published[name]
        assert video["lora_version"] == (ref.version if ref else None)
        assert video["attempt"] == 1
        frames = served.frames(video_id)
        assert difference(frames, people.expected(ref, prompt(number), number, 4)) < SAME
        if name != NAMES[0]:
            assert difference(frames, people.expected(wrong, prompt(number), number, 4)) > 2 * SAME
    listed = served.client.get("/v1/videos", params={"limit": 100}).json()
    assert sorted(video["id"] for video in listed["data"]) == sorted(requested), "no video is lost or duplicated"


def test_two_adapters_on_one_video_are_added_up(
    served: Served, published: dict[str, AdapterRef], tmp_path: Path
) -> None:
    first_ref, other = (published[name] for name in NAMES[:2])
    loras = [{"name": first_ref.identity_id, "scale": 0.5}, {"name": other.identity_id, "scale": 1.5}]
    video = served.finished(served.post(None, 20, lora=loras)["id"])
    assert [lora["name"] for lora in video["lora"]] == [
        f"{ref.identity_id}@{ref.version}" for ref in (first_ref, other)
    ]
    both = people.publish_sum(str(tmp_path), first_ref, other, (0.5, 1.5))
    frames = served.frames(video["id"])
    assert difference(frames, people.expected(both, prompt(20), 20, 4)) < SAME
    assert difference(frames, people.expected(other, prompt(20), 20, 4)) > 2 * SAME


def test_the_proxy_rejects_huge_and_slow_bodies_and_ignores_ray_control_headers(served: Served) -> None:
    address = (served.client.base_url.host, served.client.base_url.port or 80)
    start = "POST /v1/videos HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer no\r\nContent-Type: application/json\r\n"
    slow = socket.create_connection(address, 60)
    slow.sendall((start + "Content-Length: 100\r\n\r\n{").encode())
    before = served.memory("ProxyActor")
    with socket.create_connection(address, 60) as giant:  # Up to 1 GiB, unless the proxy stops it.
        giant.sendall((start + "Transfer-Encoding: chunked\r\n\r\n").encode())
        chunk = b"%x\r\n%s\r\n" % (1 << 20, b" " * (1 << 20))
        with contextlib.suppress(ConnectionError):
            for _ in range(1024):
                giant.sendall(chunk)
        with contextlib.suppress(ConnectionError):  # Closing with unread data may reset the connection.
            response = giant.recv(65536)
            assert response.startswith(b"HTTP/1.1 413") or not response
    oversized = served.client.post("/v1/videos", content=b" " * (proxy.MAX_BODY_BYTES + 1))
    assert (oversized.status_code, oversized.json()["error"]["code"]) == (413, "body_too_large")
    assert served.memory("ProxyActor") - before < 64 << 20
    control_headers = {
        "x-request-id": "\xff",
        "x-request-timeout-seconds": "0.000001",
        "serve_multiplexed_model_id": "\xff",
    }
    listed = served.client.get(
        "/v1/models", headers=[(name, value.encode("latin-1")) for name, value in control_headers.items()]
    )
    assert listed.status_code == 200
    (request_id,) = listed.headers.get_list("x-request-id")
    assert request_id.startswith("req_")
    key = served.client.headers["Authorization"].removeprefix("Bearer ")
    assert status_with_large_headers(str(served.client.base_url), "/v1/models", key) == 200
    assert slow.recv(65536).startswith(b"HTTP/1.1 408")  # The body timeout has passed.
    slow.close()


def test_a_video_carries_signed_provenance(served: Served, published: dict[str, AdapterRef]) -> None:
    video = served.finished(served.post(NAMES[1], 100)["id"])
    signature = provenance.read(served.client.get(f"/v1/videos/{video['id']}/content").content)
    assert (signature.state, signature.ai_generated) == ("valid", True)
    assert signature.claim is not None
    assert signature.claim.adapter_version == published[NAMES[1]].version
    assert signature.claim.base_sha256 == people.base_sha256()


def test_a_new_version_and_an_alias_are_seen_without_a_restart(
    served: Served, run: Path, published: dict[str, AdapterRef]
) -> None:
    old = published[NAMES[2]]
    new = people.publish(str(run), NAMES[2], 77, OWNER)
    adapters.set_alias(str(run), NAMES[2], "prod", old.version)
    served.wait(
        lambda: new.version in served.client.get("/v1/models").text and "prod" in served.client.get("/v1/models").text,
        20,
    )
    responses = [
        served.post(f"{NAMES[2]}{suffix}", 110 + n) for n, suffix in enumerate(("", "@prod", f"@{new.version}"))
    ]
    assert [response["lora_version"] for response in responses] == [old.version, old.version, new.version]
    frames = served.frames(served.finished(responses[2]["id"])["id"])
    assert difference(frames, people.expected(new, prompt(112), 112, 4)) < SAME


def test_a_cancelled_video_stops_computing(served: Served) -> None:
    video_id = served.post(NAMES[0], 120, num_inference_steps=1000)["id"]
    served.wait(lambda: (served.get(video_id) or {}).get("progress", 0) > 0)
    served.client.post(f"/v1/videos/{video_id}/cancel")
    ended = served.wait(lambda: (video := served.get(video_id)) and video["status"] == "failed" and video, 10)
    assert ended["error"]["code"] == "cancelled"
    assert ended["progress"] < 100
    served.finished(served.post(NAMES[0], 121)["id"], 20)  # The batch row was freed.


def test_a_damaged_adapter_fails_only_its_own_video(served: Served, run: Path) -> None:
    broken = people.publish(str(run), "broken", 55, OWNER)
    data = bytearray(Path(broken.weights).read_bytes())
    data[-1] ^= 1
    Path(broken.weights).write_bytes(data)
    served.wait(lambda: "broken" in served.client.get("/v1/models").text, 20)
    # The tenant has no grant for this new identity, but it is the identity's owner.
    bad = served.post("broken", 130)["id"]
    good = served.post(NAMES[3], 131)["id"]
    assert served.finished(good)["status"] == "completed"
    ended = served.wait(lambda: (video := served.get(bad)) and video["status"] == "failed" and video, 20)
    assert ended["error"]["code"] == "adapter_unusable"
    assert str(run) not in str(ended)


def test_a_killed_replica_loses_no_video(served: Served, published: dict[str, AdapterRef]) -> None:
    """soak/test_kills.py also kills the proxy, the dispatcher and the whole server."""
    requested = {served.post(NAMES[n % 4], 200 + n, num_inference_steps=40)["id"]: n for n in range(4)}
    served.wait(lambda: any((served.get(video_id) or {}).get("progress", 0) > 0 for video_id in requested))
    assert served.kill("ServeReplica:magicid:Engine") >= 1
    killed = time.monotonic()
    served.wait(lambda: any((served.get(video_id) or {}).get("attempt") == 2 for video_id in requested))
    assert time.monotonic() - killed < LEASE_S / 2, "the videos are requeued before their leases expire"
    first = next(iter(requested))
    assert served.finished(first, 400)["attempt"] >= 2  # another replica has started
    for video_id, number in requested.items():
        assert served.finished(video_id)["status"] == "completed"
        ref = published[NAMES[number % 4]]
        if number % 4 != 2:  # That person has a newer version by now.
            frames = people.expected(ref, prompt(200 + number), 200 + number, 40)
            assert difference(served.frames(video_id), frames) < SAME


def test_sigterm_stops_the_server_and_all_its_processes(served: Served) -> None:
    """This test must come last."""
    assert served.process is not None
    processes = session_processes(served.process)
    assert any("raylet" in command for command in processes.values())
    served.stop(signal.SIGTERM)
    assert served.process.returncode == 0
    assert "*** SIGTERM received" not in served.log.read_text()
    end = time.monotonic() + 30
    while left := [command for pid, command in processes.items() if is_running(pid)]:
        assert time.monotonic() < end, left
        time.sleep(0.2)


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
