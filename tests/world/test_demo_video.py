"""Tests of the demo's video model and of the code that trains it.

That tiny model draws cartoon faces, and is fine-tuned from the shipped model "video" on simpler head movements. A path
is the sequence of head poses for one action. `within_clips` and `between_clips` measure the face similarity between the
frames of one clip, and between different clips.
"""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from magicid import recipe
from magicid.laboratory.face_world import SEED, between_clips, build_prompts, within_clips
from magicid.models.backbones import load_backbone
from magicid.rewards.identity import IdentityReward
from magicid.world.build import WEIGHTS
from magicid.world.classifier import ActionPlaceClassifier
from magicid.world.language import ACTIONS
from magicid.world.motion_paths import photo_poses
from magicid.world.simple_paths import simple_path, starting_from
from magicid.world.training import demo_video, video


@pytest.mark.parametrize("action", range(len(ACTIONS)))
def test_a_calm_path_moves_less_but_still_moves(action):
    calm, lively = (np.abs(np.diff(simple_path(action, calm), axis=0)).sum() for calm in (True, False))
    assert 0.6 < calm / lively < 0.9


def test_a_continuation_starts_in_the_given_pose_and_ends_on_the_path():
    pose = photo_poses(1, np.random.default_rng(0))[0, 0]
    path = simple_path(2, calm=False)
    continuation = starting_from(pose, path)
    assert np.array_equal(continuation[0], pose)
    assert np.array_equal(continuation[5:], path[5:])


def test_training_names_the_parts_that_it_needs(tmp_path):
    with pytest.raises(FileNotFoundError, match="lacks video and identity"):
        demo_video.train(tmp_path / "demo_video", tmp_path / "work", "cpu", 1)


@pytest.mark.studies
def test_training_keeps_the_encoder_and_needs_no_evaluation_network(tmp_path, monkeypatch):
    for name in ("video", "identity"):
        (tmp_path / name).symlink_to(WEIGHTS / name)
    monkeypatch.setattr(video, "measure", lambda folder: {})  # It generates 128 clips.
    demo_video.train(tmp_path / "demo_video", tmp_path / "work", "cpu", 1)

    def changed_modules(part):
        file = f"{part}/diffusion_pytorch_model.safetensors"
        before = load_file(tmp_path / "video" / file)
        after = load_file(tmp_path / "demo_video" / file)
        return {name.split(".")[0] for name in before if not torch.equal(before[name], after[name])}

    assert changed_modules("vae") == {"decoder"}
    assert "transformer_blocks" in changed_modules("transformer")


@pytest.mark.studies
def test_the_shipped_model_keeps_one_face_per_clip_and_follows_the_prompt():
    asked = build_prompts(32)
    backbone = load_backbone(recipe.load("demo"), device="cpu")
    clips = backbone.decode(backbone.sample(asked.prompts, list(range(SEED, SEED + 32))))
    recogniser = IdentityReward.from_pretrained(WEIGHTS / "identity_metric")
    embeddings = [recogniser.embed(frames) for frames in clips]
    assert within_clips(embeddings) >= 0.8
    assert between_clips(embeddings).mean() <= 0.12  # The target of 0.1 plus the error of a small sample.
    actions, places = ActionPlaceClassifier.from_pretrained(WEIGHTS / "classifier").predict(clips)
    assert ((actions.argmax(1) == asked.actions) & (places.argmax(1) == asked.places)).mean() >= 0.95
