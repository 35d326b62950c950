"""Streamed weights give bit-equal gradients, adapters and clips, also on a GPU that is smaller than the model.

Streamed weights stay in host memory, and are copied to the GPU for each use. The settings in `STREAMED` give their
share of the transformer. The tests run tiny random models on a simulated GPU, whose memory can be limited.
"""

import gc
import math
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from diffusers import WanTransformer3DModel

from magicid.clips.steering import Steering
from magicid.errors import GpuMemoryError
from magicid.models.backbones import differences, faster, load_backbone, pipeline
from magicid.models.backbones._streaming import StreamedLinear
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.people import TokenAssignment
from magicid.models.locations import resolve
from magicid.rewards.head_colours import HeadColours
from magicid.rewards.likeness import Likeness
from magicid.rewards.recogniser import Recogniser
from magicid.training.hpo import optimize
from magicid.training.losses.base import TrainingContext
from magicid.training.objective import RoundData, build_objective
from magicid.training.own_clips import OwnClip
from magicid.training.pairs import PairTensors
from magicid.training.sft import train_sft
from magicid.videos._generation.request import VideoRequest
from magicid.videos._generation.sampler import BatchSampler
from ray_jobs.training.worker import TrainingWorker
from tests.simulated_gpu.count_memory import _adapter
from tests.simulated_gpu.device import DEVICE, allocated_bytes, set_memory_limit
from tests.simulated_gpu.inputs import LANDMARKS, TARGET_EMBEDDING, bfloat16_recipe
from tests.tiny_models import tiny_recipe, tiny_wan_folder, wan_transformer
from tests.training.random_pairs import Pairs

pytestmark = pytest.mark.usefixtures("deepspeed_on_device")

LARGE_RECIPES = ["wan-480p", "hunyuan-480p", "wan22-480p"]
STREAMED = {"memory__stream_for_training": 1, "memory__stream_for_generation": 1}
SETTINGS = {
    "sampling__shift": 3.0,  # Three steps then reach both experts.
    "sft__steps": 2,
    "hpo__steps": 1,
    "hpo__head_colour": 1,
    "trainer__zero_stage": 2,
    "memory__offload_activations": True,
    "fast__lora": "unused",
    "fast__noise_levels": [1, 0.5],
    "fast__shift": 3,
}
FACES = np.array([[0.0, 0.0, 16.0, 16.0, 0.9], [32.0, 0.0, 48.0, 16.0, 0.9]])  # two boxes with their scores


def check_streaming(backbone):
    """Make sure that a comparison really has streamed layers on one side, and none on the other."""
    memory = backbone.recipe.memory
    has_streamed_layers = any(isinstance(layer, StreamedLinear) for layer in backbone.transformer.modules())
    assert has_streamed_layers == bool(memory.stream_for_training or memory.stream_for_generation)


def train(recipe):
    """Return the gradients and adapters of masked SFT and of HPO with all its losses, for each expert."""
    worker = TrainingWorker(recipe, None, DEVICE)
    engine = worker.engine
    backbone = worker.backbone
    check_streaming(backbone)
    results = []
    accumulate = engine.accumulate

    def record_and_accumulate(gradients, weight=1.0):
        results.extend(gradients.cpu().split([math.prod(shape) for shape in engine.shapes.values()]))
        accumulate(gradients, weight)

    engine.accumulate = record_and_accumulate
    torch.manual_seed(0)
    text = backbone.model.random_text(backbone.transformer.config, 16, torch.device("cpu"))
    winner, loser = torch.randn(2, *backbone.latent_shape())
    clips = {"clip": OwnClip("clip", winner, text, np.stack([LANDMARKS] * 5))}
    pairs = Pairs(pair=PairTensors("pair", "P_dy", winner, loser, text))
    for expert in range(len(backbone.model.experts)):
        backbone.hold(expert)
        masks = {"photo": torch.rand(32, 32)}
        sft = train_sft(engine, backbone, {"photo": winner}, {"photo": text}, recipe.sft, recipe.trainer, masks=masks)
        context = TrainingContext(engine, backbone, recipe.hpo, recipe.trainer, 6.0)
        data = RoundData(
            pairs, clips, 4, lambda: (worker._likeness, TARGET_EMBEDDING), 2.0, text, HeadColours.plain_grey
        )
        hpo = optimize(context, build_objective(context, data), sft.lora_state)
        assert "likeness" in hpo.history[0]
        results += [*sft.lora_state.values(), *hpo.lora_state.values()]
    return results


def load_for_clips(recipe):
    """Return a backbone, two adapters, and a distillation LoRA that also changes a block's norms and biases."""
    backbone = load_backbone(recipe, device=DEVICE, only_clips=True)
    check_streaming(backbone)
    torch.manual_seed(0)
    *adapters, state = ({key: 0.1 * torch.randn_like(t) for key, t in _adapter(backbone).items()} for _ in range(3))
    vectors = {key: p for key, p in backbone.transformer.named_parameters() if "blocks.0" in key and p.ndim == 1}
    state |= backbone.lora_state_dict({k + differences.SUFFIX: 0.05 * torch.randn(p.shape) for k, p in vectors.items()})
    return backbone, adapters, LoraWeights.from_published(state, 4, backbone.transformer)


def generate(recipe):
    """Return a generator's clips: with changing adapters, in fast mode, and of two people after PEFT has left."""
    backbone, adapters, distillation = load_for_clips(recipe)
    backbone.load_distillation(distillation)
    clips = []
    for adapter in (adapters[0], None, adapters[1]):
        backbone.load_adapter(adapter)
        clips.append(backbone.sample(["a man"], [1]))
    clips.append(backbone.with_quality("fast").sample(["a man"], [1]))
    return [*clips, backbone.sample(["a man and a woman"], [1], people=adapters)]


def serve(recipe):
    """Return one batch's videos: steered, fast with another adapter, without an adapter, and of two people."""
    backbone, adapters, distillation = load_for_clips(recipe)
    sampler = BatchSampler(backbone, max_batch=4, distillation=distillation)
    loras = [LoraWeights.from_published(adapter, 8, backbone.transformer) for adapter in adapters]
    request = VideoRequest("a man", 5, recipe.sampling.height, recipe.sampling.width, 8, 3, 5.0, 1)
    likeness = Likeness(backbone, Recogniser.from_pretrained(resolve("world:identity"), DEVICE))
    steering = Steering(likeness, lambda _: (FACES[:1], LANDMARKS[None]), TARGET_EMBEDDING[None], 0.5)
    sampler.admit("steered", request, loras[0], steering=steering)
    sampler.admit("fast", replace(request, quality="fast"), loras[1])
    sampler.admit("base", request)
    sampler.admit("two", replace(request, people=2), *loras)
    people = sampler._rows["two"].people
    people.apart = TokenAssignment.of(np.arange(len(backbone.token_grid())) % 3, 2, DEVICE)
    people.is_due = lambda sigma: False
    samples = [sample for _ in range(3) for sample in sampler.step()]
    assert [sample.error for sample in samples] == [None] * 4
    (frames,) = sampler.decode_all([(samples[0].latents, request)])
    return [*(sample.latents.cpu() for sample in samples), torch.from_numpy(frames)]


def assert_bit_equal(actual, expected):
    assert all(tensor.isfinite().all() for tensor in expected)
    assert any(tensor.any() for tensor in expected)
    torch.testing.assert_close(actual, expected, atol=0, rtol=0)


@pytest.fixture(autouse=True)
def two_faces(monkeypatch):
    """Random weights draw no faces, so the detector of `sample(people=...)` always finds two."""
    detector = type("Detector", (), {"boxes": staticmethod(lambda picture: (FACES, None))})
    monkeypatch.setattr(pipeline, "_face_detector", lambda *_: detector)
    monkeypatch.setattr(pipeline, "resolve", Path)


@pytest.mark.parametrize("work", [train, generate, serve])
@pytest.mark.parametrize("name", LARGE_RECIPES)
def test_streaming_changes_no_result(folders, name, work):
    recipe = partial(bfloat16_recipe, folders, name, "", **SETTINGS)
    assert_bit_equal(work(recipe(**STREAMED)), work(recipe()))


@pytest.mark.parametrize("name", ["wan-480p", "hunyuan-480p"])
def test_streaming_changes_no_clip_with_the_first_block_cache(folders, name, monkeypatch):
    monkeypatch.setattr(faster, "CACHE_THRESHOLD", 10.0)  # The cache then skips every step that it may skip.

    def clip(**changes):
        backbone, adapters, _ = load_for_clips(
            bfloat16_recipe(folders, name, "", backbone__cache="first-block", **changes)
        )
        backbone.load_adapter(adapters[0])
        return [backbone.sample(["a man"], [1])]

    assert_bit_equal(clip(**STREAMED), clip())


@pytest.fixture(scope="module")
def deep_model(tmp_path_factory):
    """Return the folder of a Wan whose transformer is much larger than its activations, and that one's bytes."""
    folder = tiny_wan_folder(tmp_path_factory.mktemp("deep"))
    transformer = WanTransformer3DModel.from_config(wan_transformer(heads=8).config, num_layers=10, ffn_dim=6144)
    transformer.save_pretrained(folder / "transformer")
    return folder, sum(parameter.nbytes for parameter in transformer.parameters())


@pytest.mark.parametrize("work", [train, serve])
def test_a_gpu_that_is_smaller_than_the_model_gives_the_same_results(deep_model, work):
    folder, model_bytes = deep_model
    # Many CPUs are slow in bfloat16, and adapters on the wide feed-forward layers would rival the model's size.
    changes = {"trainer__precision": "float32", "lora__layers": "attention", "rewards__identity": "world:identity"}
    recipe = partial(tiny_recipe, "wan-480p", folder, **SETTINGS, **changes)
    expected = work(recipe())
    gc.collect()
    set_memory_limit(allocated_bytes() + 0.8 * model_bytes)
    with pytest.raises((GpuMemoryError, torch.OutOfMemoryError)):
        work(recipe())
    gc.collect()
    partly_streamed = dict.fromkeys(STREAMED, 0.85)
    assert_bit_equal(work(recipe(**partly_streamed)), expected)
