"""A generator needs no text encoder if the run has stored its prompts' embeddings, and it generates the same clips."""

from dataclasses import replace

import pytest

from magicid.clips.generation import Generator
from magicid.clips.wanted import base_clips
from magicid.runs.directory import Run
from magicid.schema import TRAINED_CLIP, Prompt
from ray_jobs.clips.stored_prompts import GenerateFromStoredPrompts, can_skip_text_encoder
from tests.tiny_models import tiny_folder, tiny_recipe


@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_stored_embeddings_give_the_same_latents_in_16_bits(name, tmp_path):
    recipe = tiny_recipe(name, tiny_folder(name, tmp_path / "model"), backbone__dtype="bfloat16")
    run = Run(str(tmp_path / "run"))
    whole = Generator(recipe, run, job="1")
    run.open(recipe, whole.backbone.base_sha256)
    base = base_clips(recipe, whole.backbone.base_sha256, [Prompt("p", "a person nods", "training")], "person")[0]
    later = replace(base, clip_id="later", kind=TRAINED_CLIP)
    assert not can_skip_text_encoder(recipe, run, [later])
    (expected,) = whole.make([base])
    assert can_skip_text_encoder(recipe, run, [later])
    assert not can_skip_text_encoder(recipe, run, [later, replace(later, prompt="a person jumps")])

    without_text = Generator(recipe, run, job="1", parts=GenerateFromStoredPrompts.parts)
    (made,) = without_text.make([later])
    assert without_text.backbone.pipeline.text_encoder is None
    assert (made.error, made.attempts, made.latents_sha256) == (None, 1, expected.latents_sha256)
