"""examples/vace.py, with a narrow VACE model of random weights."""

import json
import runpy
from dataclasses import replace
from pathlib import Path

import pytest
from diffusers import WanPipeline, WanVACEPipeline, WanVACETransformer3DModel

from magicid import storage
from magicid.deletion import sweep
from magicid.errors import IdentityError
from magicid.evaluation import results
from magicid.runs.directory import identity_uri
from magicid.schema import Identity
from tests.report import fake_run
from tests.tiny_models import tiny_wan_folder

EXAMPLES = Path(__file__).parents[2] / "examples"
NEW_PHOTO = EXAMPLES / "identities/ada/05.png"


def narrow_vace(folder):
    parts = WanPipeline.from_pretrained(tiny_wan_folder(folder / "wan")).components
    parts["transformer"] = WanVACETransformer3DModel(
        num_attention_heads=2, attention_head_dim=12, in_channels=4, out_channels=4, text_dim=16, freq_dim=32,
        ffn_dim=32, num_layers=2, rope_max_seq_len=32, vace_layers=[0], vace_in_channels=2 * 4 + 64,
    )  # fmt: skip
    WanVACEPipeline(**parts).save_pretrained(folder / "vace")
    return str(folder / "vace")


def test_vace_and_the_adapter_are_scored_on_the_same_clips_against_new_photos(tmp_path, capsys):
    main, model = runpy.run_path(EXAMPLES / "vace.py")["main"], narrow_vace(tmp_path)
    run = fake_run.fill(str(tmp_path / "run"), ("ada",), takes=2, pairs=False)
    manifest = tmp_path / "new.jsonl"
    manifest.write_text(
        json.dumps({"id": "ada", "photos": [str(NEW_PHOTO)], "consent_status": "granted", "consent": "f-1"})
    )

    main(run.location, str(manifest), model, steps=1)

    (folder,) = Path(run.path("vace")).iterdir()
    for method in ("vace", "adapter"):
        rows = results.read([str(folder / f"{method}-scores")])
        expected = {(fake_run.PROMPTS[k], 1000 + k, fake_run.FRAMES) for k in range(2)}
        assert {(row.prompt, row.seed, row.frames) for row in rows} == expected
    assert "cannot tell" in capsys.readouterr().out
    assert run.has("comparison.html")

    run.write(identity_uri("ada"), [replace(run.identity("ada"), originals=[storage.sha256_file(NEW_PHOTO)])], Identity)
    with pytest.raises(IdentityError, match="only new photos"):
        main(run.location, str(manifest), model)

    sweep.delete(run.location, "ada")
    assert not list(folder.rglob("*.mp4"))
    assert not run.has("comparison.html")
