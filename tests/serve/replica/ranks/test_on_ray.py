"""A replica with two GPUs on real Ray Serve: over NCCL if the machine has them, and otherwise with logical GPUs.

The replica splits a tiny video model over two processes (ranks). The server's processes load `hooks/sitecustomize.py`,
which saves each video's frames as `<id>.npy` before they are encoded, and makes rank 1 run out of memory while the file
`no-memory` exists.
"""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

from magicid import adapters
from magicid.models.backbones import load_backbone
from tests.models.backbones.random_loras import published_lora
from tests.ray_jobs.job import ROOT, session_processes
from tests.serve.served import Served, prompt

pytestmark = [
    pytest.mark.distributed,
    pytest.mark.two_gpus,
    pytest.mark.process_timing,
    pytest.mark.xdist_group("ray-2"),
]

RANK_0, RANK_1 = "magicid:Engine", "EngineRank"


def process_of(served, name):
    (pid,) = (pid for pid, command in session_processes(served.process).items() if name in command)
    return psutil.Process(pid)


def test_two_ranks_serve_the_videos_of_one_process_also_after_one_is_killed(narrow, tmp_path, monkeypatch):
    device = "cuda" if torch.cuda.device_count() >= 2 else "cpu"
    if device == "cpu":
        monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 2}')
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "0")  # As in this process.
    monkeypatch.setenv("MAGICID_TEST_FRAMES", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(Path(__file__).with_name("hooks")), str(ROOT)]))

    recipe = narrow("wan22-5b").with_overrides({"sampling.steps": 4})
    run = tmp_path / "run"
    (tmp_path / "recipe.toml").write_text(recipe.to_toml())
    alone = load_backbone(recipe, device=device)
    weights = published_lora(recipe)
    lora = recipe.lora
    manifest = adapters.AdapterManifest(alone.base_sha256, "", rank=lora.rank, alpha=lora.alpha)
    adapters.publish(str(run), "ada", adapters.to_bytes(weights, lora.rank, lora.alpha), manifest)
    alone.load_adapter(weights)
    served = Served(run, tmp_path, recipe=tmp_path / "recipe.toml", replica_gpus=2, lease_s=60)

    def check(video_id, seed, attempt):
        assert served.finished(video_id, 300)["attempt"] == attempt
        expected = alone.decode(alone.sample([prompt(seed)], [seed]))[0]
        assert np.abs(np.load(tmp_path / f"{video_id}.npy").astype(int) - expected).max() <= 1
        assert served.frames(video_id).shape == expected.shape

    with served.running():
        check(served.post("ada", 1, model="wan22-5b:ada")["id"], seed=1, attempt=1)

        follower = process_of(served, RANK_1)
        follower.suspend()  # The next video cannot finish before the kill.
        video_id = served.post("ada", 2, model="wan22-5b:ada")["id"]
        served.wait(lambda: served.get(video_id)["status"] == "in_progress")
        follower.kill()
        check(video_id, seed=2, attempt=2)

        (tmp_path / "no-memory").touch()
        video_id = served.post("ada", 3, model="wan22-5b:ada")["id"]
        served.wait(lambda: served.get(video_id)["status"] == "failed")
        video = served.get(video_id)
        assert (video["error"]["code"], video["attempt"]) == ("generation_failed", 1)
        (tmp_path / "no-memory").unlink()
        check(served.post("ada", 4, model="wan22-5b:ada")["id"], seed=4, attempt=1)

        leader = process_of(served, RANK_0)
        process_of(served, RANK_1).kill()  # An idle replica is replaced too, before a video finds it broken.
        served.wait(lambda: not leader.is_running())
