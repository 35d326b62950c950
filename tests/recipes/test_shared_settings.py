"""The GPU recipes learn with the demo's measured settings. Each difference is listed here with its reason.

A recipe is a TOML file of a run's settings. `demo` trains tiny CPU models on cartoon faces (the face world), and the
GPU recipes train real video models. Supervised fine-tuning (SFT) is followed by HPO, a variant of Diffusion-DPO.
"""

import pytest

from magicid import recipe

LEARNING_SECTIONS = ("prompts", "repository", "rewards", "selection", "lora", "sft", "hpo", "trainer")
GPU_RECIPES = sorted(set(recipe.shipped()) - {"demo", "face-world", "hunyuan-paper"})

# These keys of those sections name models, or change only memory, rounding, displays and how often files are written.
NOT_LEARNING = {
    "rewards.identity", "rewards.motion", "rewards.semantics", "rewards.motion_range", "trainer.zero_stage",
    "trainer.precision", "trainer.gradient_checkpointing", "trainer.checkpoint_every", "trainer.log_every",
    "sft.segmenter",
}  # fmt: skip

REASONS = {
    "prompts.name": "The face world's model knows only its own actions and places.",
    "repository.frames": "Two seconds are cheaper than a real clip, but longer than the demo's.",
    "repository.sampling_steps": "It is about the same fraction of each model's own number of steps.",
    "selection.min_motion_factor": "A real smile moves a far smaller part of the frame than a cartoon's action does.",
    "rewards.detection_size": "The face world's frames have 48 pixels.",
    "rewards.semantics_frames": "The face world's vision-language model was trained on all 13 frames of a clip.",
    "selection.motion_tolerance": "It is in pixels per frame, so it grows with the size of a frame.",
    "sft.steps": "A model of billions of parameters needs the steps that public trainers take for a person.",
    "sft.learning_rate": "Such a model needs the step size that public trainers use for it.",
    "sft.batch_size": "One real clip fills a GPU, and public trainers also use 1.",
    "sft.frames": "With 1, all of the demo's steps have `sft.picture_shift`. Masked SFT takes single frames anyway.",
    "sft.pictures": "Real models keep a share of their steps at the high noise levels of their video shift.",
    "hpo.face_max_noise": "The demo's model decides the face at high noise, which is not reported for real models.",
    "sft.picture_shift": "Real models learn facial detail at low noise levels, which their video shift rarely reaches.",
    "hpo.learning_rate": "After a long SFT, it is a tenth to a third of SFT's rate, as the test below checks.",
    "hpo.batch_size": "A second pair per step would double the cost of HPO.",
    "hpo.face_frames": "The demo's clips have only 13 frames. A whole real clip would multiply the cost of a step.",
    "hpo.head_colour": "It could flatten the light of a real scene, which the face world cannot show.",
    "hpo.rounds": "A further round costs hours on a real model, so the user decides whether to pay for it.",
    "hpo.target_likeness": "It decides only about further rounds, and its scale depends on the face recogniser.",
    "trainer.shift": "Each model trains with the shift that its authors sample with.",
}
# `wan-trial` does less work than `wan-480p`, and continues with a weak adapter (test_trial_recipe.py).
TRIAL_CHANGES = {
    "prompts.training", "repository.trained_clips", "repository.base_clips", "selection.static_pairs", "sft.steps",
    "sft.min_likeness", "hpo.steps", "hpo.validate_every", "hpo.validation_clips", "trainer.shift",
}  # fmt: skip


def learning_settings(name):
    sections = recipe.load(name).model_dump(mode="json", include=set(LEARNING_SECTIONS))
    values = {f"{section}.{key}": value for section, keys in sections.items() for key, value in keys.items()}
    return {key: value for key, value in values.items() if key not in NOT_LEARNING}


def test_every_difference_from_the_demo_has_a_reason():
    measured = learning_settings("demo")
    others = [learning_settings(name) for name in GPU_RECIPES if name not in ("wan-trial", "wan-480p-fast")]
    different = {key for other in others for key in {*measured, *other} if other.get(key) != measured.get(key)}
    assert different == set(REASONS)


def test_the_trial_otherwise_learns_like_the_full_recipe():
    trial = learning_settings("wan-trial")
    full = learning_settings("wan-480p")
    assert {key for key in full if trial[key] != full[key]} == TRIAL_CHANGES


@pytest.mark.parametrize("name", ["face-world", *GPU_RECIPES])
def test_hpo_learns_more_slowly_than_sft(name):
    settings = recipe.load(name)
    assert 0.09 < settings.hpo.learning_rate / settings.sft.learning_rate < 0.34


@pytest.mark.parametrize("name", GPU_RECIPES)
def test_a_gpu_recipe_decides_on_at_least_four_clips(name):
    hpo = recipe.load(name).hpo
    assert hpo.validates
    assert hpo.validation_clips >= 4


@pytest.mark.parametrize("name", GPU_RECIPES)
def test_sft_takes_the_step_size_of_the_example_that_it_cites(name):
    settings = recipe.load(name)
    assert settings.sft.learning_rate * settings.lora.alpha == pytest.approx(1e-4 * 32)


@pytest.mark.parametrize("name", ["demo", *GPU_RECIPES])
def test_every_prompt_has_two_clips_for_a_pareto_pair_and_a_base_clip_to_compare_with(name):
    settings = recipe.load(name)
    assert settings.repository.trained_clips >= 2 * settings.prompts.training
    assert settings.repository.base_clips >= settings.prompts.training


@pytest.mark.parametrize(("name", "released"), [("face-world", "69884f4d9fc1"), ("hunyuan-paper", "fd308536c7bb")])
def test_a_recipe_with_published_results_keeps_the_settings_of_version_0_2_0(name, released):
    assert recipe.load(name).content_sha256.startswith(released)


def test_the_papers_recipe_keeps_the_papers_definitions():
    paper = recipe.load("hunyuan-paper")
    assert (paper.rewards.definition, paper.selection.still_copies) == ("frame", "compete")
    assert (paper.hpo.error_level, paper.sft.picture_shift, paper.prompts.name) == (0, 0, "human-actions")


def test_the_photo_threshold_follows_the_recogniser_unless_it_is_given_or_stored():
    assert recipe.load("wan22-5b").identities.outlier_similarity > 0.393  # The 99th percentile of similar strangers.
    assert recipe.load("wan22-5b", {"rewards.identity": "models/antelopev2"}).identities.outlier_similarity == 0.3
    stored = recipe.load("wan22-5b", {"identities.outlier_similarity": 0.3}).to_toml()
    assert recipe.from_toml(stored, "stored").identities.outlier_similarity == 0.3


def test_the_shared_settings_are_not_offered_as_a_recipe():
    with pytest.raises(recipe.RecipeError, match="no recipe '_measured'"):
        recipe.load("_measured")
