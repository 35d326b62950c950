"""Videos that join and leave a shared batch equal those from separate runs and from the plain pipeline.

`BatchSampler` denoises several videos at once, each as a row with its own LoRA adapters. `admit` adds a video under a
key, and `step` advances all rows and returns those that ended. `finish` steps until the batch is empty, and returns the
latents by key.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from magicid.adapters import WEIGHTS_NAME, to_bytes
from magicid.errors import AdapterError, BackboneError, GenerationError
from magicid.models.backbones import compiling, load_backbone, pipeline
from magicid.models.backbones.mixed_lora import LoraWeights
from magicid.models.backbones.people import PeopleNotFound
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.videos._generation.sampler import BatchFull, BatchSampler, Sample
from serve.schema import VideoRequest
from tests.models.backbones.fake_faces import RecordingSteering
from tests.models.backbones.plain_diffusers import PROMPTS, SEEDS, plain_call, plain_pipeline
from tests.models.backbones.random_loras import trained_lora
from tests.serve.sampler_steps import Detector, finish
from tests.tiny_models import DEVICE, ROUNDING, tiny_folder, tiny_recipe

pytestmark = pytest.mark.slow

# 5 frames of height 32 and width 48 at 8 fps, with 3 steps, guidance scale 6 and seed 7.
REQUEST = VideoRequest("a man jumps", 5, 32, 48, 8, 3, 6.0, 7)
LARGE = replace(REQUEST, prompt="snow", frames=9, height=48, seed=8)
# name -> (recipe, its changes): embedded guidance, embedded and true guidance, true guidance alone
KINDS: dict[str, tuple[str, dict[str, Any]]] = {
    "hunyuan": ("hunyuan-480p", {}),
    "hunyuan with true guidance": ("hunyuan-480p", {"sampling__true_cfg_scale": 3.0}),
    "wan": ("wan-480p", {}),
    "two experts": ("wan22-480p", {}),
}


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("sampler")
    return {name: tiny_folder(name, root / name) for name in ("hunyuan-480p", "wan-480p", "wan22-480p")}


class Model:
    """A tiny backbone, and three adapters of ranks 2, 4 and 8 with their published tensors."""

    def __init__(self, name: str, folder: Path, changes: dict[str, Any]) -> None:
        self.name = name
        self.folder = folder
        self.recipe = tiny_recipe(name, folder, **changes)
        self.states = [trained_lora(self.recipe, seed=rank, rank=rank)[1] for rank in (2, 4, 8)]
        self.backbone = load_backbone(self.recipe, device=DEVICE)
        self.loras = [
            LoraWeights.from_published(state, self.recipe.lora.alpha, self.backbone.transformer)
            for state in self.states
        ]
        self._single = self.sampler(max_batch=1)

    def sampler(self, max_batch: int = 8) -> BatchSampler:
        return BatchSampler(load_backbone(self.recipe, device=DEVICE), max_batch=max_batch)

    def alone(self, request: VideoRequest, lora: LoraWeights | None) -> Tensor:
        self._single.admit("only", request, lora)
        return finish(self._single)["only"]

    def plain(self, request: VideoRequest, state: dict[str, Tensor] | None) -> tuple[PipelineBackbone, Tensor]:
        """Generate the request with the plain backbone's `load_adapter` and `sample`; return it and the latents."""
        numbers = {key: getattr(request, key) for key in ("frames", "height", "width", "steps", "guidance_scale")}
        if request.negative_prompt is not None:  # else the recipe's own
            numbers["negative_prompt"] = request.negative_prompt
        backbone = self.backbone.with_sampling(**numbers)
        if state is not None:
            state = {key: tensor * request.lora_scale if ".lora_B." in key else tensor for key, tensor in state.items()}
        backbone.load_adapter(state)
        return backbone, backbone.sample([request.prompt], [request.seed])


@pytest.fixture(scope="module", params=list(KINDS))
def model(request: pytest.FixtureRequest, folders: dict[str, Path]) -> Model:
    name, changes = KINDS[request.param]
    return Model(name, folders[name], changes)


@pytest.fixture(scope="module")
def hunyuan(folders: dict[str, Path]) -> Model:
    return Model("hunyuan-480p", folders["hunyuan-480p"], {})


def mixture(model: Model) -> list[tuple[VideoRequest, int | None]]:
    """Return requests that differ in every parameter, each with its adapter's index or None for the base model."""
    return [
        (REQUEST, 0),
        (replace(REQUEST, prompt="a woman talks", steps=5, guidance_scale=2.0, seed=1, negative_prompt="beach"), 2),
        (replace(REQUEST, prompt="a person nods in the kitchen", steps=2, seed=2, guidance_scale=1.0), None),
        (LARGE, 1),
        (replace(LARGE, steps=4, seed=5, lora_scale=0.5), 2),
        (replace(REQUEST, seed=9, lora_scale=1.5), 1),
    ]


@pytest.mark.gpu
def test_a_mixed_batch_equals_separate_runs_and_the_plain_pipeline(model: Model) -> None:
    sampler = model.sampler()
    cases = mixture(model)
    loras = [None if number is None else model.loras[number] for _, number in cases]
    waiting = {f"video {row}": (request, loras[row]) for row, (request, _) in enumerate(cases)}
    results: dict[str, Tensor] = {}
    for keys in (["video 0", "video 1"], ["video 2", "video 3"], ["video 4"], ["video 5"]):  # each one step later
        for key in keys:
            sampler.admit(key, *waiting[key])
        results |= {sample.key: sample.latents for sample in sampler.step() if sample.latents is not None}
    assert "video 2" in results  # It has two steps, so it finished before the others.
    assert "video 1" in sampler.progress()
    results |= finish(sampler)
    for row, (request, number) in enumerate(cases):
        latents = results[f"video {row}"]
        torch.testing.assert_close(latents, model.alone(request, loras[row]), atol=ROUNDING, rtol=0)
        _, plain = model.plain(request, None if number is None else model.states[number])
        assert latents.shape == plain.shape
        torch.testing.assert_close(latents, plain, atol=ROUNDING, rtol=0)


@pytest.mark.gpu
def test_a_steered_video_matches_the_pipeline_and_does_not_affect_others(model: Model) -> None:
    sampler = model.sampler()
    other = replace(REQUEST, seed=8)
    sampler.admit("steered", REQUEST, steering=RecordingSteering(0.5))
    sampler.admit("other", other)
    results = finish(sampler)
    backbone, plain = model.plain(other, None)
    torch.testing.assert_close(results["other"], plain, atol=ROUNDING, rtol=0)
    steered = backbone.sample([REQUEST.prompt], [REQUEST.seed], steering=[RecordingSteering(0.5)])
    torch.testing.assert_close(results["steered"], steered, atol=ROUNDING, rtol=0)


@pytest.mark.gpu
def test_several_adapters_on_one_video_match_diffusers(model: Model, tmp_path: Path) -> None:
    reference = plain_pipeline(model.recipe)
    sampling = model.recipe.sampling
    weights = {0: 0.7, 2: 1.3, 1: 0.0}  # number of the adapter -> its strength
    for number in weights:
        folder = tmp_path / str(number)
        folder.mkdir()
        rank = (2, 4, 8)[number]
        (folder / WEIGHTS_NAME).write_bytes(to_bytes(model.states[number], rank, model.recipe.lora.alpha))
        reference.load_lora_weights(str(folder), adapter_name=f"lora {number}")
        if len(model.backbone.model.experts) > 1:
            second = {"weight_name": WEIGHTS_NAME, "prefix": "transformer_2", "adapter_name": f"lora {number}"}
            reference.transformer_2.load_lora_adapter(str(folder), **second)
    reference.set_adapters([f"lora {number}" for number in weights], list(weights.values()))
    numbers = {name: getattr(sampling, name) for name in ("frames", "height", "width", "fps", "steps")}
    requests = [
        VideoRequest(prompt, **numbers, guidance_scale=sampling.guidance_scale, seed=seed, lora_scale=weights[0])
        for prompt, seed in zip(PROMPTS, SEEDS, strict=True)
    ]
    sampler = model.sampler()
    (first, *further) = weights
    added = [model.loras[number].scaled(weights[number]) for number in further]
    sampler.admit("both", requests[0], model.loras[first], *added)
    sampler.admit("one", requests[0], model.loras[first])
    sampler.admit("none", requests[0], None)
    sampler.step()
    sampler.admit("both later", requests[1], model.loras[first], *added)
    results = finish(sampler)
    expected = plain_call(reference, model.recipe).to(DEVICE)
    torch.testing.assert_close(results["both"], expected[:1], atol=ROUNDING, rtol=0)
    torch.testing.assert_close(results["both later"], expected[1:], atol=ROUNDING, rtol=0)
    torch.testing.assert_close(results["one"], model.alone(requests[0], model.loras[first]), atol=ROUNDING, rtol=0)
    assert (results["both"] - results["one"]).abs().max() > 1e-2
    assert (results["one"] - results["none"]).abs().max() > 1e-2


@pytest.mark.parametrize(("compiler", "default"), [("eager", "unused"), ("", "eager")])
def test_switching_identities_does_not_recompile(hunyuan, monkeypatch, compiler, default):
    """The `eager` backend traces and guards like every other backend, but needs no slow code generation."""
    torch._dynamo.reset()
    sampler = hunyuan.sampler()
    monkeypatch.setattr(compiling, "COMPILER", default)
    recipe = hunyuan.recipe.with_overrides({"backbone.compile": True})
    backbone = load_backbone(recipe, device=DEVICE, only_clips=True, compiler=compiler)
    compiled = BatchSampler(backbone, max_batch=8)
    torch._dynamo.utils.counters.clear()
    traced = []
    for key, lora in (("rank 8", hunyuan.loras[2]), ("rank 4", hunyuan.loras[1]), ("rank 2", hunyuan.loras[0])):
        for variant in (sampler, compiled):
            variant.admit(key, REQUEST, lora)
        torch.testing.assert_close(finish(compiled)[key], finish(sampler)[key], atol=ROUNDING, rtol=0)
        traced.append(torch._dynamo.utils.counters["stats"]["unique_graphs"])
    assert traced[0] > 0
    assert traced == [traced[0]] * 3
    for variant in (sampler, compiled):
        variant.admit("base", REQUEST, None)
    torch.testing.assert_close(finish(compiled)["base"], finish(sampler)["base"], atol=ROUNDING, rtol=0)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == traced[0]


def test_a_finished_video_is_decoded_as_the_backbone_does(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    sampler.admit("a", LARGE, hunyuan.loras[0])
    latents = finish(sampler)["a"]
    frames = sampler.decode_all([(latents, LARGE)])[0]
    backbone, plain = hunyuan.plain(LARGE, hunyuan.states[0])
    assert frames.shape == (9, 48, 48, 3)
    assert np.abs(frames.astype(int) - backbone.decode(plain)[0]).max() <= 1
    with pytest.raises(GenerationError, match=r"not \(5, 32, 48, 3\)"):
        sampler.decode_all([(latents, REQUEST)])


def test_decoding_together_equals_decoding_separately(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    requests = [REQUEST, LARGE, replace(REQUEST, seed=1), replace(REQUEST, seed=2)]
    for number, request in enumerate(requests):
        sampler.admit(str(number), request, None)
    latents = finish(sampler)
    together = sampler.decode_all([(latents[str(number)], request) for number, request in enumerate(requests)])
    for number, request in enumerate(requests):
        alone = sampler.decode_all([(latents[str(number)], request)])[0]
        assert np.abs(together[number].astype(int) - alone).max() <= 1
    assert np.abs(together[0].astype(int) - together[2]).max() > 1


def test_progress_counts_steps(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    assert sampler.step() == []
    sampler.admit("three", REQUEST, None)
    sampler.admit("four", replace(REQUEST, steps=4), None)
    assert sampler.progress() == {"three": 0, "four": 0}
    assert sampler.step() == []
    assert sampler.progress() == {"three": 33, "four": 25}
    assert sampler.step() == []
    assert sampler.progress() == {"three": 66, "four": 50}
    assert [sample.key for sample in sampler.step()] == ["three"]
    assert sampler.progress() == {"four": 75}
    assert [sample.key for sample in sampler.step()] == ["four"]
    assert sampler.progress() == {}


def test_a_dropped_video_is_never_returned_and_the_others_do_not_notice(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    for key, lora in zip("abc", hunyuan.loras):
        sampler.admit(key, REQUEST, lora)
    sampler.step()
    sampler.drop("b")
    sampler.drop("absent")
    assert set(sampler.progress()) == {"a", "c"}
    results = finish(sampler)
    assert set(results) == {"a", "c"}
    for key, lora in (("a", hunyuan.loras[0]), ("c", hunyuan.loras[2])):
        torch.testing.assert_close(results[key], hunyuan.alone(REQUEST, lora), atol=ROUNDING, rtol=0)


def test_a_video_dropped_during_its_last_step_is_not_returned(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    sampler.admit("a", replace(REQUEST, steps=1), None)
    sampler.admit("b", replace(REQUEST, steps=1), None)
    hook = sampler._backbone.transformer.register_forward_pre_hook(lambda *_: sampler.drop("a"))
    assert [sample.key for sample in sampler.step()] == ["b"]
    hook.remove()
    assert sampler.progress() == {}


def test_non_finite_values_fail_only_their_row(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    good = hunyuan.loras[0]
    huge = LoraWeights({name: (a * 1e30, b * 1e30) for name, (a, b) in good.tensors.items()}, good.scale)
    sampler.admit("bad", REQUEST, huge)
    sampler.admit("good", REQUEST, good)
    (failed,) = sampler.step()
    assert failed == Sample("bad", error=failed.error)
    assert isinstance(failed.error, GenerationError)
    assert "bad became NaN or infinite at step 1 of 3" in str(failed.error)
    assert REQUEST.prompt not in str(failed.error)
    sampler.admit("later", replace(REQUEST, seed=3), None)  # takes the broken adapter's place in the buffers
    results = finish(sampler)
    torch.testing.assert_close(results["good"], hunyuan.alone(REQUEST, good), atol=ROUNDING, rtol=0)
    torch.testing.assert_close(results["later"], hunyuan.alone(replace(REQUEST, seed=3), None), atol=ROUNDING, rtol=0)


def test_a_batch_that_runs_out_of_memory_continues_row_by_row(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    sampler.admit("a", REQUEST, hunyuan.loras[0])
    sampler.admit("b", replace(REQUEST, seed=2), hunyuan.loras[1])
    sampler.admit("large", LARGE, None)

    def limit(module: torch.nn.Module, args: tuple[Any, ...], inputs: dict[str, Tensor]) -> None:
        if inputs["hidden_states"].numel() > 4 * 2 * 4 * 6:  # the latents of one REQUEST
            raise torch.OutOfMemoryError("tried to allocate too much")

    sampler._backbone.transformer.register_forward_pre_hook(limit, with_kwargs=True)
    (failed,) = sampler.step()
    assert failed.key == "large"
    assert "large does not fit into memory" in str(failed.error)
    results = finish(sampler)
    torch.testing.assert_close(results["a"], hunyuan.alone(REQUEST, hunyuan.loras[0]), atol=ROUNDING, rtol=0)
    expected = hunyuan.alone(replace(REQUEST, seed=2), hunyuan.loras[1])
    torch.testing.assert_close(results["b"], expected, atol=ROUNDING, rtol=0)


@pytest.mark.process_timing
def test_videos_join_from_other_threads_while_the_batch_runs(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    results = {}
    requests = {str(number): replace(REQUEST, seed=number, prompt=f"a man jumps {number}") for number in range(8)}
    with ThreadPoolExecutor(4) as pool:
        joins = [
            pool.submit(sampler.admit, key, request, hunyuan.loras[int(key) % 3]) for key, request in requests.items()
        ]
        while not all(join.done() for join in joins):
            results |= {sample.key: sample.latents for sample in sampler.step()}
        for join in joins:
            join.result()
    results |= finish(sampler)
    assert set(results) == set(requests)
    for key in ("0", "7"):
        expected = hunyuan.alone(requests[key], hunyuan.loras[int(key) % 3])
        torch.testing.assert_close(results[key], expected, atol=ROUNDING, rtol=0)


def test_an_invalid_video_is_rejected_and_the_batch_continues(hunyuan: Model) -> None:
    sampler = hunyuan.sampler(max_batch=2)
    sampler.admit("a", REQUEST, None)
    with pytest.raises(GenerationError, match="a is in the batch already"):
        sampler.admit("a", REQUEST, None)
    with pytest.raises(BackboneError, match=r"sampling\.frames = 6"):
        sampler.admit("b", replace(REQUEST, frames=6), None)
    with pytest.raises(BackboneError, match=r"sampling\.width = 40"):
        sampler.admit("b", replace(REQUEST, width=40), None)
    foreign = LoraWeights({"elsewhere": (torch.zeros(2, 24), torch.zeros(24, 2))}, 1.0)
    with pytest.raises(AdapterError, match="elsewhere"):
        sampler.admit("b", REQUEST, foreign)
    sampler.admit("b", REQUEST, None)
    with pytest.raises(BatchFull, match="the batch of 2 is full"):
        sampler.admit("c", REQUEST, None)
    results = finish(sampler)
    torch.testing.assert_close(results["a"], results["b"], atol=1e-6, rtol=0)
    torch.testing.assert_close(results["a"], hunyuan.plain(REQUEST, None)[1], atol=ROUNDING, rtol=0)


def test_prompt_embeddings_are_not_cached(hunyuan: Model) -> None:
    sampler = hunyuan.sampler()
    for number in range(3):
        sampler.admit(str(number), replace(REQUEST, prompt=f"a man {number}"), None)
    finish(sampler)
    assert sampler._backbone._texts == {}
    assert sampler._backbone.recipe == hunyuan.recipe


# ---- several people ------------------------------------------------------------------------------------------------


def test_a_video_of_two_people_is_a_row_of_the_batch(model: Model, monkeypatch: pytest.MonkeyPatch) -> None:
    detector = Detector(2)
    monkeypatch.setattr(pipeline, "_face_detector", lambda folder, size, threshold: detector)
    monkeypatch.setattr(pipeline, "resolve", Path)
    both = replace(REQUEST, width=96, height=64, people=2, steps=4)
    alone = replace(both, people=0, seed=3)
    sampler = model.sampler()
    sampler.admit("both", both, model.loras[0], model.loras[1])
    sampler.admit("alone", alone, model.loras[2])
    results = finish(sampler)
    torch.testing.assert_close(results["alone"], model.alone(alone, model.loras[2]), atol=ROUNDING, rtol=0)
    backbone, _ = model.plain(alone, None)
    ranks = [len(next(iter(lora.tensors.values()))[0]) for lora in model.loras[:2]]
    assert ranks == [2, 4]
    expected = backbone.sample([both.prompt], [both.seed], people=model.states[:2])
    torch.testing.assert_close(results["both"], expected, atol=ROUNDING, rtol=0)

    detector.count = 1
    sampler.admit("both", both, model.loras[0], model.loras[1])
    sampler.admit("alone", alone, model.loras[2])
    samples = {sample.key: sample for _ in range(4) for sample in sampler.step()}
    assert isinstance(samples["both"].error, PeopleNotFound)
    torch.testing.assert_close(samples["alone"].latents, results["alone"], atol=ROUNDING, rtol=0)

    def too_large(latents: torch.Tensor) -> np.ndarray:
        raise torch.OutOfMemoryError("tried to allocate too much")

    monkeypatch.setattr(sampler._backbone, "decode", too_large)
    sampler.admit("both", both, model.loras[0], model.loras[1])
    (failed,) = [sample for _ in range(4) for sample in sampler.step()]
    assert "video both does not fit into memory" in str(failed.error), "the replica survives"


def test_a_compiled_model_gives_the_same_latents(hunyuan: Model, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_face_detector", lambda folder, size, threshold: Detector(2))
    monkeypatch.setattr(pipeline, "resolve", Path)
    monkeypatch.setattr(compiling, "COMPILER", "eager")
    both = replace(REQUEST, width=96, height=64, people=2, steps=3)
    compiled = load_backbone(hunyuan.recipe.with_overrides({"backbone.compile": True}), device=DEVICE, only_clips=True)
    results = []
    for sampler in (hunyuan.sampler(), BatchSampler(compiled, max_batch=2)):
        for request in (replace(both, people=0), both):
            sampler.admit("one", request, *hunyuan.loras[:2])
            results.append(finish(sampler)["one"])
    for plain, actual in zip(results[:2], results[2:]):
        torch.testing.assert_close(actual, plain, atol=ROUNDING, rtol=0)
