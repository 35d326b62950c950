"""Tests `magicid plan`: FLOP counts against traces of the real classes, their sums, and the output.

A person's stages are fine-tuning on photos (SFT), generating clips, preference training on pairs of them (HPO), and the
evaluation. The base model's clips are generated once per class word, such as "woman", and shared by its people.
"Pictures" are SFT steps on single frames, and "stills" are sample images that show SFT's progress.
"""

from __future__ import annotations

import inspect
import json
import subprocess
import sys
from functools import partial

import diffusers
import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode
from typer.testing import CliRunner

from magicid import recipe, video_models
from magicid.cli import app
from magicid.errors import BackboneError
from magicid.operations.planning import cards, costs, plan
from magicid.operations.planning.sizes import sizes
from magicid.video_models.base import Flops

cli = CliRunner()
H100 = cards.CARDS["h100"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", list(video_models.known()))
def test_counted_operations_are_those_of_the_real_transformer(kind: str) -> None:
    """Full width and a real clip with one block of each kind; fake tensors have shapes and no values."""
    model = video_models.get(kind)
    sizes = {**model.configuration, **dict.fromkeys(model.blocks, 1)}
    cls = getattr(diffusers, model.transformer)
    # latents of 21 frames at 480x832
    frames = 6
    height = 60
    width = 104
    with FakeTensorMode():
        transformer = cls(**sizes).eval().requires_grad_(False)
        transformer.enable_gradient_checkpointing(partial(checkpoint, use_reentrant=False, determinism_check="none"))
        latents = torch.randn(1, transformer.config.in_channels, frames, height, width)
        inputs = {
            "hidden_states": latents,
            "timestep": torch.ones(1),
            **model.random_text(sizes, model.text_tokens, torch.device("cpu")),
            **model.guidance_inputs(transformer.config, 1.0, latents),
        }
        with FlopCounterMode(display=False) as forward, torch.no_grad():
            transformer(**inputs, return_dict=False)
        with FlopCounterMode(display=False) as step:
            latents.requires_grad_()  # so gradients pass back through all frozen layers, as to a LoRA in the first
            transformer(**inputs, return_dict=False)[0].sum().backward()
    counted = model.forward_flops(sizes, frames * height * width // 4, model.text_tokens)
    assert counted.total == pytest.approx(forward.get_total_flops(), rel=0.02)
    assert costs.training_flops(counted, checkpointing=True) == pytest.approx(step.get_total_flops(), rel=0.02)


@pytest.mark.parametrize("kind", list(video_models.known()))
def test_sizes_are_the_defaults_of_the_class(kind: str) -> None:
    model = video_models.get(kind)
    defaults = inspect.signature(getattr(diffusers, model.transformer).__init__).parameters
    assert {key: defaults[key].default for key in model.configuration} == dict(model.configuration)
    assert set(model.blocks) <= set(model.configuration)


def test_training_flops_include_recomputation_and_the_backward_pass() -> None:
    forward = Flops(linear=10.0, attention=4.0)
    backward = 10 + 2.5 * 4  # Frozen linear layers cost as much as their forward pass, and attention 2.5 times as much.
    assert costs.training_flops(forward, checkpointing=False) == forward.total + backward
    assert costs.training_flops(forward, checkpointing=True) == 2 * forward.total + backward


def test_reference_errors_are_counted_once_for_each_draw() -> None:
    """HPO caches the frozen reference model's error for each pair and noise sample (draw)."""
    keys = {
        "hpo.steps": 1000,
        "selection.static_pairs": 10,
        "selection.dynamic_pairs": 30,
        "hpo.static_share": 0.1,
        "selection.still_pairs": 0,
    }
    # 100 visits of 10 pairs meet all 8 draws of each, 900 visits of 30 pairs too
    assert costs.new_draws(recipe.load("hunyuan-480p", {**keys, "hpo.noise_draws": 8})) == 80 + 240
    assert costs.new_draws(recipe.load("hunyuan-480p", {**keys, "hpo.noise_draws": 0})) == 1000
    assert costs.new_draws(recipe.load("hunyuan-480p", {**keys, "hpo.noise_draws": 50})) == 100 + 900


def test_stages_follow_the_recipe() -> None:
    whole = plan.plan(recipe.load("hunyuan-480p", {"stills.times": 0}), H100)
    assert [stage.amount for stage in whole.stages] == [
        "2000 steps",
        "10 clips",
        "20 clips",
        "150 steps",
        "12 clips",
        "12 clips",
        "12 clips",
        "12 clips",
    ]


def test_motion_guidance_needs_base_clips_even_if_no_pair_does() -> None:
    without = {
        "stills.times": 0,
        "selection.static_pairs": 0,
        "selection.dynamic_pairs": 0,
        "selection.still_pairs": 18,
    }
    for guidance, after_sft in ((0, "clips of the SFT model"), (2, "clips of the base model")):
        settings = recipe.load("hunyuan-480p", without | {"hpo.motion_guidance": guidance})
        assert plan.plan(settings, H100).stages[1].name == after_sft


def test_people_share_only_the_base_models_clips() -> None:
    whole = plan.plan(recipe.load("hunyuan-480p", {"stills.times": 0}), H100)
    assert whole.total(3) == pytest.approx(3 * whole.hours("person", "evaluation") + whole.hours("class word"))


def test_stages_without_steps_or_clips_are_left_out() -> None:
    few = plan.plan(recipe.load("hunyuan-480p", {"hpo.steps": 0, "evaluation.clips": 0}), H100)
    assert [stage.name for stage in few.stages if stage.name != plan.STILLS] == ["SFT"]


def test_the_duration_depends_on_how_many_people_train_at_once() -> None:
    whole = plan.plan(recipe.load("hunyuan-480p", {"stills.times": 0}), H100)
    # one person's training is on one GPU, however many there are; many people keep all of them busy
    assert whole.hours_on(1000, 1) > whole.stages[0].hours(whole.speed)
    assert whole.hours_on(8, 1000) == pytest.approx(whole.total(1000) / 8)
    four = plan.plan(recipe.load("hunyuan-480p", {"resources.slots": 4}), H100)  # at most four trainings at once
    assert four.hours_on(64, 1000) == pytest.approx(
        1000 * (four.person_seconds()["sft"] + four.person_seconds()["hpo"]) / 3600 / 4
    )


@pytest.mark.parametrize("name", [name for name in recipe.shipped() if name not in ("demo", "face-world")])
def test_choosing_the_best_adapter_takes_a_quarter_at_most(name: str) -> None:
    """Twelve validation clips cost this much, and fewer would misjudge whether HPO is worse than SFT."""
    counted = plan.plan(recipe.load(name))
    hours = {stage.name: stage.hours(counted.speed) for stage in counted.stages}
    assert 0 < hours[plan.VALIDATION] <= counted.hours("person") / 4


def test_the_first_wan_adapter_spends_nearly_all_of_its_time_in_the_transformer() -> None:
    planned = plan.plan(recipe.load("wan-480p"))
    transformer_hours = (
        sum(each.transformer_seconds(planned.speed) for each in planned.stages if each.before_publication) / 3600
    )
    assert transformer_hours < planned.hours_to_first_adapter() < 1.05 * transformer_hours


@pytest.mark.parametrize("name", ["wan-480p", "wan22-5b", "hunyuan-480p"])
def test_the_plan_and_the_endpoints_prices_agree_on_decoding(name: str) -> None:
    counted = costs.Costs(settings := recipe.load(name), sizes(settings))
    assert counted.decoding() / counted.forward().total == pytest.approx(counted.sizes.model.decoding_passes, rel=0.1)


def test_idle_gpus_shorten_the_training_only_if_it_may_be_split() -> None:
    share = 0.04  # GPUs that are this slow never wait for their hosts.
    split, whole = (plan.plan(recipe.load("wan-480p", {"fleet.hpo_gpus": most}), share=share) for most in (8, 1))
    saved_s = 3600 * (whole.hours_to_first_adapter(8) - split.hours_to_first_adapter(8))
    speedup = 8 * 0.8  # Eight GPUs are 80% efficient.
    assert saved_s == pytest.approx(whole.person_seconds()["hpo"] * (1 - 1 / speedup))


def test_a_replicas_gpus_share_only_the_transformer_and_untiled_decoding() -> None:
    one, four = (plan.plan(recipe.load("wan-480p")).served_videos(gpus)["fast"] for gpus in (1, 4))
    speedup = 4 * 0.9  # Four GPUs are 90% efficient. Face verification (`rating`) uses one CPU core per GPU.
    assert four.total == pytest.approx(one.text + (one.transformer + one.decoding) / speedup + one.mp4 + four.rating)
    assert one.rating / 4 < four.rating < one.rating, "the cores share only a part of the rating"
    assert plan.plan(recipe.load("face-world")).served_videos()["standard"].rating == 0
    tiled = plan.plan(recipe.load("wan-480p", {"backbone.tile_vae": True}))
    assert tiled.served_videos(4)["fast"].decoding == one.decoding > one.mp4 > 0


def test_the_command_estimates_the_largest_replica_that_the_model_allows() -> None:
    # The number of GPUs must divide Wan's 40 attention heads.
    assert "replica_gpus=5" in cli.invoke(app, ["plan", "--recipe", "wan-480p", "--gpus", "7", "--details"]).output
    found = json.loads(cli.invoke(app, ["plan", "--recipe", "hunyuan-480p", "--gpus", "8", "--json"]).output)
    assert {video["gpus"] for video in found["served_videos"]} == {1}


def test_sft_on_mostly_pictures_costs_no_more_than_700_steps_with_a_quarter_on_clips() -> None:
    shipped, fewer = (
        recipe.load("wan-480p", keys) for keys in ({}, {"sft.steps": 700, "sft.pictures": 0.75, "sft.masked": False})
    )
    assert plan.plan(shipped).stages[0].flops <= plan.plan(fewer).stages[0].flops


@pytest.mark.parametrize("name", recipe.shipped())
def test_stills_take_a_twentieth_at_most(name: str) -> None:
    counted, without = (plan.plan(recipe.load(name, keys)) for keys in ({}, {"stills.times": 0}))
    assert without.hours("person") >= 0.95 * counted.hours("person")


def test_stills_are_counted_as_sft_on_every_worker() -> None:
    def added_flops(workers: int = 1) -> float:
        common = {"sft.steps": 100, "resources.workers_per_slot": workers, "stills.count": 3}
        on, off = (plan.plan(recipe.load("wan-480p", common | {"stills.times": n, "stills.steps": 10})) for n in (4, 0))
        return (on.person_seconds()["sft"] - off.person_seconds()["sft"]) * on.speed * plan.SINGLE_FRAME_SPEED

    settings = recipe.load("wan-480p")
    picture = costs.Costs(settings, sizes(settings)).forward(1).total
    assert added_flops() == pytest.approx((1 + 4) * 3 * 10 * 2 * picture)  # guidance takes two passes per step
    assert added_flops(workers=2) == pytest.approx(2 * added_flops())


def test_the_first_adapter_waits_for_no_evaluation_and_the_preview_only_for_sft() -> None:
    planned, unevaluated = (plan.plan(recipe.load("wan-480p", {"evaluation.clips": clips})) for clips in (12, 0))
    assert planned.hours_to_first_adapter() == pytest.approx(unevaluated.total(1))
    sft = planned.person_seconds()["sft"] / 3600
    assert planned.hours_to_first_adapter(preview=True) == pytest.approx(sft)
    assert planned.round_hours() == pytest.approx(planned.hours("person") - sft)
    assert sft < planned.hours_to_first_adapter(gpus=8) < planned.hours_to_first_adapter()


def test_fast_mode_costs_its_share_of_the_passes() -> None:
    standard, both = (plan.plan(recipe.load("wan-480p", {"evaluation.quality": mode})) for mode in ("standard", "both"))
    seconds = standard.video_seconds()
    assert seconds["fast"] == pytest.approx(seconds["standard"] * 4 / 100)  # 4 transformer passes instead of 100
    usual, fast, _, _ = (stage for stage in both.stages if stage.per == "evaluation")
    assert (fast.flops, fast.vae_flops) == pytest.approx((usual.flops * 4 / 100, usual.vae_flops))


def test_step_caching_counts_only_for_the_model_and_steps_of_its_published_speedup() -> None:
    for name, keys in (("wan-480p", {}), ("hunyuan-480p", {"fast.lora": "lora", "evaluation.quality": "fast"})):
        unsupported = plan.plan(recipe.load(name, keys))
        assert unsupported.with_cache() == unsupported
    counted = plan.plan(recipe.load("hunyuan-480p"))
    cached = {stage.name: (stage.flops, stage.vae_flops) for stage in counted.with_cache().stages}
    for stage in counted.stages:
        factor = plan.CACHE_FACTOR if stage.name.startswith("evaluation") else 1.0  # The other clips have 20 steps.
        assert cached[stage.name] == pytest.approx((stage.flops / factor, stage.vae_flops))
    as_json = plan.to_json(counted, people=10, gpus=1)
    assert as_json["gpu_hours_cached"]["all"] < as_json["gpu_hours"]["all"]


@pytest.mark.parametrize(("name", "limit"), [("hunyuan-480p", 1.1), ("wan-480p", 2), ("wan22-5b", 0.65)])
def test_a_person_takes_few_hours_of_an_h100(name: str, limit: float) -> None:
    assert limit / 2 < plan.plan(recipe.load(name), cards.CARDS["h100"]).hours("person") < limit


def test_fewer_sampling_steps_and_single_pictures_cost_less() -> None:
    def flops(**changes: float) -> dict[str, float]:
        keys = {key.replace("__", "."): value for key, value in changes.items()}
        whole = plan.plan(recipe.load("hunyuan-paper", keys))
        return {stage.name: stage.flops for stage in whole.stages}

    usual = flops()
    steps = flops(repository__sampling_steps=25)
    assert steps["clips of the SFT model"] == usual["clips of the SFT model"] / 2
    assert steps["evaluation of the adapters"] == usual["evaluation of the adapters"]
    assert flops(sft__pictures=0.75)["SFT"] < 0.27 * usual["SFT"]  # a quarter, and what single frames take


def test_guidance_by_a_second_forward_doubles_a_clip() -> None:
    def clip(**changes: float) -> float:
        settings = recipe.load("wan-480p", {f"sampling.{key}": value for key, value in changes.items()})
        return costs.Costs(settings, sizes(settings)).clip()

    assert clip(guidance_scale=5.0) == 2 * clip(guidance_scale=1.0)


def test_sizes_are_those_of_the_weights_that_the_recipe_names() -> None:
    def forward(folder: str) -> float:
        settings = recipe.load("wan-480p", {"backbone.path": folder})
        return costs.Costs(settings, sizes(settings)).forward().total

    small, usual = (forward(f"nowhere/Wan2.1-T2V-{size}-Diffusers") for size in ("1.3B", "14B"))
    assert 5 < usual / small < 10
    assert forward("s3://nowhere/Wan2.1-T2V-1.3B-Diffusers") == small  # nothing is fetched
    with pytest.raises(BackboneError, match=r"holds a .* of HunyuanVideo, not"):
        forward("world:video")


def test_the_command_prints_hours_and_whether_processes_fit() -> None:
    result = cli.invoke(app, ["plan", "--recipe", "hunyuan-paper", "--people", "2", "--hpo.steps=500", "--details"])
    assert result.exit_code == 0, result.output
    assert "500 steps" in result.output
    assert "2 people on 1 GPU" in result.output
    assert "not fit" not in result.output
    large = ["plan", "--recipe", "hunyuan-paper", "--json", "--gpu", "a100", "--sampling.frames=513"]
    found = json.loads(cli.invoke(app, large).output)
    assert found["gpu"]["name"] == "A100"
    assert found["fits"]["a training worker"] == "no"


def test_an_unknown_gpu_is_rejected_with_the_known_ones() -> None:
    result = cli.invoke(app, ["plan", "--gpu", "b7"])
    assert result.exit_code == 2
    assert "h100, h200, a100" in result.output


def test_a_plan_needs_no_torch() -> None:
    script = (
        "import sys; from magicid import recipe; from magicid.operations.planning import plan;"
        "[plan.plan(recipe.load(n)) for n in recipe.shipped()];"
        "heavy = {'torch', 'ray', 'diffusers'} & set(sys.modules); assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize(
    ("host_gib", "outcome"), [(64, "serve with max_frames=121"), (28, "max_frames=121 does not fit")]
)
def test_the_command_says_whether_five_second_videos_fit(host_gib: int, outcome: str) -> None:
    command = ["plan", "--recipe", "wan22-5b", "--gpu", "l4", f"--memory.host_gib={host_gib}", "--details"]
    assert f"Videos of 5 seconds: {outcome}" in cli.invoke(app, command).output


def test_the_hours_of_a_wan_adapter_alone_and_in_a_batch() -> None:
    """These are recorded results, which reveal an unintended change to any stage's cost."""
    planned = plan.plan(recipe.load("wan-480p"))
    assert planned.hours_to_first_adapter() == pytest.approx(1.19, abs=0.01)
    assert planned.total(100) / 100 == pytest.approx(2.10, abs=0.01)


@pytest.mark.parametrize("quality", ["standard", "both"])
def test_only_people_beyond_the_sample_save_the_evaluation_of_sft(quality: str) -> None:
    sampled, everyone = (
        plan.plan(recipe.load("wan-480p", {"evaluation.sft_identities": size, "evaluation.quality": quality}))
        for size in (10, 0)
    )
    assert sampled.total(10) == pytest.approx(everyone.total(10), rel=1e-3)
    assert everyone.total(100) - sampled.total(100) == pytest.approx(90 * everyone.hours(plan.EVALUATION) / 2, rel=1e-3)


def test_a_masked_step_adds_one_forward_pass_and_single_frames_are_not_split() -> None:
    wan = recipe.load("wan-480p")
    unmasked = wan.with_overrides({"sft.masked": False, "sft.frames": 1})
    masked, plain = (costs.Costs(each, sizes(wan)) for each in (wan, unmasked))
    assert masked.sft_step() - plain.sft_step() == pytest.approx(wan.sft.batch_size * masked.forward(1).total)
    assert masked.sft_clip_share() == 0


def test_shorter_training_clips_leave_the_evaluation_and_served_videos_unchanged() -> None:
    short, full, all_short = (
        plan.plan(recipe.load("wan-480p", {"repository.frames": trained, "sampling.frames": served}))
        for trained, served in ((33, 61), (0, 61), (0, 33))
    )
    assert short.hours_to_first_adapter() == pytest.approx(all_short.hours_to_first_adapter())
    assert (short.hours(plan.EVALUATION), short.served_videos()) == (full.hours(plan.EVALUATION), full.served_videos())


def test_single_frames_are_assumed_to_reach_a_fifth_of_the_peak() -> None:
    planned = plan.plan(recipe.load("wan-480p"))
    for stage in planned.stages:
        share = stage.flops / stage.transformer_seconds(planned.speed) / (planned.card.tflops * 1e12)
        assert share == pytest.approx(0.2 if stage.busy == plan.SFT else 0.4)
