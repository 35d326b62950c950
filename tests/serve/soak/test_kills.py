"""Kill the replica, proxy, dispatcher or whole server mid-video. No video may be lost, duplicated or regress."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from magicid.adapters import AdapterRef
from serve.schema import COMPLETED
from tests.serve import people
from tests.serve.served import SAME, Served, difference, prompt
from tests.serve.soak.report import trial
from tests.serve.soak.watch import VideoPoller
from tests.soak_size import sized

pytestmark = [pytest.mark.soak, pytest.mark.timeout(7200)]

NAMES = [f"person-{number}" for number in range(4)]
SEED = 20
STEPS = 40
# Each victim is a part of its processes' command lines.
REPLICA = "ServeReplica:magicid:Engine"
PROXY = "ProxyActor"
DISPATCHER = "ServeReplica:magicid:Dispatcher"
EVERYTHING = ""
DONE_S = 1800


@pytest.fixture
def published(tmp_path: Path) -> dict[str, AdapterRef]:
    return {name: people.publish(str(tmp_path / "run"), name, seed, "team") for seed, name in enumerate(NAMES)}


def kill_victim(served: Served, victim: str) -> int:
    """Kill the victim's processes, waiting until they exist, and return their number."""
    if victim == EVERYTHING:
        served.kill_all()
        served.start()
        return 1
    return int(served.wait(lambda: served.kill(victim), 180))


def kill_and_count(
    served: Served, published: dict[str, AdapterRef], victims: list[str], measurements: dict[str, object]
) -> None:
    """Request two videos before each kill, kill after a seeded random delay, and then check all videos."""
    rng = random.Random(SEED)
    requested = {}
    with VideoPoller(served.get) as watch:
        for number, victim in enumerate(victims):
            for request_number in (2 * number, 2 * number + 1):
                video = served.post(NAMES[request_number % len(NAMES)], request_number, num_inference_steps=STEPS)
                requested[video["id"]] = request_number
                watch.add(video["id"])
            measurements["kills"] = number
            time.sleep(rng.uniform(0, 6))
            assert kill_victim(served, victim) >= 1
        measurements["kills"] = len(victims)
        watch.until_done(DONE_S)
        measurements |= {"videos": len(requested), "most attempts": watch.attempts(), "polls": watch.polls}
    assert watch.regressions == []
    ended = {name: video["status"] for name, video in watch.seen.items() if video}
    assert ended == dict.fromkeys(requested, COMPLETED)
    listed = served.client.get("/v1/videos", params={"limit": 100}).json()
    assert sorted(video["id"] for video in listed["data"]) == sorted(requested), "no video is lost or duplicated"
    for video_id, number in list(requested.items())[:: max(1, len(requested) // 8)]:
        ref = published[NAMES[number % len(NAMES)]]
        expected = people.expected(ref, prompt(number), number, STEPS)
        assert difference(served.frames(video_id), expected) < SAME
    measurements["backwards"] = len(watch.regressions)


def test_kills_of_replica_proxy_and_everything(tmp_path: Path, published: dict[str, AdapterRef]) -> None:
    victims = sized(full=[REPLICA] * 9 + [PROXY] * 6 + [EVERYTHING] * 5, small=[REPLICA, PROXY, EVERYTHING])
    random.Random(SEED).shuffle(victims)
    served = Served(tmp_path / "run", tmp_path, max_attempts=100)
    try:
        served.start()
        with trial("kills of replica, proxy and everything") as measurements:
            kill_and_count(served, published, victims, measurements)
    finally:
        served.stop()


def test_kills_of_the_dispatcher(tmp_path: Path, published: dict[str, AdapterRef]) -> None:
    served = Served(tmp_path / "run", tmp_path, max_attempts=100)
    try:
        served.start()
        with trial("kills of the dispatcher") as measurements:
            kill_and_count(served, published, [DISPATCHER] * sized(full=3, small=1), measurements)
    finally:
        served.stop()
