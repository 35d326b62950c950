"""`magicid models fetch` downloads fast mode's LoRA, and nothing else from its large repository.

Fast mode samples in a few steps with this distillation LoRA. The fixture `hub` is a local, initially empty Hugging Face
Hub that serves the files in `hub.root`.
"""

from __future__ import annotations

import pytest
from safetensors.torch import save_file
from torch import zeros
from typer.testing import CliRunner

from magicid import recipe
from magicid.cli import app
from magicid.clips import distillation
from magicid.operations.planning import downloads

LIGHTNING = "lightx2v/Wan2.2-Lightning/Wan2.2-T2V-A14B-4steps-lora-rank64-Seko-V2.0"
PUBLISHED = {
    "wan-480p": ["lightx2v/Wan2.1-Distill-Loras/wan2.1_t2v_14b_lora_rank64_lightx2v_4step"],
    "wan22-480p": [f"{LIGHTNING}/high_noise_model", f"{LIGHTNING}/low_noise_model"],
    "wan22-5b": ["Kijai/WanVideo_comfy/FastWan/Wan2_2_5B_FastWanFullAttn_lora_rank_128_bf16"],
}


@pytest.mark.parametrize("name", PUBLISHED)
def test_the_lora_is_downloaded_after_its_licence_is_accepted(hub, monkeypatch, name):
    for path in (*PUBLISHED[name], f"{PUBLISHED[name][0]}-another"):
        (file := hub.root / f"{path}.safetensors").parent.mkdir(parents=True, exist_ok=True)
        save_file({"weight": zeros(2)}, file)
    (lora,) = [model for model in downloads.list_recipe_models(recipe.load(name)) if model.keys == ("fast.lora",)]
    monkeypatch.setattr(downloads, "list_recipe_models", lambda *_: [lora])
    assert "optional" in CliRunner().invoke(app, ["models", "list", "--recipe", name]).stdout

    shown = CliRunner().invoke(app, ["models", "fetch", "--recipe", name])
    assert (shown.exit_code, hub.downloads()) == (2, [])
    assert ("own terms are unconfirmed" if name == "wan22-5b" else "Apache-2.0") in shown.stdout
    assert CliRunner().invoke(app, ["models", "fetch", "--recipe", name, "--yes"]).exit_code == 0
    assert len(hub.downloads()) == len(PUBLISHED[name])
    distillation.check(recipe.load(name))
    assert lora.is_there()
