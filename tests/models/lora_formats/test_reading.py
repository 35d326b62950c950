"""Tests that LoRA files are read under the key names of published files, and that unusable files are explained.

The expected weights come from diffusers' converters for whole checkpoints, which the importer does not use.
"""

from __future__ import annotations

import json
import logging
import pickle
import re
from pathlib import Path

import diffusers
import pytest
import safetensors.torch
import torch
from diffusers.loaders import single_file_utils

from magicid import adapters, video_models
from magicid.adapters import lora_files
from magicid.errors import AdapterError
from magicid.models import lora_formats
from magicid.models.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.models.lora_formats import fitting, parsing
from tests.tiny_models import tiny_folder, tiny_recipe

W = 24  # The width of the tiny models.
# The parameters of the authors' models: layer -> the shape of its weight.
WAN = {
    "patch_embedding": (W, 4, 1, 2, 2), "text_embedding.0": (W, 16), "text_embedding.2": (W, W),
    "time_embedding.0": (W, 32), "time_embedding.2": (W, W), "time_projection.1": (6 * W, W),
    "head.head": (16, W), "head.modulation": (1, 2, W),
    "blocks.1.ffn.0": (32, W), "blocks.1.ffn.2": (W, 32), "blocks.1.norm3": (W,), "blocks.1.modulation": (1, 6, W),
    **{f"blocks.1.{kind}_attn.{layer}": (W, W) for kind in ("self", "cross") for layer in "qkvo"},
    **{f"blocks.1.{kind}_attn.norm_{layer}": (W,) for kind in ("self", "cross") for layer in "qk"},
}  # fmt: skip
STREAM = {
    "mod.linear": (6 * W, W), "attn_qkv": (3 * W, W), "attn_proj": (W, W), "mlp.fc1": (2 * W, W), "mlp.fc2": (W, 2 * W),
    "attn_q_norm": (12,), "attn_k_norm": (12,),
}  # fmt: skip
REFINER = {
    "norm1": (W,), "norm2": (W,), "self_attn_qkv": (3 * W, W), "self_attn_proj": (W, W), "mlp.fc1": (4 * W, W),
    "mlp.fc2": (W, 4 * W), "adaLN_modulation.1": (2 * W, W),
}  # fmt: skip
HUNYUAN = {
    "img_in.proj": (W, 4, 1, 2, 2), "vector_in.in_layer": (W, 8), "vector_in.out_layer": (W, W),
    "txt_in.input_embedder": (W, 16), "txt_in.c_embedder.linear_1": (W, 16), "txt_in.c_embedder.linear_2": (W, W),
    **{f"{name}.mlp.0": (W, 256) for name in ("time_in", "guidance_in", "txt_in.t_embedder")},
    **{f"{name}.mlp.2": (W, W) for name in ("time_in", "guidance_in", "txt_in.t_embedder")},
    **{f"txt_in.individual_token_refiner.blocks.0.{layer}": shape for layer, shape in REFINER.items()},
    **{f"double_blocks.0.{stream}_{layer}": shape for stream in ("img", "txt") for layer, shape in STREAM.items()},
    "single_blocks.0.linear1": (5 * W, W), "single_blocks.0.linear2": (W, 3 * W),
    "single_blocks.0.modulation.linear": (3 * W, W), "single_blocks.0.q_norm": (12,), "single_blocks.0.k_norm": (12,),
    "final_layer.adaLN_modulation.1": (2 * W, W), "final_layer.linear": (16, W),
}  # fmt: skip
# How ComfyUI renames HunyuanVideo's layers, in this order.
COMFYUI = [
    (r"(_in|t_embedder)\.mlp\.0", r"\1.in_layer"), (r"(_in|t_embedder)\.mlp\.2", r"\1.out_layer"),
    ("linear_1", "in_layer"), ("linear_2", "out_layer"), (r"(_mod|modulation)\.linear", r"\1.lin"),
    ("_attn_(qkv|proj)", r"_attn.\1"), ("fc1", "0"), ("fc2", "2"),
    ("[._]q_norm", ".norm.query_norm.scale"), ("[._]k_norm", ".norm.key_norm.scale"),
]  # fmt: skip


@pytest.fixture(scope="module")
def recipes(tmp_path_factory):
    root = tmp_path_factory.mktemp("lora-formats")
    names = ("hunyuan-480p", "wan-480p", "wan22-480p")
    return {name: tiny_recipe(name, tiny_folder(name, root / name)) for name in names}


def write(file: Path, tensors) -> str:
    file.write_bytes(tensors if isinstance(tensors, bytes) else safetensors.torch.save(tensors))
    return str(file)


def lora(layer: str, outputs: int = W, inputs: int = W, suffixes=("lora_down.weight", "lora_up.weight")):
    return {f"{layer}.{suffixes[0]}": torch.randn(4, inputs), f"{layer}.{suffixes[1]}": torch.randn(outputs, 4)}


def extracted(layers: dict[str, tuple[int, ...]]):
    """Return a LoRA of every parameter, as extraction tools write it, and the changes of the authors' parameters."""
    torch.manual_seed(0)
    tensors = {}
    changes = {}
    for layer, shape in layers.items():
        if layer.endswith("modulation"):
            tensors[layer.replace("modulation", "diff_m")] = changes[layer] = 0.1 * torch.randn(shape)
            continue
        if len(shape) == 1 or layer in ("patch_embedding", "head.head"):
            tensors[f"{layer}.diff"] = changes[f"{layer}.weight"] = 0.1 * torch.randn(shape)
        else:
            down = 0.3 * torch.randn(4, *shape[1:])
            up = 0.3 * torch.randn(shape[0], 4, *[1] * (len(shape) - 2))
            tensors |= {f"{layer}.lora_down.weight": down, f"{layer}.lora_up.weight": up}
            tensors[f"{layer}.alpha"] = torch.tensor(1)
            changes[f"{layer}.weight"] = (up.flatten(1) @ down.flatten(1)).view(shape) / 4
        if not re.search("norm_[qk]|[qk]_norm", layer):  # Alpha does not scale a bias's difference.
            tensors[f"{layer}.diff_b"] = changes[f"{layer}.bias"] = 0.1 * torch.randn(shape[0])
    return {f"diffusion_model.{key}": tensor for key, tensor in tensors.items()}, changes


def in_comfyui_names(tensors):
    for pattern, replacement in COMFYUI:
        tensors = {re.sub(pattern, replacement, key): tensor for key, tensor in tensors.items()}
    return tensors


def hunyuan_changes(changes):
    """Convert the changes to diffusers' names. Its converter splits `linear1` only at the real model's width."""
    changes = dict(changes)
    split = {}
    for kind in ("weight", "bias"):
        rows = changes.pop(f"single_blocks.0.linear1.{kind}").split([W, W, W, 2 * W])
        for module, part in zip(("attn.to_q", "attn.to_k", "attn.to_v", "proj_mlp"), rows):
            split[f"single_transformer_blocks.0.{module}.{kind}"] = part
    return single_file_utils.convert_hunyuan_video_transformer_to_diffusers(changes) | split


@pytest.mark.parametrize(
    "case",
    [
        "wan",
        "wan with a timestep per token",
        pytest.param("wan compiled", marks=pytest.mark.slow),
        "hunyuan",
        "hunyuan comfyui",
    ],
)
@torch.no_grad()
def test_an_extracted_lora_acts_on_its_row_as_if_it_were_merged(recipes, tmp_path, case) -> None:
    is_wan = case.startswith("wan")
    recipe = recipes["wan-480p" if is_wan else "hunyuan-480p"]
    tensors, changes = extracted(WAN if is_wan else HUNYUAN)
    changes = single_file_utils.convert_wan_transformer_to_diffusers(changes) if is_wan else hunyuan_changes(changes)
    file = write(tmp_path / "fast.safetensors", in_comfyui_names(tensors) if "comfyui" in case else tensors)
    assert lora_formats.read([file], recipe).left_out == []
    ref = lora_files.add(str(tmp_path / "run"), "fast", [file], recipe)
    assert lora_files.add(str(tmp_path / "run"), "again", [ref.weights], recipe).version == ref.version

    model = video_models.get(recipe.backbone.kind)
    transformer = getattr(diffusers, model.transformer).from_pretrained(recipe.backbone.path, subfolder="transformer")
    latents = torch.randn(3, 4, 2, 4, 4)
    text = model.random_text(transformer.config, 5, torch.device("cpu"))
    inputs = {name: tensor.repeat_interleave(3, 0) for name, tensor in text.items()}
    inputs |= {"timestep": 1000 * torch.rand((3, 8) if "token" in case else 3), "hidden_states": latents}
    inputs |= model.guidance_inputs(transformer.config, 6.0, latents)
    expected = []
    for row, scale in enumerate((1.5, 0, 0.5)):
        merged = {name: transformer.get_parameter(name) + scale * change for name, change in changes.items()}
        expected.append(torch.func.functional_call(transformer, merged, (), inputs).sample[row])
    base = transformer(**inputs).sample
    assert (base[0] - expected[0]).abs().max() > 0.1

    weights = LoraWeights.from_published(adapters.load(ref.weights), 4, transformer)
    mixed = MixedLora(transformer, ".*", keep_ranks="compiled" in case)
    if "compiled" in case:  # The first pass has no differences, so the compiled code must notice them later.
        transformer.blocks[1].compile(backend="eager")
        transformer(**inputs)
    mixed.set_rows([[weights, weights.scaled(0.5)], [], [weights.scaled(0.5)]])
    torch.testing.assert_close(transformer(**inputs).sample, torch.stack(expected), atol=2e-5, rtol=0)
    mixed.set_rows([[], [], []])
    torch.testing.assert_close(transformer(**inputs).sample, base)


def test_diffusers_loads_an_adapter_that_has_differences(recipes, tmp_path) -> None:
    recipe = recipes["wan-480p"]
    ref = lora_files.add(str(tmp_path / "run"), "fast", [write(tmp_path / "f.safetensors", extracted(WAN)[0])], recipe)
    transformer = diffusers.WanTransformer3DModel.from_pretrained(recipe.backbone.path, subfolder="transformer")
    transformer.load_lora_adapter(ref.location, weight_name=adapters.WEIGHTS_NAME, adapter_name="fast")
    stored = adapters.load(ref.weights)["transformer.blocks.1.attn1.to_q.lora_B.weight"]
    assert torch.equal(transformer.blocks[1].attn1.to_q.lora_B["fast"].weight, stored)


@pytest.mark.parametrize(
    ("layer", "suffixes"),
    [
        ("blocks.1.self_attn.o", ("lora_A.default.weight", "lora_B.default.weight")),  # DiffSynth-Studio
        ("pipe.dit.blocks.1.self_attn.o", ("lora_A.default.weight", "lora_B.default.weight")),
        ("diffusion_model.blocks.1.self_attn.o", ("lora_A.weight", "lora_B.weight")),  # diffusion-pipe, ai-toolkit
        ("model.diffusion_model.blocks.1.self_attn.o", ("lora_down.weight", "lora_up.weight")),
        ("blocks.1.self_attn.o", ("lora_down.weight", "lora_up.weight")),
        ("lora_unet_blocks_1_self_attn_o", ("lora_down.weight", "lora_up.weight")),  # kohya's musubi-tuner
        ("base_model.model.blocks.1.self_attn.o", ("lora_A.weight", "lora_B.weight")),  # PEFT
        ("base_model.model.blocks.1._orig_mod.attn1.to_out.0", ("lora_A.weight", "lora_B.weight")),
        ("transformer.blocks.1.attn1.to_out.0", ("lora.down.weight", "lora.up.weight")),
        ("blocks.1.attn1.to_out.0", ("lora_A", "lora_B")),
    ],
)
def test_every_spelling_names_the_same_module(recipes, tmp_path, layer, suffixes) -> None:
    tensors = lora(layer, suffixes=suffixes)
    result = lora_formats.read([write(tmp_path / "style.safetensors", tensors)], recipes["wan-480p"])
    names = [f"transformer.blocks.1.attn1.to_out.0.lora_{half}.weight" for half in "AB"]
    torch.testing.assert_close(result.tensors, dict(zip(names, tensors.values())), atol=0, rtol=0)


@pytest.mark.parametrize("alpha_in", ["tensor", "metadata", "adapter_config.json"])
@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float8_e5m2, torch.float16, torch.bfloat16])
def test_a_small_alpha_does_not_round_the_lora_away(recipes, tmp_path, dtype, alpha_in) -> None:
    tensors = {key: (0.01 * tensor).to(dtype) for key, tensor in lora("blocks.0.self_attn.q").items()}
    down, up = (tensor.float() for tensor in tensors.values())
    alpha = 3e-5
    file = tmp_path / "adapter_model.safetensors"
    metadata = None
    if alpha_in == "tensor":
        tensors["blocks.0.self_attn.q.alpha"] = torch.tensor(alpha)
    elif alpha_in == "metadata":
        metadata = {"lora_adapter_metadata": json.dumps({"transformer.lora_alpha": alpha})}
    else:
        (tmp_path / alpha_in).write_text(json.dumps({"lora_alpha": alpha}))
    safetensors.torch.save_file(tensors, file, metadata)
    a, b = (tensor.float() for tensor in lora_formats.read([str(file)], recipes["wan-480p"]).tensors.values())
    expected = alpha / 4 * up @ down
    assert (b @ a - expected).norm() < 0.005 * expected.norm()


def test_layers_of_absent_parts_are_left_out_and_reported(recipes, tmp_path, caplog) -> None:
    image = (
        lora("blocks.0.cross_attn.k_img") | lora("img_emb.proj.1") | {"patch_embedding.diff": torch.ones(W, 9, 1, 2, 2)}
    )
    others = lora("vace_blocks.0.self_attn.q") | lora("lora_te_encoder_block_0_q")
    file = write(tmp_path / "i2v.safetensors", lora("blocks.0.self_attn.q") | image | others)
    with caplog.at_level(logging.WARNING):
        ref = lora_files.add(str(tmp_path / "run"), "style", [file], recipes["wan-480p"])
    assert set(adapters.load(ref.weights)) == {f"transformer.blocks.0.attn1.to_q.lora_{half}.weight" for half in "AB"}
    assert len(caplog.messages) == 3
    for report in (
        r"i2v.safetensors: 5 of its tensors, such as blocks.0.cross_attn.k_img.lora_down.weight, .* image-to-video",
        r"2 of its tensors, such as vace_blocks.* VACE",
        r"2 of its tensors, such as lora_te_.* text encoder",
    ):
        assert re.search(report, caplog.text)


def test_two_files_must_be_for_different_experts(recipes, tmp_path) -> None:
    recipe = recipes["wan22-480p"]
    high = lora("blocks.0.self_attn.q")
    low = lora("transformer_2.blocks.1.attn1.to_k")
    contents = {"high": high, "low": low, "both": high | low}
    files = {name: write(tmp_path / f"{name}.safetensors", tensors) for name, tensors in contents.items()}
    both = lora_formats.read([files["both"]], recipe).tensors
    modules = {key.rpartition(".lora_")[0] for key in both}
    assert modules == {"transformer.blocks.0.attn1.to_q", "transformer_2.blocks.1.attn1.to_k"}
    torch.testing.assert_close(lora_formats.read([files["high"], files["low"]], recipe).tensors, both)
    with pytest.raises(AdapterError, match="do not hold one transformer's LoRA each"):
        lora_formats.read([files["both"], files["high"]], recipe)


Q = "blocks.0.self_attn.q"
GOOD = lora(Q)
UNUSABLE = [
    (pickle.dumps({"a": 1}), "not a safetensors file but a Python pickle"),
    (b"PK\x03\x04" + bytes(40), "a ZIP archive or a PyTorch checkpoint"),
    (b"GGUF" + bytes(40), "a GGUF file"),
    (b"version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer"),
    (b"\n<!DOCTYPE html><html>", "a web page"),
    (b"any other text file", "not a safetensors file"),
    (safetensors.torch.save(GOOD)[:-9], "truncated or damaged"),
    (safetensors.torch.save(GOOD, {"lora_adapter_metadata": "[1]"}), "PEFT settings are invalid"),
    ({f"{Q}.weight": torch.ones(W, W)}, "a model's own weights, such as blocks.0.self_attn.q.weight"),
    (GOOD | {f"{Q}.dora_scale": torch.ones(W)}, "it is a DoRA"),
    (GOOD | {f"{Q}.lora_magnitude_vector": torch.ones(W)}, "it is a DoRA"),
    ({f"{Q}.alpha": torch.ones(1), f"{Q}.lokr_w1": torch.ones(2, 2)}, "it is a LoKr"),
    ({f"{Q}.hada_w1_a": torch.ones(2, 2)}, "it is a LoHa"),
    (GOOD | {f"{Q}.scale_weight": torch.ones(1)}, "scale_weight is neither a LoRA matrix"),
    (GOOD | lora(Q, suffixes=("lora_A.other.weight", "lora_B.other.weight")), "several LoRAs"),
    (GOOD | lora("blocks.0.attn1.to_q"), "under two names"),
    ({f"{Q}.lora_down.weight": torch.ones(4, W)}, "without the LoRA's up matrix"),
    (GOOD | {"proj_out.lora_B.bias": torch.ones(16)}, "without the LoRA's down and up matrix"),
    (GOOD | {f"{Q}.lora_up.weight": torch.ones(W, 3)}, "not two matrices of one rank"),
    (GOOD | {f"{Q}.lora_up.weight": torch.ones(W, 4, dtype=torch.int8)}, "quantized to torch.int8"),
    (GOOD | {f"{Q}.lora_up.weight": torch.full((W, 4), torch.nan)}, "not finite"),
    (GOOD | {f"{Q}.alpha": torch.ones(2)}, "not a single finite number"),
    (GOOD | {f"{Q}.diff_b": torch.ones(7)}, r"q.diff_b \(7,\) does not fit"),
    (GOOD | {"blocks.0.self_attn.norm_q.diff_b": torch.ones(W)}, "norm_q.diff_b .* does not fit"),
    (GOOD | lora("blocks.0.norm3"), "norm3.lora_down.weight .* does not fit"),
    (GOOD | {f"{Q}.lora_up.weight": torch.zeros(W, 4)}, "would change nothing"),
    ({"blocks.0.norm3.diff": torch.ones(W)}, "only differences of parameters"),
    (lora(Q, 1536, 1536), "the width of Wan 2.1 1.3B: blocks.0.self_attn.q.lora_down.weight"),
    (lora(Q, 3072, 3072), "the width of Wan 2.2 .*5B"),
    (GOOD | lora("blocks.39.self_attn.q"), "for a larger model: .* blocks.39"),
    (lora("transformer_2.blocks.0.attn1.to_q"), "a model with two transformers"),
    (lora("lora_unet_double_blocks_0_img_attn_proj"), "the layer names of HunyuanVideo, not Wan 2.1"),
    (lora("transformer.transformer_blocks.0.attn.to_q"), "the layer names of HunyuanVideo, not Wan 2.1"),
    (lora("lora_unet_input_blocks_1_0"), "has no layer for lora_unet_input_blocks_1_0"),
    (lora("blocks.0.cross_attn.k_img"), "has no LoRA for Wan 2.1: .* image-to-video"),
]


@pytest.mark.parametrize(("content", "cause"), UNUSABLE, ids=[cause for _, cause in UNUSABLE])
def test_an_unusable_file_is_rejected_with_its_name_and_the_cause(recipes, tmp_path, content, cause) -> None:
    with pytest.raises(AdapterError, match=f"style.safetensors .*{cause}"):
        lora_formats.read([write(tmp_path / "style.safetensors", content)], recipes["wan-480p"])


def test_a_lora_for_flux_is_not_mistaken_for_one_of_hunyuan_video() -> None:
    with torch.device("meta"):
        transformer = diffusers.HunyuanVideoTransformer3DModel(num_attention_heads=2, attention_head_dim=12)

    def fit(double: int, single: int):
        layers = [f"double_blocks.{block}.img_attn.proj" for block in range(double)]
        tensors = {key: tensor for layer in layers for key, tensor in lora(layer).items()}
        for block in range(single):
            tensors |= lora(f"single_blocks.{block}.modulation.lin", 3 * W)
        return fitting.fit(parsing.group(tensors, {}), video_models.get("hunyuan"), transformer)[0]

    assert len(fit(20, 40)) == 120
    with pytest.raises(AdapterError, match=r"the image model FLUX\.1"):
        fit(19, 38)
