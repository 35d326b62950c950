"""Every production recipe goes from photo to published adapter, on tiny random-weight folders of the same classes.

The stages are called as plain objects, one after the other; Ray carries the same objects in `tests/head/test_run.py`.

`through` passes clips through one stage. Training is fine-tuning on a photo (SFT), followed by preference optimisation
(HPO) on a pair of a winning and a losing clip. `wan22-480p` has two transformers (experts), which train in turn.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from magicid import adapters, storage
from magicid.clips.generation import Generator
from magicid.clips.mp4 import decode_mp4
from magicid.clips.prompts import load_prompts
from magicid.clips.wanted import (
    AdapterFile,
    base_clips,
    candidate_clips,
    static_clips,
    trained_clips,
)
from magicid.models.backbones import base_sha256, load_backbone
from magicid.models.backbones.base import TextEmbeddings
from magicid.people.segmentation.masks import store_mask
from magicid.recipe import Recipe
from magicid.runs.directory import Run, retention_uri, training_uri
from magicid.schema import FaceClip, Identity, Pair, Retention, ScoredClip
from ray_jobs.clips.stages import EncodePhotos, GenerateClips, ScoreIdentity, ScoreMotion, ScoreSemantics
from ray_jobs.steps.short_tasks import kept_adapters
from ray_jobs.training.turns import Training
from ray_jobs.training.worker import WEIGHTS_FILE, TrainingWorker
from tests.ray_jobs.whole_recipe import PHOTO, through
from tests.rewards.folders import motion_folder, semantics_folder
from tests.tiny_models import tiny_folder, tiny_hunyuan_folder, tiny_recipe


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hunyuan-480p", "hunyuan-paper", "wan-480p", "wan-trial", "wan22-480p", "wan22-5b"])
def test_a_production_recipe_runs_on_a_tiny_folder(name: str, tmp_path: Path) -> None:
    recipe = tiny_recipe(
        name,
        tiny_folder(name, tmp_path / "video"),
        rewards__identity="world:identity",
        rewards__motion=str(motion_folder(tmp_path / "motion")),
        rewards__semantics=str(semantics_folder(tmp_path / "semantics")),
        rewards__semantics_frames=5,
        repository__base_clips=2,
        repository__trained_clips=1,
        sft__steps=2,
        hpo__steps=2,
        hpo__validate_every=1,
        hpo__learning_rate=1e-3,
        hpo__likeness=1.0,
        trainer__log_every=1,
        trainer__precision="float32",
    )
    run = Run(str(tmp_path / "run"))
    base = base_sha256(recipe)
    run.open(recipe, base)
    storage.write_bytes(run.path("identities/ada/photo-1.png"), PHOTO.read_bytes())
    ada = Identity("ada", "team", ["identities/ada/photo-1.png"], class_word="woman")
    prompts = load_prompts(recipe.prompts)
    generate = GenerateClips(recipe, run, "test")

    made = through(generate, base_clips(recipe, base, prompts, "woman"))
    made += through(EncodePhotos(recipe, run, "test"), static_clips(recipe, base, ada))
    stages = [stage(recipe, run, "test") for stage in (ScoreIdentity, ScoreMotion, ScoreSemantics)]
    for stage in stages:
        made = through(stage, made)
    for clip in made:
        assert clip.error is None
        assert clip.motion_error is None
        assert clip.semantics_error is None
    # These are the base model's two clips and the clip that repeats the photo.
    moving, _, still = made
    assert None not in (moving.motion_reward, moving.semantics_reward)
    assert still.motion_reward is not None
    assert still.semantics_reward is None, "a photo follows no prompt"

    worker = TrainingWorker(recipe, run, engine="torch")
    steps: list[int] = []
    mask = store_mask(run.location, ada.photos[0], 255 * np.tri(96, dtype=np.uint8)) if recipe.sft.masked else ""
    sft_on = [{**vars(still), "mask_uri": mask}]
    worker.train(Training("ada", "sft", 2, examples=sft_on), lambda step, metrics: steps.append(step))
    sft_uri = training_uri("ada", "sft", WEIGHTS_FILE)
    sft = AdapterFile(sft_uri, storage.sha256_bytes(storage.read_bytes(run.path(sft_uri))))
    wanted = trained_clips(recipe, base, prompts, ada, sft)
    trained = through(generate, wanted)
    assert trained[0].error is None
    assert trained[0].latents_sha256 != moving.latents_sha256
    for stage in stages:
        trained = through(stage, trained)
    (clip,) = trained
    by_prompt = recipe.selection.fronts == "prompt"
    assert (clip.still_uri is not None, clip.still_semantics is not None) == (by_prompt, False)
    assert clip.definition == recipe.rewards.definition
    if by_prompt:  # its first frame, held still
        latents = storage.read_arrays(run.path(str(clip.still_uri)))["latents"]
        frames = generate.generator.backbone.decode(load_latents(run, clip))[0]
        encoded = generate.generator.backbone.encode_video(np.repeat(frames[:1], len(frames), 0)[None])
        assert np.array_equal(latents, encoded[0].float().numpy())
        storage.remove(run.path(str(clip.still_uri)))  # older runs lack this file
        through(generate, wanted)
        again = storage.read_arrays(run.path(str(clip.still_uri)))["latents"]
        frames, _ = decode_mp4(storage.read_bytes(run.path(str(clip.video_uri))))
        encoded = generate.generator.backbone.encode_video(np.repeat(frames[:1], len(frames), 0)[None])
        assert np.array_equal(again, encoded[0].float().numpy())

    # The photo's clip wins against the base model's. The lists are their identity, motion and prompt rewards.
    pair = Pair(
        "pair",
        "ada",
        "P_id",
        0,
        moving.prompt,
        str(moving.text_uri),
        still.clip_id,
        still.kind,
        str(still.latents_uri),
        [0.9, 0.0, 5.0],
        moving.clip_id,
        moving.kind,
        str(moving.latents_uri),
        [0.1, 1.0, 5.0],
    )
    run.write("pairs/ada.parquet", [pair], Pair)
    face = [4.0, 4.0, 10.0, 4.0, 7.0, 7.0, 5.0, 10.0, 9.0, 10.0]  # random weights produce no face
    followed = FaceClip(trained[0].clip_id, str(trained[0].latents_uri), str(trained[0].text_uri), [face, None, face])
    run.write("pairs/ada.faces.parquet", [followed], FaceClip)
    run.write("identities/ada/identity.parquet", [replace(ada, references=[[1.0] * 128])], Identity)
    run.write(retention_uri("ada"), [Retention(motion=0.5)], Retention)
    worker.train(Training("ada", "hpo", 2), lambda step, metrics: steps.append(step))
    expected_steps = [0, 0, 1, 1, 2] if name == "wan22-480p" else [0, 1, 2]  # the experts share the step count
    assert steps == 2 * expected_steps
    files = ("log.parquet", "log-2.parquet") if name == "wan22-480p" else ("log.parquet",)
    logs = [storage.read_table(run.path(training_uri("ada", "hpo", file))) for file in files]
    assert logs[0][-1]["step"] == 2
    # The high-noise expert has no face-identity loss, because no face is recognisable at its noise levels.
    assert ["likeness" in log[-1] for log in logs][-2:] == ([False, True] if len(files) > 1 else [True])
    assert -1 <= logs[-1][-1]["likeness"] <= 1
    # In the first step, the adapter equals its reference, so only the motion guidance can give a hold loss.
    assert [log[0]["held"] > 0 for log in logs] == [name != "hunyuan-paper"] * len(logs)
    kept = kept_adapters(run, ada.identity_id, "hpo", 1)
    assert list(kept) == ([] if name == "wan22-480p" else [1])  # one expert alone cannot generate a clip
    for adapter in kept.values():
        (tried,) = through(generate, candidate_clips(recipe, base, prompts, ada, adapter, 3))
        assert tried.error is None
    before, after = (storage.read_arrays(run.path(training_uri("ada", s, WEIGHTS_FILE))) for s in ("sft", "hpo"))
    trained = {key.split(".")[0] for key in after if ".lora_B." in key and np.abs(after[key] - before[key]).max() > 0}
    assert trained == ({"transformer", "transformer_2"} if name == "wan22-480p" else {"transformer"})

    manifest = adapters.AdapterManifest(base, recipe.sha256, recipe.lora.rank, recipe.lora.alpha)
    weights = storage.read_bytes(run.path(training_uri("ada", "hpo", WEIGHTS_FILE)))
    published = adapters.publish(run.location, "ada", weights, manifest)
    assert plain_sample(recipe, published.location, moving).shape == load_latents(run, moving).shape


def load_latents(run: Run, clip: ScoredClip) -> torch.Tensor:
    """Return the stored latents of a clip, with shape (1, C, F, H, W)."""
    return torch.from_numpy(storage.read_arrays(run.path(str(clip.latents_uri)))["latents"])[None]


def plain_sample(recipe: Recipe, adapter: str, clip: ScoredClip) -> torch.Tensor:
    """Sample the clip's prompt with the adapter loaded by diffusers' `load_lora_weights`, and return the latents."""
    backbone = load_backbone(recipe)
    untouched = backbone.sample([clip.prompt], [clip.seed])
    backbone.pipeline.load_lora_weights(adapter)
    adapted = backbone.sample([clip.prompt], [clip.seed])
    assert (adapted - untouched).abs().max() > 0
    return adapted


def test_a_clip_that_fails_each_time_is_a_row_with_its_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = tiny_recipe("hunyuan-480p", tiny_hunyuan_folder(tmp_path / "video"), repository__base_clips=2)
    run = Run(str(tmp_path / "run"))
    generator = Generator(recipe, run, job="one")
    bad, good = base_clips(recipe, "base", load_prompts(recipe.prompts), "man")
    sample = generator.backbone.sample_text
    tries: list[int] = []

    def fails_for_one(text: TextEmbeddings, seeds: list[int]) -> torch.Tensor:
        if seeds == [bad.seed]:
            tries.append(1)
            raise RuntimeError("out of luck")
        return sample(text, seeds)

    monkeypatch.setattr(generator.backbone, "sample_text", fails_for_one)
    failed, made = generator.make([bad, good])
    assert len(tries) == recipe.repository.attempts == 3
    assert (failed.video_uri, failed.attempts, failed.error) == (None, 3, "failed 3 times: RuntimeError: out of luck")
    assert (made.error, made.attempts) == (None, 1)
    again = next(Generator(recipe, run, job="one").make([bad]))
    action = "see its worker's log, and raise fleet.clip_limit_s if that shows a timeout"
    assert again.error == f"given up after 3 tries: the process died each time — {action}"
    mended = next(Generator(recipe, run, job="two").make([bad]))
    assert mended.error is None


def test_a_reward_that_fails_is_null_with_a_reason(tmp_path: Path) -> None:
    recipe = tiny_recipe(
        "hunyuan-480p",
        tiny_hunyuan_folder(tmp_path / "video"),
        repository__base_clips=2,
        rewards__motion=str(motion_folder(tmp_path / "motion")),
    )
    run = Run(str(tmp_path / "run"))
    wanted = base_clips(recipe, "base", load_prompts(recipe.prompts), "man")
    damaged, whole = through(GenerateClips(recipe, run, "job"), wanted)
    Path(run.path(str(damaged.video_uri))).write_bytes(b"half a clip")
    failed, scored = through(ScoreMotion(recipe, run, "job"), [damaged, whole])
    assert failed.motion_reward is None
    assert "differs from its hash" in str(failed.motion_error)
    assert scored.motion_reward is not None
