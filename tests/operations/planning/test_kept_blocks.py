"""One rule decides, for each kind of step, which activations stay on the GPU. The plan counts what remains."""

from __future__ import annotations

import pytest

from magicid import recipe as recipes
from magicid.errors import GpuMemoryError
from magicid.operations.planning import _fitting, plan
from magicid.operations.planning._memory import kept_blocks, stage_memory
from magicid.operations.planning.cards import CARDS
from magicid.operations.planning.costs import Costs
from magicid.operations.planning.sizes import published_sizes
from magicid.training.step_kinds import KeptBlocks, StepKind

FAST = "wan-480p-fast"
GPU_RECIPES = [name for name in recipes.shipped() if recipes.load(name).resources.worker_gpus]
FRAME, PAIR, OWN_CLIP = StepKind.FRAME, StepKind.PAIR, StepKind.OWN_CLIP


def fitted(name, gpu_gib, overrides=None):
    recipe = recipes.load(name, overrides or {})
    return _fitting.require_fit(recipe, published_sizes(recipe), gpu_gib, explicit=overrides or {})


def kept(found, kind, is_compiled=True):
    return kept_blocks(found.recipe, published_sizes(found.recipe), kind, is_compiled)


@pytest.mark.parametrize("name", GPU_RECIPES)
def test_more_memory_keeps_more_attention_first_and_never_uses_the_headroom(name):
    fits = [fitted(name, gpu_gib) for gpu_gib in (44, 52, 60, 79, 139)]
    size = published_sizes(fits[0].recipe)
    for found in fits:
        assert found.needs[_fitting.TRAINER].total <= found.gpu_gib - _fitting.HEADROOM_GIB
        assert found.recipe.content_sha256 == recipes.load(name).content_sha256
    for kind in StepKind:
        series = [kept(found, kind) for found in fits]
        assert [blocks.whole for blocks in series] == sorted(blocks.whole for blocks in series)
        assert all(blocks.attention == size.blocks for blocks in series if blocks.whole)
        assert all(kept(found, kind, False).whole <= blocks.whole for found, blocks in zip(fits, series))


def test_a_step_that_checkpoints_has_no_room_for_a_further_block():
    found = fitted(FAST, 79)
    size = published_sizes(found.recipe)
    assert 0 < kept(found, PAIR).whole < kept(found, OWN_CLIP).whole < kept(found, FRAME).whole == 40
    assert 75 < stage_memory(found.recipe, size, "hpo").total <= 76, "a block of nine frames keeps under 1 GiB"


def test_a_training_that_cannot_compile_is_planned_with_the_larger_uncompiled_activations():
    found = fitted(FAST, 79, {"trainer.zero_stage": 3})
    recomputed, _ = Costs(found.recipe, published_sizes(found.recipe)).recomputed_shares(OWN_CLIP)
    assert recomputed == 1 - kept(found, OWN_CLIP, False).whole / 40 > 1 - kept(found, OWN_CLIP).whole / 40


def test_hpo_recomputes_at_most_half_of_its_passes_within_79_gib():
    recipe = fitted(FAST, 79).recipe
    size = published_sizes(recipe)
    all_blocks, ours, none = (Costs(recipe._with_memory(training_gib=gib), size).hpo_round() for gib in (0, 76, 1e4))
    assert 0 < ours - none <= (all_blocks - none) / 2


@pytest.mark.parametrize(
    ("gpu_gib", "overrides", "expected"),
    [
        (79, {"memory.training_gib": 0}, KeptBlocks()),
        (79, {"memory.offload_activations": True}, KeptBlocks()),
        (
            79,
            {"memory.offload_activations": True, "memory.training_gib": 60},
            KeptBlocks(40, 40, skips_offloading=True),
        ),
        (79, {"memory.training_gib": 500}, KeptBlocks(40, 40, skips_offloading=True)),
        (79, {"memory.sft_checkpointing": True}, KeptBlocks(40, 40, skips_offloading=True)),
    ],
)
def test_a_user_can_only_lower_the_memory(gpu_gib, overrides, expected):
    found = fitted(FAST, gpu_gib, overrides)
    assert kept(found, FRAME) == expected
    assert found.headroom_gib >= _fitting.HEADROOM_GIB


@pytest.mark.parametrize("overrides", [{"memory.stream_for_training": 0.01}, {"resources.worker_gpus": 0.9}])
def test_copies_of_weights_and_a_shared_gpu_leave_room_for_fewer_blocks(overrides):
    assert kept(fitted(FAST, 79, overrides), OWN_CLIP).whole < kept(fitted(FAST, 79), OWN_CLIP).whole - 5


def test_only_the_steps_that_need_it_offload_and_the_plan_counts_their_copies():
    planned = plan.plan(recipes.load(FAST), CARDS["l40s"], share=None)
    assert planned.job.recipe.memory.offload_activations
    assert kept(planned.job, FRAME).skips_offloading
    assert kept(planned.job, PAIR) == KeptBlocks()
    seconds = {stage.name: stage.copy_s for stage in planned.stages}
    assert seconds["SFT"] == 0
    # Each of 30 pairs copies two clips' 40 block inputs of 14,552 tokens there and back, at 6.4 GB/s.
    assert seconds["HPO"] > 30 * 2 * 2 * (40 * 14_552 * 5120 * 2 / 6.4e9)
    assert seconds["evaluation of the adapters"] == pytest.approx(12 * 11.4 / 6.4), "the text encoder's copies"
    assert planned.served_videos()["fast"].text == pytest.approx(0.2 + 11.4 / 6.4)


@pytest.mark.parametrize("gpu_gib", [79, 139])
def test_training_without_checkpointing_never_fits_through_the_host(gpu_gib):
    found = fitted(FAST, gpu_gib, {"trainer.gradient_checkpointing": False, "memory.host_gib": 250})
    assert not found.recipe.memory.offload_activations
    assert found.host_gib < 50
    assert kept(found, PAIR).whole < 40


def test_offloaded_tensors_must_fit_the_host():
    assert fitted("wan22-5b", 22, {"memory.host_gib": 32}).recipe.memory.offload_activations
    with pytest.raises(GpuMemoryError, match=r"offloads tensors .* but there are only 12\.0"):
        fitted("wan22-5b", 22, {"memory.host_gib": 12})


def test_an_offload_that_only_adds_headroom_gives_way_to_a_small_host():
    assert fitted("wan-trial", 23.5, {"memory.host_gib": 32}).recipe.memory.offload_text_encoder
    assert not fitted("wan-trial", 23.5, {"memory.host_gib": 12}).recipe.memory.offload_text_encoder
