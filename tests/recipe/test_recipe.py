"""Recipes: every shipped one parses, unknown keys are rejected with the nearest known one, overrides are typed.

A recipe is the TOML file that holds all settings of a training run.
"""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from magicid import recipe
from magicid.errors import RecipeError


@pytest.mark.parametrize("name", recipe.shipped())
def test_a_shipped_recipe_survives_a_round_trip(name: str, tmp_path: Path) -> None:
    loaded = recipe.load(name)
    copy = tmp_path / "copy.toml"
    copy.write_text(loaded.to_toml())
    assert loaded.name == name
    assert recipe.load(copy) == loaded
    assert recipe.load(copy).sha256 == loaded.sha256


def test_the_expected_recipes_are_shipped() -> None:
    wan = ["wan-480p", "wan-480p-fast", "wan-trial", "wan22-480p", "wan22-5b"]
    assert recipe.shipped() == ["demo", "face-world", "hunyuan-480p", "hunyuan-paper", *wan]


def test_the_paper_recipe_holds_the_papers_numbers() -> None:
    paper = recipe.load("hunyuan-paper")
    assert (paper.sampling.frames, paper.sampling.height, paper.sampling.width) == (61, 720, 1280)
    assert (paper.sampling.steps, paper.sampling.guidance_scale, paper.sampling.true_cfg_scale) == (50, 6.0, 1.0)
    assert (paper.repository.trained_clips, paper.repository.base_clips) == (100, 20)
    assert (paper.sft.steps, paper.hpo.steps, paper.hpo.learning_rate, paper.hpo.weight_decay) == (
        1000,
        5000,
        2e-5,
        1e-4,
    )
    assert paper.selection.dynamic_pairs == 100


def test_each_model_is_used_as_its_authors_publish_it() -> None:
    hunyuan = recipe.load("hunyuan-480p")
    wan = recipe.load("wan-480p")
    for settings, fps, guidance, shift, tokens in ((hunyuan, 24, 6.0, 7.0, 256), (wan, 16, 5.0, 5.0, 512)):
        sampling = settings.sampling
        assert (sampling.fps, sampling.steps, sampling.guidance_scale, sampling.shift) == (fps, 50, guidance, shift)
        assert settings.trainer.shift == shift
        assert settings.backbone.max_sequence_length == tokens
    assert "静态" in wan.sampling.negative_prompt  # static
    small = recipe.load("wan-480p", {"backbone.path": "models/Wan2.1-T2V-1.3B-Diffusers"})
    assert (small.sampling.guidance_scale, small.sampling.shift, small.trainer.shift) == (6.0, 8.0, 8.0)
    assert small.sampling.negative_prompt == wan.sampling.negative_prompt
    assert hunyuan.sampling.negative_prompt == ""


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("hpo.betta", 5, "did you mean 'hpo.beta'?"),
        ("hop", 5, "did you mean 'hpo'?"),
        ("sampling.frames", 12, "must be 4k+1"),
        ("hpo.learning_rate", -1, "hpo.learning_rate = -1 is not possible"),
        ("backbone.prompt_template", "a film of the beach", "must have {} where the prompt goes"),
        ("backbone.prompt_template", "{} at {place}", "must have {} where the prompt goes"),
        ("backbone.prompt_template", "{0.text}", "must have {} where the prompt goes"),
        ("backbone.prompt_template", "{0[text]}", "must have {} where the prompt goes"),
        ("trainer.zero_stage", 4, "trainer.zero_stage = 4 is not possible"),
        ("hpo.steps", "many", "hpo.steps = 'many' is not possible"),
        ("sampling.height", 40, "sampling.height = 40 is not possible: must be a multiple of 16; the nearest is 32"),
        ("sampling.width", 57, "sampling.width = 57 is not possible: must be a multiple of 16; the nearest is 64"),
        ("identities.min_photos", 21, "identities: min_photos = 21 is more than max_photos = 20"),
        ("rewards.motion_range", [4, 4], "rewards.motion_range = [4, 4] is not possible: the first number"),
        ("rewards.identity_range", [1, 0], "rewards.identity_range = [1, 0] is not possible: the first number"),
        ("rewards.motion_range", [0, math.inf], "rewards.motion_range.1 = inf is not possible"),
        ("rewards.semantics_frames", 14, "rewards.semantics_frames = 14 is more than sampling.frames = 13"),
        ("hpo.beta", math.inf, "hpo.beta = inf is not possible"),
        ("selection.motion_tolerance", math.nan, "selection.motion_tolerance = nan is not possible"),
    ],
)
def test_a_wrong_key_or_value_is_named(key: str, value: object, expected: str) -> None:
    with pytest.raises(RecipeError, match="recipe face-world") as caught:
        recipe.load("face-world", {key: value})
    assert expected in str(caught.value)


def test_a_missing_recipe_names_the_nearest() -> None:
    with pytest.raises(RecipeError, match="did you mean 'face-world'"):
        recipe.load("faceworld")


def test_an_override_changes_the_value_and_the_hash() -> None:
    plain = recipe.load("face-world")
    changed = recipe.load("face-world", {"hpo.beta": 17})
    assert changed.hpo.beta == 17
    assert changed.sha256 != plain.sha256


def test_resources_do_not_change_the_content_hash() -> None:
    plain = recipe.load("face-world")
    moved = recipe.load("face-world", {"resources.slots": 9})
    assert moved.sha256 != plain.sha256
    assert moved.content_sha256 == plain.content_sha256
    assert recipe.load("face-world", {"hpo.beta": 17}).content_sha256 != plain.content_sha256


def test_pool_cpus_is_the_sum_of_one_process_per_pool() -> None:
    pools = {"generator": {"max_size": 8, "cpus": 3}, "motion": {"cpus": 0.5}}
    assert recipe.Resources.model_validate(pools).pool_cpus() == 3 + 1 + 0.5 + 1


def test_obsolete_keys_are_reported_in_any_section() -> None:
    assert recipe.load("hunyuan-480p").without_effect() == []
    old = recipe.load("face-world", {"fleet.slot_idle_s": 9, "resources.generator.min_size": 2})
    assert old.without_effect() == ["resources.generator.min_size", "fleet.slot_idle_s"]
    assert recipe.load("face-world", {"sft.moving": 3}).without_effect() == ["sft.moving"]


def test_an_identity_overrides_training_only() -> None:
    base = recipe.load("face-world")
    assert base.for_identity({"hpo.steps": "7", "sft.learning_rate": "1e-5"}).hpo.steps == 7
    with pytest.raises(RecipeError, match=r"cannot override 'backbone\.path'"):
        base.for_identity({"backbone.path": "/etc"})


@pytest.mark.parametrize(
    ("text", "value"), [("5", 5), ("1e-4", 1e-4), ("true", True), ('"x"', "x"), ("some/path", "some/path")]
)
def test_command_line_values_are_toml(text: str, value: object) -> None:
    assert recipe.parse_value(text) == value


def test_unset_keys_take_the_video_model_s_defaults(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    text = (
        '[backbone]\nkind = "wan"\npath = "x"\n[sampling]\nframes = 5\nheight = 16\nwidth = 16\nfps = 20\n'
        '[rewards]\nidentity = "i"\nmotion = "m"\nsemantics = "s"\nsemantics_frames = 5\n'
        "[selection]\nmotion_tolerance = 1\n"
    )
    file.write_text(f'name = "mine"\n{text}')
    mine = recipe.load(file)
    assert (mine.sampling.fps, mine.sampling.shift, mine.trainer.shift) == (20, 5.0, 5.0)
    assert "静态" in mine.sampling.negative_prompt  # "static"
    assert (mine.backbone.max_sequence_length, mine.backbone.licence) == (512, "Apache-2.0")
    assert "sampling.fps" in mine.explicit()
    assert "sampling.shift" not in mine.explicit()  # a started run keeps its stored value


def test_a_recipe_inherits_from_the_one_it_extends(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text('name = "mine"\nextends = "wan22-480p"\n[hpo]\nsteps = 9\n[resources.generator]\ncpus = 7\n')
    mine = recipe.load(file, {"sft.steps": 8})
    assert mine == recipe.load(
        "wan22-480p", {"name": "mine", "hpo.steps": 9, "sft.steps": 8, "resources.generator.cpus": 7}
    )
    assert "extends" not in mine.to_toml()
    file.write_text('name = "mine"\nextends = "mine.toml"\n')
    with pytest.raises(RecipeError, match=r"extends 'mine.toml' — it can extend one of demo, face-world"):
        recipe.load(file)


def test_a_recipe_is_read_as_windows_saves_it(tmp_path: Path) -> None:
    text = recipe.load("face-world").to_toml().replace("\n", "\r\n")
    file = tmp_path / "MINE.TOML"
    file.write_text(text, encoding="utf-8-sig")
    assert recipe.load(str(file)) == recipe.load("face-world")
    file.write_text(text, encoding="utf-16")
    with pytest.raises(RecipeError, match=r"MINE.TOML is not UTF-8 text — save it as UTF-8"):
        recipe.load(str(file))


def test_a_change_of_a_later_key_names_its_default() -> None:
    before = recipe.load("hunyuan-480p")
    assert before.with_overrides({"hpo.rounds": 2}).changes(before) == ["hpo.rounds = 2 (was 1)"]
