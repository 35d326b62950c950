"""Reward models give the same scores on the simulated GPU, in bfloat16, as on the CPU in float32."""

import numpy as np
import pytest
import torch

from magicid import recipe as recipes
from magicid.evaluation.metrics import Metrics
from magicid.models.locations import resolve
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.semantics import SemanticsReward
from magicid.world.renderer import render_clips, sample_people
from tests.rewards.folders import motion_folder, semantics_folder
from tests.simulated_gpu.device import DEVICE


@pytest.fixture(scope="module")
def clip():
    return render_clips(sample_people(1, seed=3), [2], [1], [5]).frames[0]


def assert_same_scores(scores_on):
    np.testing.assert_allclose(scores_on(str(DEVICE), torch.bfloat16), scores_on("cpu", torch.float32), rtol=0.02)


def test_trained_reward_models_of_the_face_world(clip):
    def scores_on(device, dtype):
        motion = MotionReward.from_pretrained(resolve("world:motion"), device, 3)
        semantics = SemanticsReward.from_pretrained(resolve("world:prompt"), frames=13, device=device, dtype=dtype)
        caption = semantics.answer(clip, "Describe the video.", 8, 12)
        return [motion.score(clip[:3]), motion.score(clip[:2]), semantics.score(clip, caption, 8)]

    assert_same_scores(scores_on)


def test_reward_architectures_of_the_gpu_recipes(tmp_path):
    """The models are Qwen2.5-VL and the large RAFT, with random weights."""
    noise = np.random.default_rng(0).integers(0, 255, (8, 56, 56, 3), np.uint8)
    qwen = semantics_folder(tmp_path / "qwen")
    raft = motion_folder(tmp_path / "raft", "raft_large")

    def scores_on(device, dtype):
        return [
            SemanticsReward.from_pretrained(qwen, device=device, dtype=dtype).score(noise, "a man", 16),
            MotionReward.from_pretrained(raft, device).score(noise[:2]),
        ]

    assert_same_scores(scores_on)


def test_evaluation_measures_a_clip(clip):
    metrics = Metrics.from_recipe(recipes.load("face-world"), DEVICE.type)
    row = metrics.measure(clip, 8, "a person nods in the kitchen", metrics.faces.embed(clip[:2]), [clip[0]])
    assert row["error"] is None
