"""The plan counts the host's time for a pass wherever it exceeds the GPU's."""

from dataclasses import replace

import pytest

from magicid import recipe as recipes
from magicid.operations.planning import plan, rehearsal
from magicid.operations.planning._memory import kept_blocks
from magicid.operations.planning.cards import CARDS
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.rehearsal_rows import Row
from magicid.operations.planning.scaling import speedup
from magicid.operations.planning.sizes import sizes
from magicid.operations.planning.video_time import video_time
from magicid.training.step_kinds import StepKind

RECIPE = recipes.load("wan-480p-fast")
ENDLESS_SPEED = 1e30  # FLOPs per second
# The host's assumed seconds for a pass through Wan 14B's 40 blocks.
FORWARD_S = 0.13
TRAINING_S = 0.50
CHECKPOINTED_S = 0.93


def stages_of(planned):
    return {stage.name: stage for stage in planned.stages}


def test_an_endlessly_fast_gpu_takes_the_hosts_time():
    planned = plan.plan(RECIPE, CARDS["h200"])
    stages = stages_of(planned)
    checkpointed_share = 1 - kept_blocks(planned.job.recipe, sizes(RECIPE), StepKind.PAIR, True).whole / 40
    seconds = {name: stage.transformer_seconds(ENDLESS_SPEED) for name, stage in stages.items()}
    assert seconds["SFT"] == pytest.approx(1000 * (FORWARD_S + TRAINING_S))
    single_clips = 150 * (3 * FORWARD_S + TRAINING_S)
    pairs = 30 * 2 * (FORWARD_S + TRAINING_S + checkpointed_share * (CHECKPOINTED_S - TRAINING_S))
    assert 0 < checkpointed_share < 0.5
    assert seconds["HPO"] == pytest.approx(single_clips + pairs)
    assert seconds["evaluation of the adapters"] == pytest.approx(12 * 4 * FORWARD_S)
    assert video_time(Costs(RECIPE, sizes(RECIPE)), "fast", ENDLESS_SPEED).transformer == pytest.approx(4 * FORWARD_S)


@pytest.mark.parametrize("gpu", ["h100", "rtx4090"])
def test_a_host_that_keeps_up_adds_nothing(gpu):
    planned = plan.plan(RECIPE, CARDS[gpu], share=None)
    for stage in planned.stages:
        assert stage.hours(planned.speed) == replace(stage, host_work=()).hours(planned.speed), stage.name


def test_gradient_checkpointing_makes_an_h100_wait_in_sft():
    planned = plan.plan(RECIPE.with_overrides({"memory.training_gib": 0}))
    sft = stages_of(planned)["SFT"]
    assert sft.transformer_seconds(planned.speed) == pytest.approx(1000 * (FORWARD_S + CHECKPOINTED_S))


def test_only_the_single_frames_of_a_mixed_sft_wait():
    planned = plan.plan(RECIPE.with_overrides({"sft.pictures": 0.5, "sft.masked": False}), CARDS["b200"], share=None)
    sft = stages_of(planned)["SFT"]
    on_clips_s = sft.split_flops / planned.speed
    assert sft.transformer_seconds(planned.speed) == pytest.approx(on_clips_s + 500 * TRAINING_S)


def test_a_token_group_does_not_shorten_the_hosts_work_on_hpos_single_clips():
    recipe = RECIPE.with_overrides(
        {"repository.frames": 61, "memory.training_gib": 0}
    )  # Its pairs keep eight GPUs busy.
    planned = plan.plan(recipe)
    hpo = stages_of(planned)["HPO"]
    costs = Costs(recipe, sizes(recipe))
    pairs_s = (hpo.flops - 150 * costs.own_clip_loss()) / planned.speed / speedup(8)
    assert 3600 * hpo.wall_hours(planned.speed, 8) == pytest.approx(pairs_s + 150 * (3 * FORWARD_S + CHECKPOINTED_S))


def test_further_gpus_do_not_shorten_the_hosts_work_on_a_video():
    planned = plan.plan(RECIPE.with_overrides({"sampling.frames": 9}))
    one, eight = (planned.served_videos(gpus)["fast"].transformer for gpus in (1, 8))
    assert one > eight == pytest.approx(4 * FORWARD_S)


@pytest.mark.parametrize(
    ("part", "timed"), [("sft", "SFT"), ("hpo", "HPO"), ("transformer", "evaluation of the adapters")]
)
def test_a_rehearsal_that_beats_the_assumed_host_replaces_its_time_in_that_stage(part, timed):
    planned = plan.plan(RECIPE)
    speed = 100 * planned.speed
    name = (RECIPE.name, planned.job.recipe.content_sha256)
    row = Row(part, name, "NVIDIA H100 80GB HBM3", seconds=0.01, measured_s=0.01, tflops=speed / 1e12)
    measured = rehearsal.with_measurements(planned, [row])
    stages = stages_of(measured)
    assert stages[timed].transformer_seconds(measured.speed) == pytest.approx(stages[timed].flops / speed)
    untimed = "HPO" if timed == "SFT" else "SFT"
    assert stages[untimed].host_work == stages_of(planned)[untimed].host_work
