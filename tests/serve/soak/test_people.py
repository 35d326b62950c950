"""With many people, Zipf-distributed requests and two replicas, each video shows the requested person and version."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from serve.schema import COMPLETED
from tests.serve import people
from tests.serve.served import SAME, Served, difference, prompt
from tests.serve.soak import sitters
from tests.serve.soak.report import trial
from tests.serve.soak.watch import VideoPoller

pytestmark = [pytest.mark.soak, pytest.mark.timeout(14_400)]

REQUESTS = 8 * sitters.COUNT
STEPS = 12
SEED = 64
REPLICAS = 2


def zipf(count: int) -> list[int]:
    """Draw person indices so that the n-th most popular has weight 1/n and every person appears at least once."""
    random = np.random.default_rng(SEED)
    share = 1 / np.arange(1, sitters.COUNT + 1)
    drawn = random.choice(sitters.COUNT, count - sitters.COUNT, p=share / share.sum())
    requested = np.concatenate([np.arange(sitters.COUNT), drawn])
    return [int(number) for number in random.permutation(requested)]


def test_every_video_shows_the_requested_person_and_version(tmp_path: Path) -> None:
    started = time.monotonic()
    refs = sitters.train(str(tmp_path / "run"))
    served = Served(tmp_path / "run", tmp_path, min_replicas=REPLICAS, max_replicas=REPLICAS, max_attempts=20)
    with trial(f"{sitters.COUNT} people, {REPLICAS} replicas") as measurements:
        measurements["minutes of SFT"] = f"{(time.monotonic() - started) / 60:.0f}"
        try:
            served.start()
            requested, watch = request_all(served)
            measurements |= {"videos": len(requested), "most attempts": watch.attempts()}
            check_videos(served, requested, watch, refs, measurements)
        finally:
            served.stop()


def request_all(served: Served) -> tuple[dict[str, int], VideoPoller]:
    """Request all videos and wait for them. Return each request's number by video id, and the poller."""
    requested = {}
    with VideoPoller(served.get) as watch:
        for number, person in enumerate(zipf(REQUESTS)):
            while len(watch.open()) > 90:  # a tenant's limit is 100
                time.sleep(0.5)
            video = served.post(sitters.NAMES[person], number, num_inference_steps=STEPS)
            requested[video["id"]] = number
            watch.add(video["id"])
        watch.until_done(7200)
    return requested, watch


def check_videos(
    served: Served, requested: dict[str, int], watch: VideoPoller, refs: dict[str, Any], measurements: dict[str, object]
) -> None:
    """Check the version and likeness of every video, and the pixels of one video per person."""
    person_indices = zipf(REQUESTS)
    identifier = sitters.FaceIdentifier()
    assert len(requested) == REQUESTS
    assert watch.regressions == []
    ranks = []
    margins = []
    unseen = 0
    compared = set()
    for video_id, number in requested.items():
        video = watch.seen[video_id]
        name = sitters.NAMES[person_indices[number]]
        assert video is not None
        assert (video["status"], video["lora_version"]) == (COMPLETED, refs[name].version)
        frames = served.frames(video_id)
        likeness = identifier.likeness(frames)
        if likeness is None:
            unseen += 1
        else:
            person = person_indices[number]
            ranks.append(int((likeness > likeness[person]).sum()))
            margins.append(likeness[person] - np.delete(likeness, person).mean())
        if name not in compared:
            compared.add(name)
            assert difference(frames, people.expected(refs[name], prompt(number), number, STEPS)) < SAME, name
    nearest = float(np.mean([rank == 0 for rank in ranks]))
    measurements["the nearest person is the requested one"] = f"{100 * nearest:.0f} %"
    measurements["among the nearest 5"] = f"{100 * float(np.mean([rank < 5 for rank in ranks])):.0f} %"
    measurements["no face found in"] = unseen
    measurements["pixels of plain diffusers"] = f"{len(compared)} of {len(compared)} people compared"
    assert len(compared) == sitters.COUNT
    measurements["likeness above the others' mean"] = f"{np.mean(margins):.3f}"
    # Forty steps give little likeness: it exceeds chance only on average. The pixel comparison checks single clips.
    assert np.mean(margins) > 3 * np.std(margins) / len(margins) ** 0.5
