"""Tests examples/vace.py, which compares a run's adapters with Wan VACE, a model that needs photos but no training.

The VACE model is narrow and has random weights. `fake_run.fill` writes a finished run with `takes` evaluation clips per
method, whose seeds start at 1000.
"""

import inspect
import json
import runpy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from diffusers import WanPipeline, WanVACEPipeline, WanVACETransformer3DModel

from magicid import storage
from magicid.errors import IdentityError
from magicid.evaluation import results
from magicid.operations.deletion import sweep
from magicid.people.images.photos import read_image
from magicid.people.segmentation.masks import store_mask
from magicid.runs.directory import identity_uri
from magicid.schema import Identity, MetricRow
from tests.evaluation.report import fake_run
from tests.tiny_models import tiny_wan_folder

EXAMPLES = Path(__file__).parents[2] / "examples"
NEW_PHOTO = EXAMPLES / "identities/ada/05.png"


def narrow_vace(folder):
    parts = WanPipeline.from_pretrained(tiny_wan_folder(folder / "wan")).components
    parts["transformer"] = WanVACETransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=12,
        in_channels=4,
        out_channels=4,
        text_dim=16,
        freq_dim=32,
        ffn_dim=32,
        num_layers=2,
        rope_max_seq_len=32,
        vace_layers=[0],
        vace_in_channels=2 * 4 + 64,
    )
    WanVACEPipeline(**parts).save_pretrained(folder / "vace")
    return str(folder / "vace")


@pytest.mark.slow
def test_vace_and_the_adapter_are_scored_on_the_same_clips_against_new_photos(tmp_path, capsys):
    main = runpy.run_path(EXAMPLES / "vace.py")["main"]
    model = narrow_vace(tmp_path)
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
        assert method == "adapter" or {row.fps for row in rows} == {16}
    assert "cannot tell" in capsys.readouterr().out
    assert run.has("comparison.html")

    run.write(identity_uri("ada"), [replace(run.identity("ada"), originals=[storage.sha256_file(NEW_PHOTO)])], Identity)
    with pytest.raises(IdentityError, match="only new photos"):
        main(run.location, str(manifest), model)

    sweep.delete(run.location, "ada")
    assert not list(folder.rglob("*.mp4"))
    assert not run.has("comparison.html")


def test_vace_gets_its_own_settings_and_one_photo_on_white(tmp_path):
    example = runpy.run_path(EXAMPLES / "vace.py")
    run = fake_run.fill(str(tmp_path / "run"), ("ada",), takes=1, pairs=False)
    person = run.identity("ada")
    photo = read_image(run.path(person.photos[0]))
    mask = np.zeros(photo.shape[:2], np.uint8)
    mask[10:] = 128
    run.write(
        identity_uri("ada"), [replace(person, masks=[store_mask(run.location, person.photos[0], mask)])], Identity
    )
    pipeline = Mock(return_value=SimpleNamespace(frames=np.zeros((1, 13, 48, 48, 3))))
    steps = inspect.signature(example["main"]).parameters["steps"].default

    example["generate"](pipeline, run, run.read_parts("evaluation/ada", MetricRow)[0], steps)

    call = pipeline.call_args.kwargs
    (reference,) = map(np.asarray, call["reference_images"])
    assert (reference[:10] == 255).all()
    assert (reference[10:] == photo[10:]).all()
    assert call["num_inference_steps"] == 50
    assert call["negative_prompt"] not in ("", run.recipe().sampling.negative_prompt)
