"""Tests the budget with which `magicid plan` begins: whether a job fits, its duration and the GPU-hours to rent.

The budget is compared with a simulation of the job's scheduler. Its `uses` divide the GPU-hours by
purpose. It assumes that each GPU reaches a share of its peak speed, unless a rehearsal (a short benchmark on the user's
GPU) has measured it. Streamed weights stay in host memory, and are copied to the GPU in every transformer pass.
"""

import json
from functools import cache

import pytest
from typer.testing import CliRunner

from benchmarks.simulated_run import simulate_arrivals
from benchmarks.simulated_times import Nodes
from docs.generators.published_timings import TIMINGS
from magicid import recipe
from magicid.cli import app
from magicid.operations.planning import cards, plan, rehearsal
from magicid.operations.planning._budget import budget
from magicid.operations.planning._overheads import ADAPTER_GB_PER_S, CHECKPOINT_GB_PER_S
from magicid.operations.planning.rehearsal import Row

RTX_4090 = "NVIDIA GeForce RTX 4090"
SMALL_LAST_WAVES = [(5, 2), (9, 2), (9, 4), (10, 8), (17, 8)]
SFT_STEPS = 2000  # in wan-480p


def planned(*options):
    result = CliRunner().invoke(app, ["plan", "--recipe", "wan-480p", *options])
    assert result.exit_code == 0, result.output
    return json.loads(result.output) if "--json" in options else result.output


@cache
def shipped_plan(name, gpu):
    return plan.plan(recipe.load(name), cards.get(gpu), share=None)


@pytest.mark.parametrize(
    ("people", "gpus"), [(1, 1), (1, 8), (20, 1), (20, 4), (20, 8), (20, 16), (500, 64), *SMALL_LAST_WAVES]
)
@pytest.mark.parametrize(
    ("name", "gpu"),
    [
        ("wan-480p", "h100"),
        ("wan-480p-fast", "h100"),
        ("hunyuan-480p", "h100"),
        ("wan22-480p", "h100"),
        ("wan-480p", "rtx4090"),
    ],
)
def test_the_budget_is_within_15_percent_of_the_simulation(name, gpu, people, gpus):
    estimate = shipped_plan(name, gpu)
    simulated = simulate_arrivals(estimate.recipe, [0.0] * people, gpus, nodes=Nodes(gpu, min(gpus, 8)))
    for stops_early in (False, True):  # Only the printed budget assumes that some evaluations stop early.
        total = budget(estimate, people, gpus, stops_early=stops_early)
        assert total.hours == pytest.approx(simulated.hours, rel=0.15)
        assert total.first_adapter_hours == pytest.approx(simulated.first, rel=0.15)
        assert total.gpu_hours == pytest.approx(gpus * total.hours)
        assert min(total.uses.values()) >= 0


def test_the_budget_follows_limits_and_several_workers():
    def total(gpus, **overrides):
        settings = recipe.load("wan-480p", {key.replace("__", "."): value for key, value in overrides.items()})
        return budget(plan.plan(settings), 20, gpus)

    def hours(gpus, **overrides):
        return total(gpus, **overrides).hours

    assert hours(8, resources__generator__max_size=1) > 3 * hours(8)
    # A batch of one keeps three workers waiting through each person's 0.565 hours of training. Two slots idle more.
    sharded = total(8, resources__workers_per_slot=4)
    plain = total(8)
    assert sharded.uses["computing"] - plain.uses["computing"] == pytest.approx(20 * 3 * 0.565, rel=0.02)
    assert 1 <= (sharded.gpu_hours - plain.gpu_hours) / (20 * 3 * 0.565) <= 1.35
    assert hours(8, evaluation__clips=0, hpo__steps=0) < hours(8) / 2


def test_the_budget_counts_the_waits_for_adapters_and_checkpoints():
    def storage_s(**overrides):
        return 3600 * budget(plan.plan(recipe.load("wan-480p", overrides)), 1, 1).uses["storage"]

    adapter_s = 0.3067 / ADAPTER_GB_PER_S
    checkpoint_s = 3 * 0.3067 / CHECKPOINT_GB_PER_S
    assert storage_s() == pytest.approx(14 * adapter_s + 5 * checkpoint_s, rel=0.01)
    assert storage_s(**{"trainer.checkpoint_every": 100}) - storage_s() == pytest.approx(17 * checkpoint_s, rel=0.01)


def test_every_waiting_worker_is_paid_for():
    alone = shipped_plan("wan-480p", "h100")
    with_four = plan.plan(alone.recipe.with_overrides({"resources.workers_per_slot": 4}))
    seconds = alone.person_seconds()
    added = budget(with_four, 20, 8).uses["computing"] - budget(alone, 20, 8).uses["computing"]
    assert added == pytest.approx(20 * 3 * (seconds[plan.SFT] + seconds[plan.HPO]) / 3600, rel=0.03)


def test_the_plan_begins_with_the_answer():
    options = ("--gpu", "rtx4090", "--people", "20", "--gpus", "4", "--price", "0.5")
    found = planned(*options, "--json")
    total = found["budget"]
    assert (total["fits"], total["cost"]) == (True, pytest.approx(0.5 * total["gpu_hours"]))
    assert total["gpu_hours"] > found["gpu_hours_range"]["typical"]
    assert total["uses"]["streaming"] > 0
    text = " ".join(planned(*options).split())
    assert text.startswith("The job fits the RTX 4090 with streamed weights")
    assert f"Whole run {total['hours']:.1f} hours GPU-hours {total['gpu_hours']:.0f} " in text
    assert f"Price {total['cost']:.2f}" in text


@pytest.mark.parametrize("option", ["--memory.gpu_gib=12", "--resources.workers_per_slot=4"])
def test_a_job_that_does_not_fit_gets_no_budget(option):
    output = planned(option, "--gpu=h100")
    assert output.startswith("The job does not fit the H100.")
    assert "GPU-hours" not in output
    assert not planned(option, "--json")["budget"]["fits"]


@pytest.mark.parametrize("price", ["-1", "nan", "inf"])
def test_a_price_must_be_a_number_of_at_least_0(price):
    assert CliRunner().invoke(app, ["plan", f"--price={price}"]).exit_code == 2


@pytest.mark.parametrize(
    ("name", "title", "gib"),
    [
        ("NVIDIA B200", "B200", 178.6),
        ("NVIDIA B300 SXM6 AC", "B300", 268.1),
        ("NVIDIA GB200", "GB200", 184.5),
        ("NVIDIA GH200 480GB", "GH200", 95.1),
        ("NVIDIA RTX PRO 6000 Blackwell Server Edition", "RTX PRO 6000", 95.1),
        ("NVIDIA GeForce RTX 5090", "RTX 5090", 31.3),
        ("NVIDIA GeForce RTX 3090", "RTX 3090", 23.5),
        ("NVIDIA A100-SXM4-40GB", "A100", 39.5),
        ("NVIDIA H100 PCIe", "H100 PCIe", 79.1),
        ("NVIDIA H100 NVL", "H100 NVL", 93.1),
        ("NVIDIA A100 80GB PCIe", "A100 PCIe", 79.5),
        ("NVIDIA A100-PCIE-40GB", "A100 PCIe", 39.5),
        ("rtx-pro-6000", "RTX PRO 6000", 95.1),
    ],
)
def test_a_gpu_is_found_by_the_name_that_nvidia_smi_prints(name, title, gib):
    assert (cards.get(name).title, cards.get(name).gib) == (title, gib)


@pytest.mark.parametrize(
    "name",
    [
        "NVIDIA H200 NVL",
        "NVIDIA GeForce RTX 5090 Laptop GPU",
        "NVIDIA RTX PRO 6000 Blackwell Max-Q Workstation Edition",
    ],
)
def test_a_slower_variant_is_unknown(name):
    assert cards.match_device_name(name) is None


def test_the_assumed_speeds_reproduce_the_published_timings():
    setting_a_share = [timing for timing in TIMINGS if timing.sets_share]
    assert {timing.gpu for timing in setting_a_share} == {key for key, card in cards.CARDS.items() if card.is_timed}
    for timing in setting_a_share:
        assert timing.planned_s() == pytest.approx(timing.published_s, rel=0.2), timing


def test_a_speed_without_a_published_timing_is_marked():
    assert "no published timing" in planned("--details", "--gpu", "rtx5090")
    assert "no published timing" not in planned("--details", "--gpu", "rtx4090")


def test_a_pass_copies_the_streamed_weights_once_and_a_masked_sft_step_three_times():
    shares = {"memory.stream_for_training": 0.5, "memory.stream_for_generation": 0.25, "memory.training_gib": 0}
    stages = {stage.name: stage for stage in plan.plan(recipe.load("wan-480p", shares)).stages}
    transformer_s = 28.6 / 10  # Wan 14B has 28.6 GB in 16 bits, and 10 GB/s are assumed.
    assert stages["SFT"].copy_s == pytest.approx(SFT_STEPS * 3 * 0.5 * transformer_s, rel=0.01)
    passes = 12 * 100  # Each of the 12 evaluated clips takes 50 steps with two passes.
    assert stages["evaluation of the adapters"].copy_s == pytest.approx(passes * 0.25 * transformer_s, rel=0.01)


@pytest.fixture
def rehearsal_file(tmp_path):
    """Return a rehearsal that measured copies at 5 GB/s, which is half of the assumed bandwidth."""
    file = tmp_path / "rehearsal.jsonl"
    rehearsal.keep(Row("copy", ("wan-480p", "another recipe's hash"), RTX_4090, seconds=0.2, copied_gb=1.0), file)
    return file


def test_the_plan_uses_the_measured_bandwidth(rehearsal_file):
    assumed = planned("--gpu", "rtx4090", "--json")
    measured = planned("--rehearsal", str(rehearsal_file), "--json")
    assert (measured["gpu"]["name"], measured["measured"]) == ("RTX 4090", ["copy"])
    sft = plan.plan(recipe.load("wan-480p"), cards.get(RTX_4090)).stages[0]
    added_s = 3600 * (measured["stages"][0]["gpu_hours"] - assumed["stages"][0]["gpu_hours"])
    assert added_s == pytest.approx(sft.copy_s - sft.offload_s), "only the streamed weights take twice as long"
    assert measured["budget"]["uses"]["streaming"] > 1.8 * assumed["budget"]["uses"]["streaming"]
    assert measured["served_videos"][0]["copying"] == pytest.approx(2 * assumed["served_videos"][0]["copying"])
    assert "At 5 GB/s" in planned("--details", "--rehearsal", str(rehearsal_file))


def test_the_copies_within_a_measured_step_are_not_counted_again(rehearsal_file):
    estimate = plan.plan(recipe.load("wan-480p"), cards.get(RTX_4090))
    sft = estimate.stages[0]
    step_s = 15.0
    step = {"tflops": sft.flops / SFT_STEPS / step_s / 1e12, "offload_s": sft.offload_s / SFT_STEPS}
    step["copied_gb"] = (sft.copy_s - sft.offload_s) / SFT_STEPS * 10
    rehearsal.keep(
        Row("sft", ("wan-480p", estimate.recipe.content_sha256), RTX_4090, seconds=step_s, **step), rehearsal_file
    )
    sft_hours = planned("--rehearsal", str(rehearsal_file), "--json")["stages"][0]["gpu_hours"]
    assert sft_hours == pytest.approx(SFT_STEPS * step_s / 3600, rel=0.01)
