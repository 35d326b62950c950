"""Tests that each shipped network, loaded as in production, meets its quality threshold on unseen people.

These small networks score rendered cartoon faces. "identity" is the face recogniser for training, and "identity_metric"
an independent one for evaluation. "motion" estimates optical flow, and "prompt" rates from 1 to 10 how well a clip
matches a prompt.
"""

from __future__ import annotations

import functools
import json

import numpy as np
import pytest
import torch
from insightface.app import FaceAnalysis
from insightface.utils.face_align import estimate_norm
from transformers import AutoModelForImageTextToText, AutoProcessor

from magicid.rewards.dynamics import MotionReward
from magicid.rewards.identity import IdentityReward
from magicid.rewards.semantics import SemanticsReward
from magicid.utils._links import glob_safe_folder
from magicid.world.build import WEIGHTS
from magicid.world.classifier import ActionPlaceClassifier
from magicid.world.language import ACTIONS, PLACES, caption
from magicid.world.renderer import render_crowd, render_photos, render_scene, sample_people
from magicid.world.training import detector, prompt_examples
from magicid.world.training import identity as train_identity
from magicid.world.training import motion as train_motion
from magicid.world.training import prompt as train_prompt
from magicid.world.training.clip_pool import ClipPool, clip_pool
from magicid.world.training.face_pool import picture_pool

pytestmark = pytest.mark.studies

UNSEEN_SEED = 770_000


@pytest.fixture(autouse=True, scope="module")
def _one_thread():
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@functools.cache
def _clips() -> ClipPool:
    return clip_pool(48, UNSEEN_SEED, with_flow=True)


def test_detector_counts_faces() -> None:
    metrics = detector.measure(WEIGHTS / "identity" / "detector.onnx", seed=UNSEEN_SEED, people=40)
    assert min(metrics[k] for k in ("one_face", "one_face_photos", "two_faces", "no_face")) >= 0.95
    assert metrics["landmark_error"] < 0.15


@pytest.mark.parametrize("size", [128, 640])
def test_detector_works_at_any_detection_size(size: int) -> None:
    reward = IdentityReward.from_pretrained(WEIGHTS / "identity", detection_size=size)
    people = sample_people(4, UNSEEN_SEED)
    assert [len(reward.detect(p)) for p in render_photos(people[0], 4, 1)] == [1] * 4
    assert len(reward.detect(render_crowd(people[:2], 3, 7))) == 2
    assert [len(reward.detect(s)) for s in render_scene(np.arange(8), np.arange(8), 48)] == [0] * 8


@pytest.mark.parametrize("folder", ["identity", "identity_metric"])
def test_recogniser_distinguishes_unseen_people(folder: str) -> None:
    metrics = train_identity.measure(WEIGHTS / folder, people=20, seed=UNSEEN_SEED)
    assert metrics["verification"] >= 0.97
    assert metrics["same"] > metrics["different"] + 0.5
    assert metrics["found"] > 0.98


@pytest.mark.parametrize("folder", ["identity", "identity_metric"])
def test_insightface_loads_the_identity_folder(folder: str) -> None:
    analysis = FaceAnalysis(name=glob_safe_folder(WEIGHTS / folder), providers=["CPUExecutionProvider"])
    recogniser = analysis.models["recognition"]
    assert set(analysis.models) == {"detection", "recognition"}
    assert (recogniser.input_mean, recogniser.input_std, recogniser.input_size) == (127.5, 127.5, (112, 112))


def test_the_two_recognisers_differ() -> None:
    photo = render_photos(sample_people(1, UNSEEN_SEED)[0], 1, 3)
    first, second = (
        IdentityReward.from_pretrained(WEIGHTS / f, detection_size=128) for f in ("identity", "identity_metric")
    )
    assert abs(float((first.embed(photo) * second.embed(photo)).sum())) < 0.5
    sizes = [(WEIGHTS / f / "recognizer.onnx").stat().st_size for f in ("identity", "identity_metric")]
    assert sizes[0] != sizes[1]


def test_alignment_matches_insightface() -> None:
    faces = np.stack([f[0, 2:] for f in picture_pool(4, UNSEEN_SEED).kinds["one_face"][1]])
    expected = np.stack([estimate_norm(face) for face in faces])
    np.testing.assert_allclose(train_identity.similarity(faces), expected, atol=1e-3)


def test_flow_error_below_a_pixel_and_below_dis() -> None:
    metrics = train_motion.measure(WEIGHTS / "motion", clips=16, seed=UNSEEN_SEED)
    # `epe` is the flow's end-point error in pixels. The baseline is OpenCV's DIS optical flow.
    assert metrics["epe"] < 0.5
    assert metrics["epe_moving"] < 1.0
    assert metrics["epe"] < metrics["dis_epe"]
    assert metrics["still"] < 0.15


def test_motion_score_correlates_with_the_true_flow() -> None:
    pool = _clips()
    reward = MotionReward.from_pretrained(WEIGHTS / "motion")
    true = np.linalg.norm(pool.flow[:10].astype(np.float32), axis=-1).mean((1, 2, 3))
    scores = np.array([reward.score(clip) for clip in pool.frames[:10]])
    assert np.corrcoef(true, scores)[0, 1] > 0.9
    still = np.repeat(pool.frames[0][:1], 13, axis=0)
    assert reward.score(still) < 0.1 * scores.mean()


def test_rating_model_prefers_correct_prompts() -> None:
    metrics = train_prompt.measure(WEIGHTS / "prompt", clips=64, seed=UNSEEN_SEED)
    assert min(metrics[f"auc_{wrong}"] for wrong in ("action", "place", "both")) >= 0.85
    assert metrics["right"] > metrics["wrong_action"] + 2
    assert metrics["right"] > metrics["wrong_place"] + 2


def test_packed_ratings_equal_production() -> None:
    """Questions packed into one sequence get the same ratings as the reward's separate conversations."""
    pool = _clips()
    reward = SemanticsReward.from_pretrained(WEIGHTS / "prompt", frames=13)
    encode = train_prompt.PackedEncoder(AutoProcessor.from_pretrained(WEIGHTS / "prompt"))
    model = AutoModelForImageTextToText.from_pretrained(WEIGHTS / "prompt", dtype=torch.float32).eval()
    prompts = [
        [caption(0, 1), caption(int(a), int(p), variant=2), "a zebra!"] for a, p in zip(pool.actions[:2], pool.places)
    ]
    packed = train_prompt.expected_ratings(model, encode, pool.frames[:2], prompts)
    single = [[reward.score(clip, prompt, 8) for prompt in asked] for clip, asked in zip(pool.frames[:2], prompts)]
    np.testing.assert_allclose(packed, single, atol=1e-3)


def test_target_ratings() -> None:
    # The arguments are the clip's and the prompt's (action, place), where -1 is no action.
    # `stops` means that the clip freezes halfway.
    assert prompt_examples.rating((2, 3), (2, 3)) == 10
    assert prompt_examples.rating((2, 3), (2, 3), stops=True) == 7
    assert prompt_examples.rating((2, 3), (2, 4)) == prompt_examples.rating((2, 3), (1, 3)) == 4
    assert prompt_examples.rating((-1, 3), (2, 3)) == 4
    assert prompt_examples.rating((-1, 3), (2, 4)) == prompt_examples.rating((2, 3), (1, 4)) == 1
    assert prompt_examples.rating((-1, 3), (-1, 3)) == 10
    assert prompt_examples.rating((2, 3), (-1, 3)) == 8
    assert prompt_examples.rating((2, 3), (-1, 4)) == 2


def test_classifier_predicts_action_and_place() -> None:
    pool = _clips()
    model = ActionPlaceClassifier.from_pretrained(WEIGHTS / "classifier")
    actions, places = model.predict(pool.frames)
    assert actions.shape == (48, len(ACTIONS))
    assert places.shape == (48, len(PLACES))
    np.testing.assert_allclose(actions.sum(1), 1, rtol=1e-5)
    assert (actions.argmax(1) == pool.actions).mean() > 0.95
    assert (places.argmax(1) == pool.places).mean() > 0.95


def test_configs_name_their_architecture() -> None:
    motion = json.loads((WEIGHTS / "motion" / "config.json").read_text())
    assert motion["architecture"] == "raft_small"
    prompt = json.loads((WEIGHTS / "prompt" / "config.json").read_text())
    assert prompt["architectures"] == ["Qwen2VLForConditionalGeneration"]
