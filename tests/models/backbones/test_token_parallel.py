"""A pass whose tokens are split over two or four processes gives the velocity and the gradients of one process."""

from __future__ import annotations

import copy
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from magicid import recipe, video_models
from magicid.errors import BackboneError
from magicid.models.backbones import faster, offload
from magicid.models.backbones.experts import Experts
from magicid.models.backbones.mixed_lora import MixedLora
from magicid.models.backbones.people import TokenAssignment, separate_attention
from magicid.models.backbones.shared_reading import move_together
from magicid.models.backbones.token_parallel import TokenGroup, split_tokens
from magicid.operations.planning.splitting import gpu_counts, why_not_split
from tests.models.backbones.split_lora import random_lora
from tests.ranks import on_ranks
from tests.tiny_models import ROUNDING, tiny_folder, tiny_recipe, wan_transformer

ROWS = 3
DTYPES = [torch.bfloat16, torch.float32, torch.float8_e4m3fn, torch.bfloat16, torch.float16]


def velocity(model, grid=(3, 3, 3), *, timestep=500.0, first_frame=False, text=16):
    """Run one pass on `grid` tokens. Two ranks hold 14 and 13 of the default 27."""
    device = next(model.parameters()).device
    (frames, rows, columns) = grid
    timesteps = timestep + torch.arange(ROWS)
    if first_frame:
        timesteps = timesteps[:, None] * (torch.arange(frames * rows * columns) >= rows * columns)
    return model(
        hidden_states=torch.randn(ROWS, 4, frames, 2 * rows, 2 * columns).to(device),
        timestep=timesteps.to(device),
        encoder_hidden_states=torch.randn(ROWS, text, 16).to(device),
    ).sample


@torch.inference_mode()
def mixed_batch(model, grid=(3, 3, 3), **options):
    """The rows are a standard video, a fast one, and one of two people."""
    first = random_lora(model)
    second = random_lora(model)
    fast = random_lora(model, extracted=True)
    owners = np.random.default_rng(0).integers(3, size=np.prod(grid))
    apart = TokenAssignment.of(owners, 2, next(model.parameters()).device)
    mixed = MixedLora(model, ".*", text_layers=video_models.get("wan").text_layers)
    mixed.set_rows([[first], [second, fast], [first, second]], [None, None, apart.shares])
    with separate_attention(model, [None, None, apart]):
        return velocity(model, grid, **options)


@torch.no_grad()
def compiled(model):
    for block in model.blocks:  # `fullgraph` fails if an exchange breaks the block's graph.
        block.forward = torch.compile(block.forward, backend="eager", fullgraph=True)
    return torch.cat([velocity(model, grid).flatten() for grid in ((3, 3, 3), (2, 3, 3))])


def float8(model):
    faster.apply(model, recipe.load("wan-480p", {"backbone.storage_dtype": "float8"}).backbone, only_clips=True)
    return mixed_batch(model)


def gradients(model, *, save_memory=False, **options):
    if save_memory:
        model.enable_gradient_checkpointing()
    with offload.saved_activations(recipe.load("wan-480p", {"memory.offload_activations": save_memory})):
        predicted = velocity(model, **options)
    predicted.flatten().cumsum(0).square().mean().backward()  # Like the face-identity loss, this couples the tokens.
    return nn.utils.parameters_to_vector(parameter.grad.contiguous() for parameter in model.parameters())


CASES = {
    "even tokens": partial(mixed_batch, grid=(2, 3, 3)),
    "uneven tokens": mixed_batch,
    "a rank without tokens": partial(mixed_batch, grid=(1, 1, 1), first_frame=True),
    "as many own tokens as text tokens": partial(mixed_batch, text=14),
    "a timestep per token": partial(mixed_batch, first_frame=True),
    "expert for high noise": partial(mixed_batch, timestep=900.0),
    "expert for low noise": mixed_batch,
    "compiled": compiled,
    "float8": float8,
    "gradients": gradients,
    "gradients with a timestep per token": partial(gradients, first_frame=True),
    "gradients with checkpointing and offloading": partial(gradients, save_memory=True),
}
ON_FOUR_RANKS = {
    **{name: case for name, case in CASES.items() if name != "compiled"},  # 27 tokens are split into 7, 7, 7 and 6
    "even tokens": partial(mixed_batch, grid=(2, 2, 3)),
    "as many own tokens as text tokens": partial(mixed_batch, text=7),
    "gradients of 5, 5, 4 and 4 tokens": partial(gradients, grid=(2, 3, 3)),
    "gradients of 3, 2, 2 and 2 tokens": partial(gradients, grid=(1, 3, 3)),
}


def rejection(call):
    with pytest.raises(BackboneError) as caught:
        call()
    return str(caught.value)


def compare(device, cases, heads=2):
    """Return each case's result on this rank of the group, and in one process."""
    results = {}
    for name, case in cases.items():
        torch.manual_seed(0)
        alone = wan_transformer(heads)
        if name.startswith("expert"):
            alone = Experts({"transformer": alone, "transformer_2": wan_transformer(heads)}, 0.875)
        split = copy.deepcopy(alone.to(device))
        split_tokens(split)
        with torch.random.fork_rng([]):
            expected = case(alone)
        results[name] = case(split), expected
        if name.startswith("gradients"):
            dist.all_reduce(results[name][0])
    return results


def readers(device):
    """Return each weight's dtype and the rank that read it, counted from 1."""
    group = TokenGroup.of()
    model = torch.nn.ParameterList(torch.full((2, 3), group.rank + 1.0).to(dtype) for dtype in DTYPES)
    move_together(model, device, group)
    return [(weight.dtype, weight.float().unique().item()) for weight in model]


def run_cases(device):
    results = compare(device, CASES) | {"readers": readers(device)}
    model = wan_transformer().to(device)
    model.set_attention_backend("_native_math")
    split_tokens(model)
    results["backend"] = model.blocks[0].attn1.processor._attention_backend
    model.blocks[1].ffn.register_forward_pre_hook(lambda _, inputs: results.update(tokens=inputs[0].shape[1]))
    velocity(model)
    faster.begin_clip(model, "first-block")
    results["cache"] = rejection(partial(velocity, model))
    results["heads"] = rejection(partial(split_tokens, model.from_config(model.config, num_attention_heads=3)))
    return results


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return on_ranks(run_cases, tmp_path_factory.mktemp("ranks"))


@pytest.mark.slow
@pytest.mark.two_gpus
@pytest.mark.parametrize("case", CASES)
def test_two_ranks_compute_the_result_of_one_process(ranks, case):
    (first, expected), (second, _) = (results[case] for results in ranks)
    assert torch.equal(first, second)
    assert (first - expected).abs().max() < ROUNDING * expected.abs().max()


@pytest.mark.slow
@pytest.mark.two_gpus
def test_four_ranks_with_two_heads_each_compute_the_result_of_one_process(tmp_path):
    first, *others = on_ranks(compare, tmp_path, ON_FOUR_RANKS, 8, ranks=4)
    for case in ON_FOUR_RANKS:
        actual, expected = first[case]
        assert all(torch.equal(actual, results[case][0]) for results in others), case
        assert (actual - expected).abs().max() < ROUNDING * expected.abs().max(), case


@pytest.mark.slow
def test_each_rank_computes_only_its_tokens_with_the_chosen_attention_backend(ranks):
    assert [(each["tokens"], each["backend"]) for each in ranks] == [(14, "_native_math"), (13, "_native_math")]


@pytest.mark.slow
@pytest.mark.two_gpus
def test_every_weight_is_read_by_one_rank_and_keeps_its_dtype(ranks):
    assert [each["readers"] for each in ranks] == [list(zip(DTYPES, [1, 1, 1, 2, 2]))] * 2


@pytest.mark.slow
def test_every_rank_rejects_the_step_cache_and_indivisible_heads(ranks):
    for results in ranks:
        assert "leave backbone.cache empty" in results["cache"]
        assert "3 attention heads cannot be divided among 2 GPUs" in results["heads"]


@pytest.mark.parametrize(
    ("name", "counts", "reason"),
    [
        ("wan-480p", [1, 2, 4, 5, 8], "40 attention heads"),
        ("wan22-480p", [1, 2, 4, 5, 8], "40 attention heads"),
        ("wan22-5b", [1, 2, 3, 4, 6, 8], "24 attention heads"),
        ("hunyuan-480p", [1], "only the Wan models"),
    ],
)
def test_gpu_counts_are_known_without_weights(name, counts, reason):
    settings = recipe.load(name)
    assert gpu_counts(settings, 8) == counts
    assert why_not_split(settings, counts[-1]) == ""
    assert reason in why_not_split(settings, 7)


def test_gpu_counts_follow_a_local_folder(tmp_path):
    assert gpu_counts(tiny_recipe("wan-480p", tiny_folder("wan-480p", tmp_path)), 8) == [1, 2]
