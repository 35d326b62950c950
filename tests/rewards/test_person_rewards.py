"""Rewards that see faces, take options and compare with the photos, including the examples of docs/extending.md.

A `PersonReward` is a plug-in that scores a clip by comparing its features with those of a person's photos. Clips come
from a photo (V_id), the person's adapter (V_t) or the base model (V_s), whose clips all people share.
"""

import re
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from examples.head_similarity import HeadSimilarity
from magicid import recipe, storage
from magicid.clips.mp4 import encode_mp4
from magicid.errors import RewardError
from magicid.evaluation.report import build_report
from magicid.operations.deletion import sweep
from magicid.rewards import registry
from magicid.rewards.person import PersonReward, with_person_rewards
from magicid.runs.directory import Run, identity_uri, rewards_uri
from magicid.schema import Identity, RewardRow, ScoredClip
from ray_jobs.clips import rows, stages
from ray_jobs.steps import short_tasks
from tests.method.scored_clips import clip
from tests.real_faces import identity_folder, photo
from tests.real_vision import hub_folder

GUIDE = (Path(__file__).parents[2] / "docs/extending.md").read_text()


class Shade(PersonReward):
    """With a scale of 50, scores 200 minus the clip's mean distance from the photos in grey level.

    Each grey level is first rounded to a multiple of 50.
    """

    name = "shade"
    tolerance = 10

    def setup(self, scale=0):
        self.scale = scale

    def features(self, frames):
        return [self.scale * round(frames.mean() / 50)]

    @staticmethod
    def compare(clip, photos):
        return 200 - np.abs(photos - clip).mean()


@pytest.fixture
def settings():
    return recipe.load("demo", {"rewards.extra": f"{__name__}:Shade", "rewards.extra_options.shade.scale": 50})


@pytest.fixture
def run(settings, tmp_path, monkeypatch):
    """Return a run whose grey clips went through the reward's stage. Ann's photo is dark, and Bob's is light."""
    monkeypatch.setattr(stages, "own_device", lambda: "cpu")
    run = Run(str(tmp_path))
    run.open(settings, "b" * 64)
    stage = stages.scorer_of(Shade)(settings, run, "job")

    def score(name, kind, level, **columns):
        uri = f"{name}.mp4"
        video = encode_mp4(np.full((5, 32, 32, 3), level, np.uint8), 8)
        columns |= {"video_uri": uri, "video_sha256": storage.write_bytes(run.path(uri), video)}
        rows.keep(run, list(stage.process([clip(name, kind, embeddings=[[1.0, 0.0]], **columns)])))

    score("base", "V_s", 50)
    for person, level in (("ann", 50), ("bob", 200)):
        run.write(identity_uri(person), [Identity(person, "team", [], references=[[1.0, 0.0]])], Identity)
        score("photo", "V_id", level, identity_id=person)
        score("dark", "V_t", 100, identity_id=person)
        score("light", "V_t", 150, identity_id=person, seed=1)
        score("checked", "candidate", 150, identity_id=person)
        score("sft", "evaluation", 150, identity_id=person, method="sft")
        score("hpo", "evaluation", 100, identity_id=person, method="hpo")
    return run


def test_selection_validation_and_the_report_compare_with_each_persons_photos(run, settings):
    assert run.recipe() == settings
    for person, expected, is_worse in (("ann", [200, 200, 150, 100], True), ("bob", [200, 50, 100, 150], False)):
        counts = short_tasks.choose_pairs(run, settings, person, ["photo", "base", "dark", "light"])
        assert counts["P_reward:shade"] == 1
        assert [row.extra["shade"] for row in run.read(rewards_uri(person), RewardRow)] == expected
        assert short_tasks.is_worse(run, person, ["dark"], ["checked"], settings) == is_worse
    (shared,) = run.read_parts("scored/_shared", ScoredClip)
    assert shared.extra_rewards == {}, "a row that outlives a deletion holds nothing about a person"
    change = "shade 100 before HPO, 150 after; higher in 1 of 1 clips"
    assert short_tasks.reward_changes(run, "ann", ["sft", "hpo"]) == [change]
    assert "150 after HPO; no matching" in short_tasks.reward_changes(run, "ann", ["hpo"])[0]
    page = build_report(run)
    for text in (change, "0 Pareto, 0 still-copy, 1 by shade", "the reward shade ranks 1 pair"):
        assert text in page


def test_a_persons_features_are_deleted_with_them(run):
    def owners():
        return {row.identity_id for row in run.read_parts("scored", ScoredClip) if row.extra_features}

    before = owners()
    sweep.delete(run.location, "ann")
    assert before - owners() == {"ann"}
    assert "bob" in owners()


@pytest.mark.parametrize(("features", "problem"), [([np.nan], "returned nan"), ([[1]], "shape"), ([], "shape")])
def test_unusable_features_fail_their_clip(settings, monkeypatch, features, problem):
    monkeypatch.setattr(Shade, "features", lambda *_: features)
    with pytest.raises(RewardError, match=problem):
        Shade(settings).apply(clip("a", "V_t"), np.zeros((1, 4, 4, 3), np.uint8), 8)


def test_a_failed_photo_is_left_out_and_a_failed_comparison_is_recorded():
    own = clip("a", "V_t", extra_features={"shade": [1, 2]})
    failed = clip("b", "V_id", extra_errors={"shade": "dark"})
    assert Shade.with_score(own, [failed, own]).reward("shade") == 200
    assert Shade.with_score(own, [failed]).reward_error("shade") == "no photo has features: dark"
    longer = replace(own, extra_features={"shade": [1, 2, 3]})
    assert "`compare`" in Shade.with_score(own, [longer]).reward_error("shade")


def test_a_wrong_option_or_comparison_is_rejected_without_loading(settings, monkeypatch):
    with pytest.raises(RewardError, match=r"'scael'.*takes scale"):
        registry.extra(settings.with_overrides({"rewards.extra_options.shade.scael": 1}))
    monkeypatch.setattr(Shade, "compare", lambda self, clip, photos: 0)
    with pytest.raises(RewardError, match="staticmethod"):
        registry.extra(settings)


def test_the_guides_rewards_work_as_written(tmp_path, monkeypatch):
    *classes, trial = re.findall(r"```python\n(.*?)```", GUIDE.partition("## A loss term")[0], re.S)
    (tmp_path / "my_rewards.py").write_text("\n".join(classes))
    (tmp_path / "mine.toml").write_text(re.search(r"```toml\n(.*?)```", GUIDE, re.S)[1])
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    exec(trial, values := {})
    settings, frames, close_up = (values[name] for name in ("settings", "frames", "close_up"))
    assert close_up.target == 0.6
    assert close_up.score(frames, "", 8) > close_up.score(np.pad(frames, [(0, 0), (24, 24), (24, 24), (0, 0)]), "", 8)
    colour = registry.extra(settings)[1](settings)
    photos = np.array([colour.features(frames)])
    assert colour.compare(colour.features(frames // 4 * 3), photos) < colour.compare(photos[0], photos) == 0


def test_the_guides_recipe_names_the_example_video_model():
    values = tomllib.loads(re.findall(r"```toml\n(.*?)```", GUIDE, re.S)[-1])
    kind = values["backbone"]["kind"].replace("my_models", "tests.video_models")
    assert recipe.load(values["extends"], {"backbone": {**values["backbone"], "kind": kind}}).backbone.kind == kind


@pytest.mark.slow
def test_the_real_dinov2_rates_another_photo_of_the_person_above_strangers(tmp_path):
    model = hub_folder("facebook/dinov2-small", ("config.json", "model.safetensors", "preprocessor_config.json"))
    models = {"rewards.extra_models.head": str(model), "rewards.identity": str(identity_folder(tmp_path / "faces"))}
    reward = HeadSimilarity(recipe.load("wan-480p", models))
    kinds = {"a1": "V_id", "a2": "V_t", "b1": "V_t", "c": "V_t"}
    clips = [reward.apply(clip(name, kind), photo(name)[None], 8) for name, kind in kinds.items()]
    itself, same, *strangers = (row.reward("head") for row in with_person_rewards([HeadSimilarity], clips, clips))
    assert itself == pytest.approx(1)
    assert same > max(strangers) + 0.1
    with pytest.raises(RewardError, match="no face"):
        reward.apply(clips[1], np.zeros((2, 64, 64, 3), np.uint8), 8)
