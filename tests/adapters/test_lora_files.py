"""Tests that imported LoRA files become adapters that change the model as they do in diffusers."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor, nn
from typer.testing import CliRunner

from magicid import adapters, recipe, video_models
from magicid.adapters import comfyui, lora_files
from magicid.cli import app
from magicid.errors import AdapterError
from magicid.models.backbones import base_sha256, load_backbone
from magicid.operations.deletion import sweep
from magicid.videos._generation.adapter_loading import load_adapter
from magicid.videos._generation.sampler import BatchSampler
from serve.catalog import Catalog
from serve.records.tenants import Tenant
from serve.schema import VideoRequest
from tests.damage import damage
from tests.models.backbones.plain_diffusers import PROMPTS, SEEDS, plain_call, plain_pipeline
from tests.models.backbones.random_loras import published_lora
from tests.serve.sampler_steps import finish
from tests.tiny_models import tiny_folder, tiny_recipe

RECIPES = ["hunyuan-480p", "wan-480p", "wan22-480p"]


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("lora-files")
    return {name: tiny_folder(name, root / name) for name in (*RECIPES, "wan22-5b")}


def write(file: Path, tensors: dict[str, Tensor], **settings: Any) -> str:
    """Write a LoRA file as diffusers does, with PEFT's settings in its metadata."""
    metadata = {"lora_adapter_metadata": json.dumps({f"transformer.{key}": value for key, value in settings.items()})}
    file.write_bytes(safetensors.torch.save(tensors, metadata=metadata if settings else None))
    return str(file)


def changes(tensors: dict[str, Tensor], scale: float = 1.0) -> dict[str, Tensor]:
    """Return each module's weight update."""
    return {
        key.replace(".lora_A.weight", ""): scale * tensors[key.replace("_A.", "_B.")] @ tensors[key]
        for key in tensors
        if ".lora_A." in key
    }


def published(ref: adapters.AdapterRef) -> dict[str, Tensor]:
    manifest = adapters.verify(ref.location)
    return changes(adapters.load(ref.weights), manifest["alpha"] / manifest["rank"])


@pytest.mark.parametrize("name", RECIPES[:2])
def test_a_file_of_several_ranks_and_alphas_acts_as_in_diffusers(
    folders: dict[str, Path], tmp_path: Path, name: str
) -> None:
    recipe = tiny_recipe(name, folders[name])
    state = published_lora(recipe, rank=4)
    module = min(changes(state)).removeprefix("transformer.")
    for half, rows in (("A", slice(0, 2)), ("B", (slice(None), slice(0, 2)))):
        key = f"transformer.{module}.lora_{half}.weight"
        state[key] = state[key][rows].clone()
    modules = sorted(key.removeprefix("transformer.") for key in changes(state))
    patterns = {"rank_pattern": {module: 2}, "alpha_pattern": {module: 6}}
    file = write(tmp_path / "style.safetensors", state, r=4, lora_alpha=8, target_modules=modules, **patterns)
    ref = lora_files.add(str(tmp_path / "run"), "style", [file], recipe, owner="team-a")
    manifest = adapters.verify(ref.location, base_sha256(recipe))
    assert (manifest["owner"], manifest["identity_id"], manifest["rank"]) == ("team-a", "style", 4)
    pipeline = plain_pipeline(recipe)
    plain = plain_call(pipeline, recipe)
    clips = []
    for source in (file, ref.weights):
        pipeline.load_lora_weights(source)
        clips.append(plain_call(pipeline, recipe))
        pipeline.unload_lora_weights()
    torch.testing.assert_close(clips[1], clips[0], atol=1e-5, rtol=0)
    assert (clips[0] - plain).abs().max() > 1e-2


@pytest.mark.parametrize("name", [*RECIPES[:2], "wan22-5b"])
def test_a_lora_of_all_layers_with_biases_acts_in_a_batch_as_in_diffusers(
    folders: dict[str, Path], tmp_path: Path, name: str
) -> None:
    """Few-step LoRAs that were extracted from full models have this form."""
    recipe = tiny_recipe(name, folders[name])
    pipeline = plain_pipeline(recipe)
    random = torch.Generator().manual_seed(0)
    state = {}
    for module, layer in pipeline.transformer.named_modules():
        if isinstance(layer, nn.Linear):
            shapes = {
                "A.weight": (2, layer.in_features),
                "B.weight": (layer.out_features, 2),
                "B.bias": (layer.out_features,),
            }
            for half, shape in shapes.items():
                state[f"transformer.{module}.lora_{half}"] = 0.1 * torch.randn(shape, generator=random)
    modules = sorted(key.removeprefix("transformer.") for key in changes(state))
    file = write(tmp_path / "fast.safetensors", state, r=2, lora_alpha=3, target_modules=modules, lora_bias=True)
    plain = plain_call(pipeline, recipe)
    pipeline.load_lora_weights(file, adapter_name="fast")
    pipeline.set_adapters(["fast"], [0.5])
    expected = plain_call(pipeline, recipe)

    ref = lora_files.add(str(tmp_path / "run"), "fast", [file], recipe)
    backbone = load_backbone(recipe)
    lora = load_adapter(ref.location, backbone.base_sha256, backbone.transformer)
    assert lora.biases.keys() == lora.tensors.keys() == set(modules)
    sampler = BatchSampler(backbone, max_batch=3)
    sampling = recipe.sampling
    numbers = {key: getattr(sampling, key) for key in ("frames", "height", "width", "fps", "steps", "guidance_scale")}
    requests = [VideoRequest(prompt, **numbers, seed=seed, lora_scale=0.5) for prompt, seed in zip(PROMPTS, SEEDS)]
    for others in ([], [None]):  # one adapter for all rows, then a mixed batch
        for number, request in enumerate(requests):
            sampler.admit(str(number), request, lora)
        for _ in others:
            sampler.admit("base", requests[0])
        result = finish(sampler)
        torch.testing.assert_close(torch.cat([result["0"], result["1"]]), expected, atol=1e-5, rtol=0)
    torch.testing.assert_close(result["base"], plain[:1], atol=1e-5, rtol=0)
    assert (plain - expected).abs().max() > 1e-2

    again = plain_pipeline(recipe)
    again.load_lora_weights(ref.weights, adapter_name="fast")
    again.set_adapters(["fast"], [0.5])
    torch.testing.assert_close(plain_call(again, recipe), expected, atol=1e-5, rtol=0)


def kohya(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Rename ComfyUI's tensors to the names that kohya's trainers use."""
    named = {}
    for key, tensor in tensors.items():
        layer, dot, half = key.removeprefix("diffusion_model.").partition(".lora_")
        layer, dot, half = (layer, dot, half) if dot else (layer.removesuffix(".alpha"), ".alpha", "")
        named["lora_unet_" + layer.replace(".", "_") + dot + half] = tensor
    return named


def peft(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Rename ComfyUI's down and up matrices to PEFT's A and B, and fold alpha into B."""
    return {
        key.replace("lora_down", "lora_A").replace("lora_up", "lora_B"): tensor
        * (tensors[key.replace("lora_up.weight", "alpha")] / tensor.shape[1] if "lora_up" in key else 1)
        for key, tensor in tensors.items()
        if not key.endswith(".alpha")
    }


@pytest.mark.parametrize("names", [dict, kohya, peft])
@pytest.mark.parametrize("layers", ["attention", "all"])
@pytest.mark.parametrize("name", RECIPES[:2])
def test_a_comfyui_export_can_be_imported_again(
    folders: dict[str, Path], tmp_path: Path, name: str, layers: str, names: Callable[..., dict[str, Tensor]]
) -> None:
    recipe = tiny_recipe(name, folders[name], lora__layers=layers)
    state = published_lora(recipe, rank=4)
    exported = safetensors.torch.load(comfyui.to_bytes(state, 4, 8, "v1"))
    file = write(tmp_path / "comfyui.safetensors", names(exported))
    ref = lora_files.add(str(tmp_path / "run"), "style", [file], recipe)
    expected = {key: tensor if ".lora_A." in key else 8 / 4 * tensor for key, tensor in state.items()}
    torch.testing.assert_close(adapters.load(ref.weights), expected)
    torch.testing.assert_close(comfyui.restore(names(exported), video_models.get(recipe.backbone.kind)), expected)


def test_a_file_for_wan_21_acts_in_both_experts_of_wan_22(folders: dict[str, Path], tmp_path: Path) -> None:
    recipe = tiny_recipe("wan22-480p", folders["wan22-480p"])
    run = str(tmp_path / "run")
    files = [
        write(tmp_path / f"{seed}.safetensors", published_lora(tiny_recipe("wan-480p", folders["wan-480p"]), seed=seed))
        for seed in (0, 1)
    ]
    high, low = (changes(safetensors.torch.load(Path(file).read_bytes())) for file in files)

    def expert_updates(expert: str, result: dict[str, Tensor]) -> dict[str, Tensor]:
        return {key.replace(expert, "transformer", 1): value for key, value in result.items() if f"{expert}." in key}

    for given, second in ((files[:1], high), (files, low)):
        result = published(lora_files.add(run, "style", given, recipe))
        assert len(result) == 2 * len(high)
        for part, expected in (("transformer", high), ("transformer_2", second)):
            assert expert_updates(part, result).keys() == expected.keys()
            assert all(torch.equal(expert_updates(part, result)[key], expected[key]) for key in expected)


def test_the_command_publishes_for_the_recipe_that_it_is_given(tmp_path: Path) -> None:
    shipped = recipe.load("face-world")
    file = write(tmp_path / "ink.safetensors", published_lora(shipped))
    run = str(tmp_path / "run")
    added = CliRunner().invoke(app, ["adapters", "add", run, "ink", file, "--recipe", "face-world", "--owner", "*"])
    (ref,) = adapters.list_versions(run, "ink")
    assert added.stdout == f"ink@{ref.version} was published in {run}\n"
    result = Catalog(run, "face-world", base_sha256(shipped))
    tenant = Tenant("team-a", False, weight=1, max_open=1, requests_per_minute=1, grants=frozenset())
    assert result.resolve("face-world:ink", tenant, draw=0).location == ref.location
    refused = CliRunner().invoke(
        app, ["adapters", "add", run, "ink", __file__, "--recipe", "face-world", "--owner", "*"]
    )
    assert refused.exit_code == 2
    assert "safetensors" in refused.output
    without_consent = CliRunner().invoke(
        app, ["adapters", "add", run, "ada", file, "--recipe", "face-world", "--consent", "ask her"]
    )
    assert (without_consent.exit_code, adapters.list_versions(run, "ada")) == (2, [])
    assert "--consent 'ask her' is no consent" in without_consent.stderr


def test_invalid_requests_are_rejected_and_nothing_is_published(folders: dict[str, Path], tmp_path: Path) -> None:
    recipe = tiny_recipe("wan-480p", folders["wan-480p"])
    run = str(tmp_path / "run")
    state = published_lora(recipe)
    with pytest.raises(AdapterError, match="there is no LoRA in it"):
        lora_files.add(run, "style", [write(tmp_path / "empty.safetensors", {})], recipe)
    good = write(tmp_path / "good.safetensors", state)
    with pytest.raises(AdapterError, match="not an identity's id"):
        lora_files.add(run, "../style", [good], recipe)
    with pytest.raises(AdapterError, match="cannot take 2 files"):
        lora_files.add(run, "style", [good, good], recipe)
    assert adapters.list_identities(run) == []
    lora_files.add(run, "style", [good], recipe, owner="team-a")
    with pytest.raises(AdapterError, match="already exists and belongs to 'team-a'"):
        lora_files.add(run, "style", [good], recipe, owner="team-b")
    sweep.delete(run, "style")
    with pytest.raises(AdapterError, match="style was deleted from"):
        lora_files.add(run, "style", [good], recipe, owner="team-a")


def test_a_damaged_version_cannot_be_imported_under_a_new_hash(folders, tmp_path):
    recipe = tiny_recipe("wan-480p", folders["wan-480p"])
    run = str(tmp_path / "run")
    version = lora_files.add(run, "style", [write(tmp_path / "good.safetensors", published_lora(recipe))], recipe)
    damage(version.weights)
    with pytest.raises(AdapterError, match="differs from the manifest"):
        lora_files.add(run, "copy", [version.weights], recipe)
