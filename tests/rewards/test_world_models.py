"""The rewards with the bundled models, on rendered face-world people that the models were not trained on.

The face world renders cartoon people with known identities, actions, places and optical flow. Its tiny models have
names such as `world:motion`, and score a clip's face similarity, motion and agreement with the prompt.
"""

from __future__ import annotations

from importlib import resources

import numpy as np
import pytest

from magicid import recipe
from magicid.evaluation.metrics import Metrics, Sample
from magicid.evaluation.metrics.motion import dis_flow
from magicid.models.locations import resolve
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.identity import IdentityReward, identity_reward
from magicid.rewards.semantics import SemanticsReward
from magicid.world.language import ACTIONS, PLACES, caption
from magicid.world.people import sample_people
from magicid.world.renderer import render_clips, render_photos, render_scene

PEOPLE = 6
SETTINGS = recipe.load("face-world")


def shipped(name: str, last_file: str = "model.safetensors") -> pytest.MarkDecorator:
    file = resources.files("magicid.world") / "weights" / name / last_file
    return pytest.mark.skipif(not file.is_file(), reason=f"world:{name} is not built")


@pytest.fixture(scope="module")
def people() -> np.ndarray:
    return sample_people(PEOPLE, seed=970_001)


@pytest.fixture(scope="module")
def clips(people):
    numbers = np.arange(PEOPLE)
    return render_clips(people, numbers % len(ACTIONS), (3 * numbers) % len(PLACES), 970_100 + numbers)


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=shipped(n, "recognizer.onnx")) for n in ("identity", "identity_metric")]
)
def test_the_recognisers_distinguish_unseen_people(name: str, people, clips) -> None:
    model = IdentityReward.from_pretrained(resolve(f"world:{name}"), detection_size=SETTINGS.rewards.detection_size)
    photos = [render_photos(person, 4, 970_200 + i) for i, person in enumerate(people)]
    faces = [[model.detect(photo) for photo in per_person] for per_person in photos]
    assert np.mean([len(detected) == 1 for per_person in faces for detected in per_person]) >= 0.9
    references = [np.stack([detected[0].embedding for detected in per_person if detected]) for per_person in faces]
    rewards = np.array(
        [[identity_reward(embedded, r) for r in references] for embedded in (model.embed(c) for c in clips.frames)],
        dtype=float,
    )
    same_person = np.diag(rewards)
    others = rewards[~np.eye(PEOPLE, dtype=bool)]
    assert same_person.mean() > others.mean() + 0.3
    assert (rewards.argmax(1) == np.arange(PEOPLE)).mean() >= 0.8
    empty = render_scene(np.arange(4), np.arange(4), 48)
    assert np.isnan(model.embed(empty)).all(axis=1).mean() >= 0.75


@shipped("motion")
def test_the_motion_reward_is_the_true_motion_alone_and_in_a_batch(clips) -> None:
    model = MotionReward.from_pretrained(resolve("world:motion"))
    frames = clips.frames[:3, :4]
    scores = [model.score(clip) for clip in frames]
    errors = []
    for clip, score, true, seen in zip(frames, scores, clips.flow[:, :3], clips.flow_valid[:, :3]):
        predicted = model.flow(clip).transpose(0, 2, 3, 1)
        errors.append(np.linalg.norm(predicted - true, axis=-1)[seen].mean())
        assert score == pytest.approx(np.linalg.norm(predicted, axis=-1).mean(), rel=1e-5)
        assert score == pytest.approx(np.linalg.norm(true.astype(float), axis=-1).mean(), abs=0.5)
    assert np.mean(errors) < 1
    assert model.score(frames[0][:1].repeat(2, 0)) < 0.2


def test_the_metrics_flow_is_the_true_motion(clips) -> None:
    errors = [
        np.linalg.norm(dis_flow(clip) - true, axis=-1)[seen].mean()
        for clip, true, seen in zip(clips.frames, clips.flow, clips.flow_valid)
    ]
    assert np.mean(errors) < 1


@shipped("prompt")
def test_right_prompts_are_rated_above_wrong_ones(clips) -> None:
    model = SemanticsReward.from_pretrained(resolve("world:prompt"), frames=SETTINGS.rewards.semantics_frames)
    right = []
    wrong = []
    for frames, action, place in zip(clips.frames, clips.actions, clips.places):
        right.append(model.score(frames, caption(int(action), int(place)), 8))
        wrong.append(model.score(frames, caption((int(action) + 3) % len(ACTIONS), int(place)), 8))
        wrong.append(model.score(frames, caption(int(action), (int(place) + 3) % len(PLACES)), 8))
    auc = np.mean([r > w for r in right for w in wrong])
    assert auc >= 0.75
    assert 1 <= min(wrong) < max(right) <= 10


@shipped("prompt")
def test_the_rating_does_not_depend_on_where_transformers_starts_the_text(monkeypatch) -> None:
    reward = SemanticsReward.from_pretrained(resolve("world:prompt"), frames=13)
    noise = np.random.default_rng(0).integers(0, 255, (13, 48, 48, 3), dtype=np.uint8)
    get_rope_index = reward.model.model.get_rope_index

    def with_later_text(input_ids, **inputs):
        positions, deltas = get_rope_index(input_ids, **inputs)
        return positions + 4 * (input_ids == reward.model.config.vision_end_token_id).cumsum(1), deltas

    monkeypatch.setattr(reward.model.model, "get_rope_index", with_later_text)
    # With their own positions, transformers 5.25.1 gives this rating, and 5.27.1 gives 2.972.
    assert reward.score(noise, "a man jumps", 8) == pytest.approx(1.978, abs=0.01)


@pytest.mark.slow
@shipped("classifier")
def test_the_classifier_recognises_the_action_and_the_place(clips) -> None:
    metrics = Metrics.from_recipe(recipe.load("face-world", {"evaluation.identity": ""}))
    labels = [(int(action), int(place)) for action, place in zip(clips.actions, clips.places)]
    prompts = [caption(a, p, variant=1) for a, p in labels] + [caption((a + 3) % 8, p) for a, p in labels]
    rows = metrics.measure_many([Sample(f, 8, prompt) for f, prompt in zip([*clips.frames, *clips.frames], prompts)])
    right = rows[: len(labels)]
    wrong = rows[len(labels) :]
    assert np.mean([row["prompt_score"] for row in right]) > 0.7
    assert np.mean([row["prompt_score"] for row in wrong]) < 0.2
    assert [row["action"] for row in right] == [1.0] * len(labels)
    assert [row["action"] for row in wrong] == [0.0] * len(labels)
    assert [row["place"] for row in wrong] == [1.0] * len(labels)


@shipped("classifier")
def test_clip_features_are_temporally_consistent_and_differ_between_clips(clips) -> None:
    metrics = Metrics.from_recipe(recipe.load("face-world", {"evaluation.identity": ""}))
    jumbled = clips.frames[[0, 1, 2, 3, 4, 5] * 2, np.arange(12) % 13]  # Each frame comes from a different clip.
    rows = metrics.measure_many([*(Sample(f, 8) for f in clips.frames), Sample(jumbled, 8)])
    assert min(row["temporal_consistency"] for row in rows[:-1]) > rows[-1]["temporal_consistency"] + 0.01
    assert len(rows[0]["video_features"]) == 96


@shipped("classifier")
@shipped("identity_metric", "recognizer.onnx")
def test_the_recipes_metrics_score_the_right_person_higher(people, clips) -> None:
    metrics = Metrics.from_recipe(SETTINGS)
    assert metrics.faces is not None
    references = [metrics.faces.embed(render_photos(person, 4, 970_200 + i)) for i, person in enumerate(people[:2])]
    same_person, other = (
        metrics.measure(
            clips.frames[0], 8, caption(int(clips.actions[0]), int(clips.places[0])), r[~np.isnan(r).any(1)]
        )
        for r in references
    )
    assert same_person["face_sim"] > other["face_sim"] + 0.2
    assert same_person["face_detect_rate"] >= 0.8
    assert same_person["dynamic_magnitude"] > 1
    assert same_person["error"] is None
