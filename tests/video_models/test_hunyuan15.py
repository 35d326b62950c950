"""A tiny HunyuanVideo 1.5 from another package goes through SFT, HPO and the endpoint, in one process.

This model is not built in: `hunyuan15.py` beside this file defines it as a user's plugin would. SFT and HPO (a variant
of Diffusion-DPO) are the two stages that train a person's LoRA.
"""

from __future__ import annotations

import diffusers
import numpy as np
import pytest
import torch
import transformers

from magicid import adapters, storage
from magicid.clips.mp4 import decode_mp4
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import base_clips, static_clips
from magicid.models.backbones import base_sha256, load_backbone
from magicid.models.inspection.loaders import check_model
from magicid.operations.planning._memory import training_memory
from magicid.operations.planning.sizes import sizes
from magicid.runs.directory import Run, training_uri
from magicid.schema import Identity, Pair
from magicid.videos._generation.sampler import BatchSampler
from magicid.world.text_encoders import llama_tokenizer
from ray_jobs.clips.stages import EncodePhotos, GenerateClips
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import WEIGHTS_FILE, TrainingWorker
from tests.ray_jobs.whole_recipe import PHOTO, through
from tests.serve.calls import post
from tests.serve.endpoint import BASE
from tests.serve.replica_in_process import serving, start_replica  # noqa: F401 -- a fixture
from tests.tiny_models import WORDS, tiny_recipe

pytestmark = pytest.mark.slow
PROMPT, SEED = "a woman nods", 3


def write_pipeline(folder):
    torch.manual_seed(0)
    tokenizer = llama_tokenizer(WORDS)
    tokenizer.chat_template = "a " * 108 + "{{ messages[-1].content }} the"  # The pipeline drops the first 108 tokens.
    qwen = transformers.Qwen2_5_VLTextConfig(
        vocab_size=len(tokenizer),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=3,
        num_attention_heads=2,
        num_key_value_heads=2,
        rope_parameters={"rope_type": "default", "mrope_section": [1, 1, 2]},
        bos_token_id=None,
        eos_token_id=None,
    )
    byt5 = transformers.T5Config(vocab_size=384, d_model=8, d_kv=4, d_ff=8, num_layers=1, num_heads=2)
    diffusers.HunyuanVideo15Pipeline(
        text_encoder=transformers.Qwen2_5_VLTextModel(qwen),
        tokenizer=tokenizer,
        text_encoder_2=transformers.T5EncoderModel(byt5),
        tokenizer_2=transformers.ByT5Tokenizer(),
        transformer=diffusers.HunyuanVideo15Transformer3DModel(
            in_channels=9,
            out_channels=4,
            num_attention_heads=2,
            attention_head_dim=12,
            num_layers=1,
            num_refiner_layers=1,
            text_embed_dim=16,
            text_embed_2_dim=8,
            image_embed_dim=8,
            rope_axes_dim=(4, 4, 4),
            task_type="t2v",
        ),
        vae=diffusers.AutoencoderKLHunyuanVideo15(latent_channels=4, block_out_channels=(8,) * 5, layers_per_block=1),
        scheduler=diffusers.FlowMatchEulerDiscreteScheduler(shift=5.0),
        guider=diffusers.ClassifierFreeGuidance(guidance_scale=6.0),
    ).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_pipeline(tmp_path_factory.mktemp("hunyuan15"))


@pytest.fixture(scope="module")
def recipe(folder):
    return tiny_recipe(
        "hunyuan-480p",
        folder,
        backbone__kind="tests.video_models.hunyuan15:MODEL",
        repository__base_clips=2,
        sft__masked=False,  # Whole clips exercise the model's own frame step.
        sft__steps=2,
        sft__learning_rate=1e-2,
        hpo__steps=2,
        hpo__learning_rate=1e-2,
        hpo__likeness=0.0,
        trainer__precision="float32",
        lora__alpha=4,
    )


def plain_latents(folder, state=None):
    """Sample with diffusers alone."""
    pipeline = diffusers.HunyuanVideo15Pipeline.from_pretrained(folder)
    pipeline.tokenizer_max_length = 16
    if state:
        pipeline.transformer.load_lora_adapter(state)
    return pipeline(
        PROMPT,
        height=32,
        width=48,
        num_frames=5,
        num_inference_steps=3,
        output_type="latent",
        generator=torch.Generator().manual_seed(SEED),
    ).frames


def train(recipe, run):
    """Run SFT and HPO for one person, and return the locations of both adapters."""
    base = base_sha256(recipe)
    run.open(recipe, base)
    person = Identity("cleo", "team-a", ["identities/cleo/photo-1.png"], class_word="woman")
    storage.write_bytes(run.path("identities/cleo/photo-1.png"), PHOTO.read_bytes())
    wanted = base_clips(recipe, base, load_prompts(recipe.prompts), "woman")
    (clip,) = through(GenerateClips(recipe, run, "test"), wanted[:1])
    (photo,) = through(EncodePhotos(recipe, run, "test"), static_clips(recipe, base, person))
    assert (clip.error, photo.error) == (None, None)
    pair = Pair(
        "pair",
        "cleo",
        "P_id",
        0,
        clip.prompt,
        clip.text_uri,
        photo.clip_id,
        photo.kind,
        photo.latents_uri,
        [0.9, 0.0, 5.0],
        clip.clip_id,
        clip.kind,
        clip.latents_uri,
        [0.1, 1.0, 5.0],
    )
    run.write("pairs/cleo.parquet", [pair], Pair)
    worker = TrainingWorker(recipe, run, engine="torch")
    for training in (Training("cleo", "sft", 2, examples=[vars(photo)]), Training("cleo", "hpo", 2)):
        worker.train(training, lambda step, metrics: None)
    return [run.path(training_uri("cleo", stage, WEIGHTS_FILE)) for stage in ("sft", "hpo")]


def test_the_model_passes_the_checks_and_samples_like_its_pipeline(recipe, folder) -> None:
    check_model("backbone.path", folder, recipe.backbone.kind)
    assert training_memory(recipe, sizes(recipe)).weights > 0
    latents, other = load_backbone(recipe).sample([PROMPT, "a man jumps on the beach"], [SEED, SEED]).split(1)
    torch.testing.assert_close(latents, plain_latents(folder), atol=1e-4, rtol=0)
    assert (latents - other).abs().max() > 1e-3


def test_a_person_is_trained_and_served(recipe, folder, tmp_path, monkeypatch, start_replica) -> None:  # noqa: F811 -- a fixture
    sft, hpo = train(recipe, Run(str(tmp_path / "run")))
    before = storage.read_arrays(sft)
    after = storage.read_arrays(hpo)
    assert all(before[key].any() and not np.array_equal(before[key], after[key]) for key in after if ".lora_B." in key)

    served = []
    decode_all = BatchSampler.decode_all
    monkeypatch.setattr(BatchSampler, "decode_all", lambda self, clips: served.extend(clips) or decode_all(self, clips))
    monkeypatch.setattr("tests.serve.endpoint.BASE_SHA256", base_sha256(recipe))
    manifest = adapters.AdapterManifest(base_sha256(recipe), recipe.sha256, 4, 4, owner="team-a", consent="form")
    with serving(recipe, tmp_path) as (endpoint, client):
        adapters.publish(endpoint.run, "cleo", storage.read_bytes(hpo), manifest)
        worker = start_replica(endpoint.settings)
        video = post(client, model=f"{BASE}:cleo", prompt=PROMPT, seed=SEED, steering=0)
        assert worker.claim_next_job().result(120) == "completed"
        frames, _ = decode_mp4(client.get(f"/v1/videos/{video['id']}/content").content)

    [(latents, _)] = served
    assert frames.shape == (5, 32, 48, 3)
    torch.testing.assert_close(latents, plain_latents(folder, adapters.load(hpo)), atol=1e-4, rtol=0)
    assert (latents - plain_latents(folder)).abs().max() > 1e-3
