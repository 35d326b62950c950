"""Tests that `serve deploy serve/config.yaml` serves a video from the installed wheel, with Ray's token.

`head` holds the environment variables for a real Ray head that was started in `home`. There, models/HunyuanVideo is a
tiny bundled model in the file layout of the published one.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from magicid import recipe
from magicid.clips.mp4 import decode_mp4
from magicid.models import backbones
from tests.serve import people
from tests.serve.deployed import deployed

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray")]


def test_the_shipped_config_serves_a_video(head: dict[str, str], home: Path, tmp_path: Path) -> None:
    run = str(tmp_path / "run")
    base = backbones.base_sha256(recipe.load("hunyuan-480p", {"backbone.path": str(home / "models" / "HunyuanVideo")}))
    adapter = people.publish(run, "ada", 1, "team-a", base=base)
    settings = {"recipe": "hunyuan-480p", "adapters": run, "replica_gpus": "0"}
    with deployed(head, home / "head.log", tmp_path, "team-a", **settings) as endpoint:
        assert endpoint.get("/readyz").json()["replicas"] == 0, "the endpoint is ready while it is scaled to zero"
        video, content = endpoint.generate(
            model="hunyuan-480p:ada",
            prompt="a {class_word} jumps on the beach",
            seed=7,
            size="48x48",
            num_frames=5,
            num_inference_steps=2,
        )
    assert video["lora_version"] == adapter.version
    frames, fps = decode_mp4(content)
    assert (frames.shape, fps) == ((5, 48, 48, 3), 24)
