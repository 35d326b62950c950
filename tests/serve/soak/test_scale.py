"""Replicas scale with the load, down to zero, and two nodes can share one database."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from serve.schema import COMPLETED
from tests.ray_jobs.job import session_processes
from tests.serve import people
from tests.serve.served import SAME, Served, difference, prompt
from tests.serve.soak.report import trial
from tests.serve.soak.watch import VideoPoller
from tests.soak_size import sized

pytestmark = [pytest.mark.soak, pytest.mark.timeout(7200)]

ENGINE = "ServeReplica:magicid:Engine"
CYCLES = sized(full=3, small=1)
VIDEOS = sized(full=40, small=8)
KILLED_AFTER_VIDEO = sized(full=15, small=3)


def replicas(served: Served) -> int:
    assert served.process is not None
    return sum(ENGINE in command for command in session_processes(served.process).values())


def test_scale_to_zero_and_back(tmp_path: Path) -> None:
    ref = people.publish(str(tmp_path / "run"), "ada", 1, "team")
    served = Served(tmp_path / "run", tmp_path, min_replicas=0, idle_s=3)
    try:
        served.start()
        with trial(f"cycles to zero and back: {CYCLES}") as measurements:
            waits = []
            for number in range(CYCLES):
                served.wait(lambda: replicas(served) == 0, 300)
                started = time.monotonic()
                video = served.finished(served.post("ada", number)["id"], 600)
                waits.append(time.monotonic() - started)
                measurements["seconds from the request to the video at zero"] = ", ".join(
                    f"{wait:.0f}" for wait in waits
                )
                assert video["attempt"] == 1
                assert difference(served.frames(video["id"]), people.expected(ref, prompt(number), number, 4)) < SAME
            served.wait(lambda: replicas(served) == 0, 300)
    finally:
        served.stop()


def test_two_nodes_share_one_database(tmp_path: Path, make_postgres: Callable[[], str]) -> None:
    """Each node runs its own Ray, API, dispatcher and replica. One node is killed and restarted."""
    names = [f"person-{number}" for number in range(4)]
    refs = {name: people.publish(str(tmp_path / "run"), name, seed, "team") for seed, name in enumerate(names)}
    shared = {"database": make_postgres(), "clips": tmp_path / "clips", "max_attempts": 100}
    nodes = []
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        nodes.append(Served(tmp_path / "run", tmp_path / name, **shared))
    first, second = nodes
    try:
        first.start()
        second.start()
        with trial("2 nodes on one PostgreSQL") as measurements:
            with VideoPoller(second.get) as watch:
                requested = {}
                for number in range(VIDEOS):
                    video = nodes[number % 2].post(names[number % 4], number, num_inference_steps=20)
                    requested[video["id"]] = number
                    watch.add(video["id"])
                    if number == KILLED_AFTER_VIDEO:
                        first.kill_all()
                        first.start()
                watch.until_done(1800)
            last = VIDEOS - 1  # The second node received this request.
            again = first.post(names[last % 4], last, num_inference_steps=20)
            assert again["id"] in requested
            measurements |= {"videos": len(requested), "most attempts": watch.attempts()}
            assert watch.regressions == []
            assert {video["status"] for video in watch.seen.values() if video} == {COMPLETED}
            for video_id, number in list(requested.items())[::7]:  # Each node serves the other's videos.
                expected = people.expected(refs[names[number % 4]], prompt(number), number, 20)
                assert difference(nodes[1 - number % 2].frames(video_id), expected) < SAME
    finally:
        for node in nodes:
            node.stop()
