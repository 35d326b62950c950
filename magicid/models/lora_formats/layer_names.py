"""Translate the layer names of third-party LoRA files into diffusers' module names.

A file names a layer as diffusers does, as the model's authors do, or as ComfyUI does. kohya's trainers replace the dots
of a name with underscores, so names are compared in that spelling. `VideoModel.comfyui` lists the layers that magicid
trains, and this module adds the layers that only other tools change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache

import torch
from torch import Tensor

from magicid.video_models.base import Layers, VideoModel

_REFINER = "txt_in.individual_token_refiner.blocks.#", "context_embedder.token_refiner.refiner_blocks.#"
# The transformer's class -> the authors' layer name -> its diffusers modules. `#` stands for a block's number.
_OTHER_LAYERS: Mapping[str, Layers] = {
    "WanTransformer3DModel": {
        "blocks.#.self_attn.norm_q": ("blocks.#.attn1.norm_q",),
        "blocks.#.self_attn.norm_k": ("blocks.#.attn1.norm_k",),
        "blocks.#.cross_attn.norm_q": ("blocks.#.attn2.norm_q",),
        "blocks.#.cross_attn.norm_k": ("blocks.#.attn2.norm_k",),
        "blocks.#.norm3": ("blocks.#.norm2",),
        "blocks.#.modulation": ("blocks.#.scale_shift_table",),
        "text_embedding.0": ("condition_embedder.text_embedder.linear_1",),
        "text_embedding.2": ("condition_embedder.text_embedder.linear_2",),
        "time_embedding.0": ("condition_embedder.time_embedder.linear_1",),
        "time_embedding.2": ("condition_embedder.time_embedder.linear_2",),
        "time_projection.1": ("condition_embedder.time_proj",),
        "patch_embedding": ("patch_embedding",),
        "head.head": ("proj_out",),
        "head.modulation": ("scale_shift_table",),
    },
    "HunyuanVideoTransformer3DModel": {
        "double_blocks.#.img_mod.linear": ("transformer_blocks.#.norm1.linear",),
        "double_blocks.#.txt_mod.linear": ("transformer_blocks.#.norm1_context.linear",),
        "double_blocks.#.img_attn_q_norm": ("transformer_blocks.#.attn.norm_q",),
        "double_blocks.#.img_attn_k_norm": ("transformer_blocks.#.attn.norm_k",),
        "double_blocks.#.txt_attn_q_norm": ("transformer_blocks.#.attn.norm_added_q",),
        "double_blocks.#.txt_attn_k_norm": ("transformer_blocks.#.attn.norm_added_k",),
        "single_blocks.#.modulation.linear": ("single_transformer_blocks.#.norm.linear",),
        "single_blocks.#.q_norm": ("single_transformer_blocks.#.attn.norm_q",),
        "single_blocks.#.k_norm": ("single_transformer_blocks.#.attn.norm_k",),
        "img_in.proj": ("x_embedder.proj",),
        "time_in.mlp.0": ("time_text_embed.timestep_embedder.linear_1",),
        "time_in.mlp.2": ("time_text_embed.timestep_embedder.linear_2",),
        "guidance_in.mlp.0": ("time_text_embed.guidance_embedder.linear_1",),
        "guidance_in.mlp.2": ("time_text_embed.guidance_embedder.linear_2",),
        "vector_in.in_layer": ("time_text_embed.text_embedder.linear_1",),
        "vector_in.out_layer": ("time_text_embed.text_embedder.linear_2",),
        "txt_in.input_embedder": ("context_embedder.proj_in",),
        "txt_in.t_embedder.mlp.0": ("context_embedder.time_text_embed.timestep_embedder.linear_1",),
        "txt_in.t_embedder.mlp.2": ("context_embedder.time_text_embed.timestep_embedder.linear_2",),
        "txt_in.c_embedder.linear_1": ("context_embedder.time_text_embed.text_embedder.linear_1",),
        "txt_in.c_embedder.linear_2": ("context_embedder.time_text_embed.text_embedder.linear_2",),
        f"{_REFINER[0]}.self_attn_qkv": tuple(f"{_REFINER[1]}.attn.to_{part}" for part in "qkv"),
        f"{_REFINER[0]}.self_attn_proj": (f"{_REFINER[1]}.attn.to_out.0",),
        f"{_REFINER[0]}.mlp.fc1": (f"{_REFINER[1]}.ff.net.0.proj",),
        f"{_REFINER[0]}.mlp.fc2": (f"{_REFINER[1]}.ff.net.2",),
        f"{_REFINER[0]}.norm1": (f"{_REFINER[1]}.norm1",),
        f"{_REFINER[0]}.norm2": (f"{_REFINER[1]}.norm2",),
        f"{_REFINER[0]}.adaLN_modulation.1": (f"{_REFINER[1]}.norm_out.linear",),
        "final_layer.adaLN_modulation.1": ("norm_out.linear",),
        "final_layer.linear": ("proj_out",),
    },
}
# ComfyUI and HunyuanVideo's authors end some names differently. Each pattern is replaced by one common ending.
_SYNONYMS = {
    r"(mlp_fc1|mlp_0|linear_1|in_layer)$": "first",
    r"(mlp_fc2|mlp_2|linear_2|out_layer)$": "second",
    r"_lin$": "_linear",
    r"norm_query_norm(_scale)?$": "q_norm",
    r"norm_key_norm(_scale)?$": "k_norm",
}
# In this layer of HunyuanVideo, the authors' rows hold the shift and then the scale. diffusers has the opposite order.
_SWAPPED_HALVES = "final_layer_adaLN_modulation_1"
_BLOCK_NUMBER = re.compile(r"(?<=blocks_)\d+")


def underscored(name: str) -> str:
    """Return a layer's name as kohya's trainers spell it."""
    return name.replace(".", "_")


def diffusers_modules(layer: str, model: VideoModel) -> tuple[str, ...]:
    """Return the diffusers modules that a layer with the authors' or ComfyUI's name consists of, in row order.

    A fused layer, such as qkv, has several modules. The result is empty if the model has no layer of that name.
    """
    spelling = _common_spelling(layer)
    number = _BLOCK_NUMBER.search(spelling)
    modules = _layers(model).get(_BLOCK_NUMBER.sub("#", spelling), ())
    return tuple(module.replace("#", number[0]) if number else module for module in modules)


def split_rows(layer: str, tensor: Tensor, heights: list[int]) -> tuple[Tensor, ...]:
    """Split a tensor whose rows are a layer's outputs among the layer's modules, which have `heights` outputs."""
    if underscored(layer) == _SWAPPED_HALVES:
        tensor = torch.roll(tensor, len(tensor) // 2, 0)
    return tensor.split(heights)


def _common_spelling(name: str) -> str:
    spelling = underscored(name)
    for pattern, ending in _SYNONYMS.items():
        spelling = re.sub(pattern, ending, spelling)
    return spelling


@cache
def _layers(model: VideoModel) -> Layers:
    trained = {
        f"{original}.#.{layer}": tuple(f"{blocks}.#.{module}" for module in modules)
        for blocks, (original, layers) in model.comfyui.items()
        for layer, modules in layers.items()
    }
    layers = {**trained, **_OTHER_LAYERS.get(model.transformer, {})}
    return {_common_spelling(name): modules for name, modules in layers.items()}
