"""Tests weight streaming, which keeps a share of the transformer's matrices in host memory until each use.

The tests cover which matrices are streamed, and that a saved model holds them instead of their placeholders.
tests/simulated_gpu compares the results. `folders` holds tiny random pipelines, and `only_clips` loads one for
generation instead of training. `hold(1)` loads the weights of Wan 2.2's second transformer (expert) over the first's.
"""

import itertools
from pathlib import Path

import diffusers
import pytest
import torch

from magicid import recipe as recipes
from magicid import storage
from magicid.errors import RecipeError
from magicid.models.backbones import load_backbone
from magicid.models.backbones._streaming import StreamedLinear, stream_weights
from magicid.operations.planning.scaling import group_sizes
from magicid.operations.planning.sizes import published_sizes
from magicid.utils import _paging
from tests.tiny_models import DEVICE, tiny_recipe

TRAINING, GENERATION = "memory.stream_for_training", "memory.stream_for_generation"


def streamed_bytes(transformer):
    return sum(layer.host_weight.nbytes for layer in transformer.modules() if isinstance(layer, StreamedLinear))


@pytest.mark.parametrize("name", ["wan-trial", "wan22-5b", "wan-480p", "hunyuan-480p"])
def test_the_published_models_stream_the_share_that_the_plan_counts_on(name):
    size = published_sizes(recipes.load(name))

    def streamed_share(requested):
        with torch.device("meta"):
            transformer = getattr(diffusers, size.model.transformer).from_config(dict(size.transformer))
        total = sum(parameter.nbytes for parameter in transformer.parameters())
        stream_weights(transformer, requested, torch.device("meta"))
        return streamed_bytes(transformer) / total

    assert 0.3 <= streamed_share(0.3) < 0.31
    assert size.model.streamable <= streamed_share(1) < size.model.streamable + 0.01


@pytest.mark.parametrize("only_clips", [False, True])
def test_trainers_and_generators_each_have_their_own_setting(folders, only_clips):
    recipe = tiny_recipe("wan-480p", folders["wan-480p"]).with_overrides({GENERATION: 1})
    assert (
        bool(streamed_bytes(load_backbone(recipe, parts=("transformer",), only_clips=only_clips).transformer))
        == only_clips
    )


def is_mapped_from_a_model_file(tensor):
    lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if line.endswith(".safetensors")]
    ranges = (line.split()[0].split("-") for line in lines)
    return any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in ranges)


def test_streamed_matrices_are_not_pages_of_the_models_files(folders):
    transformer = load_backbone(tiny_recipe("wan-480p", folders["wan-480p"]), parts=("transformer",)).transformer
    layer = transformer.blocks[-1].attn1.to_q
    assert is_mapped_from_a_model_file(layer.weight)
    stream_weights(transformer, 1, torch.device("cpu"))
    assert not is_mapped_from_a_model_file(layer.host_weight)


@pytest.mark.parametrize(("faults_per_pass", "warnings"), [([900] * 8, 1), ([900, 900, 0] * 3, 0), ([2] * 8, 0)])
def test_only_lasting_swapping_gets_a_warning(monkeypatch, caplog, faults_per_pass, warnings):
    readings = itertools.accumulate(added for faults in faults_per_pass for added in (0, faults))
    monkeypatch.setattr(_paging, "_major_page_faults", lambda: next(readings))
    _paging._warn_once.cache_clear()
    layer = torch.nn.Linear(4, 4)
    stream_weights(torch.nn.ModuleDict({"blocks": torch.nn.ModuleList([layer])}), 1, torch.device("cpu"))
    for _ in faults_per_pass:
        layer(torch.ones(4))
    assert caplog.text.count("streamed weights are read from swap") == warnings


@pytest.mark.gpu
def test_a_saved_model_holds_the_matrices_of_the_expert_in_memory(folders):
    folder = folders["wan22-480p"]
    first_file = str(folder / "transformer/diffusion_pytorch_model.safetensors")
    first_sha256 = storage.sha256_stream(first_file)
    recipe = tiny_recipe("wan22-480p", folder, memory__stream_for_training=1)
    backbone = load_backbone(recipe, parts=("transformer",), device=DEVICE, expert=0)
    backbone.hold(1)
    saved = {name: tensor.cpu() for name, tensor in backbone.transformer.state_dict().items()}
    second = diffusers.WanTransformer3DModel.from_pretrained(folder / "transformer_2")
    torch.testing.assert_close(saved, dict(second.state_dict()), atol=0, rtol=0)
    assert storage.sha256_stream(first_file) == first_sha256, "some overwritten weights were mapped from this file"


def test_adapters_that_the_cpu_merges_give_the_same_clips(folders):
    def clips(share):
        recipe = tiny_recipe("wan-480p", folders["wan-480p"], memory__stream_for_generation=share)
        backbone = load_backbone(recipe, only_clips=True)
        torch.manual_seed(0)
        layer = "transformer.blocks.1.attn1.to_v"
        adapter = {f"{layer}.lora_A.weight": torch.randn(4, 24), f"{layer}.lora_B.weight": torch.randn(24, 4)}
        for state in (adapter, None):
            backbone.load_adapter(state)
            yield backbone.sample(["a man"], [1])

    with_adapter, without = clips(0)
    assert not torch.equal(with_adapter, without)
    torch.testing.assert_close(list(clips(1)), [with_adapter, without], atol=0, rtol=0)


@pytest.mark.parametrize(
    ("key", "other", "value"),
    [
        (TRAINING, "backbone.storage_dtype", "float8"),
        (TRAINING, "trainer.zero_stage", 3),
        (TRAINING, "trainer.gradient_checkpointing", False),
        (GENERATION, "backbone.storage_dtype", "float8"),
        (GENERATION, "backbone.compile", True),
    ],
)
def test_a_conflicting_setting_is_rejected_with_the_recipe(key, other, value):
    with pytest.raises(RecipeError, match=f"{key} cannot be combined with {other}"):
        recipes.load("wan-480p", {key: 0.5, other: value})


def test_a_streaming_trainer_forms_no_token_group():
    plain = recipes.load("wan-480p")
    streaming = plain.with_overrides({TRAINING: 0.5})
    assert (group_sizes(plain, "hpo", 4), group_sizes(streaming, "hpo", 4)) == ([4, 2], [])
