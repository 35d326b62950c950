"""Every recipe key of training and sampling has a test in which another value changes the result as documented.

The values differ from the defaults and from each other, so that an ignored or swapped key cannot pass.
"""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from tiny_backbone import MemoryPairs, TinyBackbone, WithRewardPair, followed, hpo_settings, trainer_settings
from tiny_training import CLIPS, SFT, TEXTS, make_engine, reference_of

from magicid import recipe, storage
from magicid.training import lora
from magicid.training.checkpoint import CheckpointStore
from magicid.training.engines import create_engine
from magicid.training.loop import velocity_errors
from magicid.training.losses.preference import accumulate_pair_gradients, load_batch
from magicid.training.pairs import Visit
from magicid.training.sft import read_examples, train_sft
from tests.training.hpo_round import train_round

GUIDANCE_SCALE = 4.5
ADAM_BETA_1 = 0.9
SAMPLER = "models/backbones/test_backbones.py::test_samples_equal_a_plain_pipeline_call"
FURTHER_ROUNDS = "ray_jobs/test_further_versions.py::test_only_people_below_the_target_get_further_rounds"
PICTURES = "training/test_real_model_settings.py::test_pictures_train_at_lower_noise_levels_than_clips"
# Each value is a file below tests/, and the beginning of a test's name.
TESTED_ELSEWHERE = {
    "lora.blocks": "models/backbones/test_adapters.py::test_double_means_the_dual_stream_blocks",
    "lora.layers": "models/backbones/test_adapters.py::test_all_layers_adds_the_video_feed_forward_layers",
    "sft.prompt": "clips/test_wanted.py::test_photos_without_a_caption_get_the_recipes_prompt",
    "sft.captions": "clips/test_wanted.py::test_captions_can_be_disabled",
    "sft.auto_caption": "ray_jobs/people/test_captioning.py::test_only_missing_captions_of_people_who_ask",
    "sft.moving": "laboratory/test_study.py::test_moving_copies_of_the_photos_are_trained_on",
    "sft.pictures": PICTURES,
    "sft.picture_shift": PICTURES,
    "sft.masked": "training/test_masked_sft.py::test_all_steps_show_single_frames",
    "sft.segmenter": "people/segmentation/test_segmenter.py::test_the_mask_has_the_head_and_the_body",
    "sft.body_weight": "people/segmentation/test_masks.py::test_an_implausible_or_failed_silhouette",
    "sft.min_likeness": "ray_jobs/test_learned_face.py::test_a_stopped_person_continues",
    "sft.tokens": "ray_jobs/test_people_change.py::test_an_identity_whose_overrides_train_no_adapter",
    "sft.preview": "ray_jobs/test_publication.py::test_a_preview_is_served_until",
    "hpo.head_colour": "training/test_head_colour.py::test_the_recipe_sets_the_weight",
    "hpo.motion_guidance": "method/test_retention.py::test_the_recipe_sets_where_the_weight",
    "hpo.fully_guided_motion": "method/test_retention.py::test_the_recipe_sets_where_the_weight",
    "hpo.prompt_contrast": "training/test_prompt_contrast.py::test_the_contrast_costs_one_pass",
    "hpo.pair_every": "training/test_hold.py::test_sparse_pair_steps_skip_no_pair",
    "hpo.face_frames": "training/test_real_model_settings.py::test_the_face_identity_loss_processes_only",
    "hpo.face_max_noise": "training/test_objective.py::test_the_recipe_limits_the_noise",
    "hpo.pairs_only_rate_factor": "training/test_real_model_settings.py::test_the_preference_loss_alone",
    "hpo.noise_draws": "training/test_loops.py::test_the_reference_is_computed_once_per_draw",
    "hpo.validate_every": "training/test_loops.py::test_validation_runs_at_its_interval",
    "hpo.validation_clips": "clips/test_wanted.py::test_a_checkpoint_gets_the_recipes_number_of_validation_clips",
    "hpo.rounds": FURTHER_ROUNDS,
    "hpo.target_likeness": FURTHER_ROUNDS,
    "trainer.zero_stage": "training/test_stages.py::test_two_workers_equal_plain_torch",
    "trainer.checkpoint_every": "training/test_loops.py::test_hpo_resumes_bit_for_bit",
    "trainer.keep_files": "ray_jobs/test_clean_up.py::test_the_recipe_can_keep_all_files",
    "trainer.log_every": "training/test_logs.py::test_a_row_averages_its_interval",
    "sampling.frames": SAMPLER,
    "sampling.height": SAMPLER,
    "sampling.width": SAMPLER,
    "sampling.steps": SAMPLER,
    "sampling.guidance_scale": SAMPLER,
    "sampling.true_cfg_scale": SAMPLER,
    "sampling.shift": SAMPLER,
    "sampling.negative_prompt": SAMPLER,
    "sampling.fps": "clips/test_generation.py::test_a_clip_has_the_recipes_frame_rate",
    "sampling.steering": "test_api.py::test_the_generate_command_takes_overrides_and_steers",
}
TESTED_HERE = set()
both_stages = pytest.mark.parametrize("stage", ["sft", "hpo"])


def covers(*keys):
    """Record the keys of a test, and mark it as slow. The check that no key is missing stays a quick test."""
    TESTED_HERE.update(keys)
    return pytest.mark.slow


@dataclass
class Trained:
    """The adapter before and after a training as vectors, and the inputs of all its forward passes."""

    before: torch.Tensor
    after: torch.Tensor
    log: list
    batch_shapes: list
    noise_levels: torch.Tensor
    guidance_scales: set


def flat(state):
    return torch.cat([state[name].flatten() for name in sorted(state)])


def odds(noise_levels):
    return noise_levels / (1 - noise_levels)


def train(stage, *, trainer=None, pairs=None, faces=None, checkpoints=None, **keys):
    """Train one step, unless the stage's `keys` say otherwise."""
    engine, backbone, trainer = make_engine(**trainer or {})
    passes = []
    predict = backbone.predict_velocity

    def record(latents, sigma, text, guidance_scale):
        passes.append((latents.shape, sigma, guidance_scale))
        return predict(latents, sigma, text, guidance_scale)

    backbone.predict_velocity = record
    keys = {"steps": 1, **keys}
    if stage == "sft":
        settings = recipe.Sft.model_validate(SFT.model_dump() | keys)
        before = lora.initial_state(engine.shapes, settings.seed)
        result = train_sft(engine, backbone, CLIPS, TEXTS, settings, trainer)
    else:
        before = reference_of(engine)
        inputs = (pairs or MemoryPairs(), before, hpo_settings(**keys), trainer, GUIDANCE_SCALE, checkpoints)
        result = train_round(engine, backbone, *inputs, faces=faces or followed(), motion_weight=1.5)
    shapes, levels, scales = zip(*passes)
    return Trained(flat(before), flat(result.lora_state), result.history, list(shapes), torch.cat(levels), set(scales))


def test_every_key_has_a_test():
    sections = (recipe.Lora, recipe.Sft, recipe.Hpo, recipe.Trainer, recipe.Sampling)
    keys = {f"{section.__name__.lower()}.{name}" for section in sections for name in section.model_fields}
    assert keys == TESTED_HERE | TESTED_ELSEWHERE.keys()
    for key, test in TESTED_ELSEWHERE.items():
        file, name = test.split("::")
        assert f"def {name}" in (Path(__file__).parents[1] / file).read_text(), key


@covers("lora.rank", "lora.alpha")
def test_the_trained_lora_is_scaled_by_alpha_over_rank():
    transformer = TinyBackbone().transformer
    settings = recipe.Lora(rank=3, alpha=7)
    engine = create_engine(transformer, ["add_q_proj"], settings, trainer_settings(), kind="torch", device="cpu")
    state = reference_of(engine)
    engine.reset(state, learning_rate=0, weight_decay=0)
    down, up = (state[name] for name in sorted(state))
    layer = transformer.transformer_blocks[0].attn.add_q_proj
    inputs = torch.randn(down.shape[1])
    assert len(down) == 3
    torch.testing.assert_close(layer(inputs) - layer.base_layer(inputs), 7 / 3 * up @ down @ inputs)


@covers("sft.steps", "sft.batch_size", "sft.guidance_scale")
def test_sft_takes_its_steps_with_its_batch_size_and_guidance():
    trained = train("sft", steps=2, batch_size=5, guidance_scale=2.5)
    assert [shape[0] for shape in trained.batch_shapes] == [5, 5]
    assert trained.guidance_scales == {2.5}


@covers("hpo.steps", "hpo.batch_size")
def test_hpo_takes_its_steps_with_its_batch_size_and_the_samplers_guidance():
    trained = train("hpo", steps=2, batch_size=5, noise_draws=0, likeness=1)
    winners_and_losers = [10, 10]  # The reference and the policy each need a pass.
    single_clips = [5, 5]
    assert [shape[0] for shape in trained.batch_shapes] == 2 * [*winners_and_losers, *single_clips]
    assert trained.guidance_scales == {GUIDANCE_SCALE}


@covers("sft.frames")
@pytest.mark.parametrize(("frames", "latent_frames"), [(0, 4), (1, 1), (9, 3)])
def test_sft_reads_the_recipes_number_of_frames(tmp_path, frames, latent_frames):
    storage.write_arrays(str(tmp_path / "photo"), {"latents": torch.zeros(2, 4, 2, 2).numpy()})
    storage.write_arrays(str(tmp_path / "text"), {name: value.numpy() for name, value in TEXTS["photo0"].items()})
    example = {"clip_id": "photo", "latents_uri": "photo", "text_uri": "text"}
    clips, _ = read_examples(str(tmp_path), [example], recipe.Sft(frames=frames))
    assert clips["photo"].shape[1] == latent_frames


@covers("sft.learning_rate", "sft.weight_decay", "hpo.learning_rate", "hpo.weight_decay")
@both_stages
def test_adamw_gets_the_learning_rate_and_the_weight_decay(stage):
    plain, decayed = (train(stage, learning_rate=0.03, weight_decay=value) for value in (0, 0.7))
    assert float((plain.after - plain.before).abs().max()) == pytest.approx(0.03, rel=1e-3)
    torch.testing.assert_close(plain.after - decayed.after, 0.03 * 0.7 * plain.before)


@covers("hpo.decay")
def test_a_decay_over_two_steps_halves_the_second():
    first_step = train("hpo").after
    constant, decaying = (train("hpo", steps=2, decay=decay).after - first_step for decay in (0, 1))
    torch.testing.assert_close(decaying, constant / 2)


@covers("hpo.max_grad_norm")
def test_adamw_gets_the_clipped_gradient(tmp_path):
    checkpoints = CheckpointStore(str(tmp_path), "hpo")
    assert train("hpo", max_grad_norm=0.002, checkpoints=checkpoints).log[0]["gradient_norm"] > 0.01
    first_moment = flat(checkpoints.load().adam.exp_avg)
    assert float(first_moment.norm()) == pytest.approx((1 - ADAM_BETA_1) * 0.002, rel=1e-3)


@covers("sft.seed", "hpo.seed")
@pytest.mark.parametrize(("stage", "keys"), [("sft", {}), ("hpo", {"likeness": 1})])
def test_another_seed_shares_no_noise_level(stage, keys):
    first, repeated, other = (train(stage, seed=seed, **keys) for seed in (1, 1, 2))
    assert torch.equal(first.after, repeated.after)
    assert not torch.isin(first.noise_levels, other.noise_levels).any()


@covers("trainer.shift", "trainer.noise_range")
@pytest.mark.parametrize(("stage", "keys"), [("sft", {}), ("hpo", {"motion_guidance": 1})])
def test_every_loss_follows_the_shift_and_the_range_of_the_noise_levels(stage, keys):
    plain, shifted = (train(stage, trainer={"shift": shift}, **keys).noise_levels for shift in (1, 5))
    torch.testing.assert_close(odds(shifted), 5 * odds(plain), rtol=1e-4, atol=0)
    limited = train(stage, trainer={"noise_range": (0.2, 0.4)}, **keys).noise_levels
    assert 0.2 <= limited.min() < limited.max() <= 0.4


@covers("trainer.precision")
@both_stages
def test_bfloat16_rounds_the_arithmetic_but_not_the_adapter(stage):
    exact, rounded = (train(stage, trainer={"precision": name}) for name in ("float32", "bfloat16"))
    assert 0 < abs(rounded.log[0]["gradient_norm"] / exact.log[0]["gradient_norm"] - 1) < 0.1
    assert not torch.equal(rounded.after, rounded.after.bfloat16().float())


@covers("trainer.gradient_checkpointing")
@pytest.mark.parametrize(("checkpointing", "passes"), [(False, 1), (True, 2)])
def test_gradient_checkpointing_recomputes_a_block(checkpointing, passes):
    engine, backbone, trainer = make_engine(gradient_checkpointing=checkpointing)
    calls = []
    backbone.transformer.transformer_blocks[0].attn.register_forward_pre_hook(lambda *_: calls.append(None))
    train_sft(engine, backbone, CLIPS, TEXTS, recipe.Sft(steps=1), trainer)
    assert len(calls) == passes


@covers("hpo.beta", "hpo.likeness", "hpo.hold", "hpo.error_level", "hpo.reward_weight", "hpo.reward_beta_factor")
@pytest.mark.parametrize(
    ("key", "other_keys", "scaled_terms"),
    [
        ("beta", {"likeness": 1}, {"pair", "reward"}),
        ("likeness", {}, {"face"}),
        ("hold", {"motion_guidance": 1}, {"face"}),
        ("error_level", {"motion_guidance": 1, "batch_size": 16}, {"pair", "reward", "face"}),
        ("reward_weight", {"likeness": 1}, {"reward"}),
        ("reward_beta_factor", {"likeness": 1}, {"reward"}),
    ],
)
def test_a_weight_scales_the_first_gradient_of_its_own_terms(key, other_keys, scaled_terms):
    low, high = (train("hpo", pairs=WithRewardPair(), **other_keys, **{key: value}).log[0] for value in (2, 6))
    for term in ("pair", "reward", "face"):
        ratio = high[f"{term}_gradient_norm"] / low[f"{term}_gradient_norm"]
        assert ratio == pytest.approx(3 if term in scaled_terms else 1, rel=1e-2), term


@covers("hpo.anchor")
def test_the_anchor_reconstructs_the_winner():
    engine, backbone, trainer = make_engine()
    hpo = hpo_settings(anchor=0.3, beta=2.0, batch_size=1)
    batch = load_batch(engine, MemoryPairs(), [(Visit("dy0", 0), 1.0)], hpo, trainer)
    saturating_errors = (torch.tensor([1e3]), torch.tensor([0.0]))  # Only the anchor then has a gradient.
    accumulate_pair_gradients(engine, backbone, batch, saturating_errors, hpo, GUIDANCE_SCALE, short_of_memory=False)
    gradient = engine.mean_gradient()
    engine.zero_grad()
    errors = velocity_errors(engine, backbone, batch.winner, batch.noise, batch.sigma, batch.text, GUIDANCE_SCALE)
    engine.backward(0.3 * 2.0 * errors.sum())
    torch.testing.assert_close(gradient, engine.mean_gradient())


@covers("hpo.reward_every")
def test_reward_pairs_train_at_their_interval():
    log = train("hpo", pairs=WithRewardPair(), steps=4, reward_every=3).log
    assert [row["step"] for row in log if "reward_loss" in row] == [1, 4]


@covers("hpo.reward_shift_factor")
def test_only_reward_pairs_get_the_further_shift():
    plain, shifted = (train("hpo", pairs=WithRewardPair(), reward_shift_factor=factor) for factor in (1, 4))
    of_built_in_pairs, of_reward_pairs = (odds(shifted.noise_levels) / odds(plain.noise_levels)).numpy().reshape(2, -1)
    assert of_built_in_pairs == pytest.approx(1)
    assert of_reward_pairs == pytest.approx(4, rel=1e-3)


@covers("hpo.static_share")
@pytest.mark.parametrize(("share", "identity_pairs"), [(0.25, 1), (0.75, 3)])
def test_a_batch_has_at_most_the_recipes_share_of_identity_pairs(share, identity_pairs):
    photo_shape = (4, 2, 6, 2)
    trained = train("hpo", pairs=MemoryPairs(9, 1, photos=(photo_shape,)), batch_size=4, static_share=share)
    assert {shape[0] for shape in trained.batch_shapes if shape[1:] == photo_shape} == {identity_pairs}


@covers("hpo.spare_fast_clips")
def test_sparing_fast_clips_weakens_the_motion_guidance():
    faces = followed()
    latents = torch.randn(4, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    clips = {name: replace(clip, latents=speed * latents) for speed, (name, clip) in enumerate(faces.clips.items(), 1)}
    whole, spared = (
        train("hpo", faces=replace(faces, clips=clips), motion_guidance=1, spare_fast_clips=value).log[0]["held"]
        for value in (False, True)
    )
    assert 0 < spared < whole
