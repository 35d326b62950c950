"""An end-to-end test that downloads a recipe's models from a local Hub and checks that the recipe is ready.

`publish` fills the Hub with tiny versions of the models in their published layouts, and returns the name of RAFT's
weight file. The tiny face recognisers have 12 outputs. `magicid` runs the command line in a subprocess.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner, Result

from magicid.cli import app
from magicid.models.backbones import load_backbone
from magicid.models.download import sources
from magicid.models.record import RECORD
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.identity import IdentityReward
from magicid.rewards.semantics import SemanticsReward
from tests.hub_server import COMMIT, HubServer
from tests.models.download.fetch_command import magicid
from tests.models.download.layouts import publish
from tests.tiny_models import tiny_recipe

pytestmark = pytest.mark.slow


def run_here(*arguments: str) -> Result:
    """Run a command that must succeed in this process, which has already imported the model libraries."""
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 0, result.output
    return result


def test_fetched_models_are_ready(hub: HubServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    raft = publish(hub.root)
    unconfirmed = magicid(hub, raft, tmp_path, "models", "fetch", "--recipe", "hunyuan-480p")
    assert unconfirmed.returncode == 2, unconfirmed
    assert "add --yes" in unconfirmed.stderr
    for part in ("South Korea", "models/HunyuanVideo", "hunyuanvideo-community/HunyuanVideo"):
        assert part in unconfirmed.stdout
    assert all(path.endswith(".json") for path in hub.downloads()), "weights need accepted licences"

    monkeypatch.setenv("MAGICID_PACKS_URL", f"{hub.url}/packs")
    known = tuple(replace(source, file=raft) if source.name == "raft" else source for source in sources.known())
    monkeypatch.setattr(sources, "known", lambda: known)
    run_here("models", "fetch", "--recipe", "hunyuan-480p", "--yes")
    assert not any("README" in path for path in hub.downloads())
    lost = "transformer/diffusion_pytorch_model-00001-of-00002.safetensors"
    (tmp_path / "models" / "HunyuanVideo" / lost).unlink()
    hub.requests.clear()
    run_here("models", "fetch", "--recipe", "hunyuan-480p", "--yes")
    large = [path for path in hub.downloads() if path.endswith(".safetensors")]
    assert [path.partition(COMMIT)[2] for path in large] == [f"/{lost}"]
    hub.requests.clear()
    second_recipe = run_here("models", "fetch", "--recipe", "wan-480p", "--yes", "--rewards.identity=models/antelopev2")
    assert "fast mode is unavailable" in second_recipe.stderr, "this Hub lacks the optional LoRA"
    assert "models/raft is already complete" in second_recipe.stdout
    assert {"/".join(path.split("/")[:2]) for path in hub.downloads()} == {
        "Wan-AI/Wan2.1-T2V-14B-Diffusers",
        "packs/antelopev2.zip",
    }

    models = tmp_path / "models"
    assert sorted(folder.name for folder in models.iterdir() if not folder.name.startswith(".")) == [
        "HunyuanVideo",
        "Qwen2.5-VL-7B-Instruct",
        "Wan2.1-T2V-14B-Diffusers",
        "antelopev2",
        "auraface",
        "raft",
        "sam2.1-hiera-tiny",
        "sface",
    ]
    assert not list(models.glob(".*.partial"))
    record = json.loads((models / "HunyuanVideo" / RECORD).read_text())
    assert record["revision"] == COMMIT
    assert "vae/diffusion_pytorch_model.safetensors" in record["sha256"]
    hub.requests.clear()
    for name in ("hunyuan-480p", "wan-480p"):
        checked = run_here("check", "--recipe", name, "--cpus", "64", "--gpu-gib", "80")
        assert f"recipe {name} is ready to run" in checked.stdout
    assert hub.requests == [], "checking local models sends no requests"

    for name, folder in (("hunyuan-480p", "HunyuanVideo"), ("wan-480p", "Wan2.1-T2V-14B-Diffusers")):
        backbone = load_backbone(tiny_recipe(name, models / folder))
        assert backbone.sample(["a man waves"], [0]).isfinite().all()
    frames = np.random.default_rng(0).integers(0, 255, (5, 64, 64, 3), dtype=np.uint8)
    assert MotionReward.from_pretrained(models / "raft").score(frames) > 0
    for name in ("auraface", "antelopev2"):
        assert IdentityReward.from_pretrained(models / name, detection_size=64).dimension == 12
    assert 1 <= SemanticsReward.from_pretrained(models / "Qwen2.5-VL-7B-Instruct").score(frames, "a man", 8) <= 10
