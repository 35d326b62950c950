"""What a recipe may switch on to make a forward faster or smaller: each is diffusers' own, for one transformer."""

from __future__ import annotations

from typing import Any

import torch
from diffusers import FirstBlockCacheConfig
from diffusers.hooks import HookRegistry
from huggingface_hub import constants
from torch import Tensor, nn

from magicid import recipe
from magicid.errors import BackboneError

ONLY_FORWARD = ("sage", "_flash")  # attention backends of which some or all have no gradient
COMPILER = "inductor"  # backend of torch.compile
CACHE_THRESHOLD = 0.05  # diffusers' default: HunyuanVideo and Wan keep their quality there (its pull request 11180)
_QUERY_AND_KEY_NORMS = (".norm_q", ".norm_k", ".norm_added_q", ".norm_added_k")


def apply(transformer: Any, settings: recipe.Backbone, *, only_clips: bool) -> None:
    """What of `storage_dtype`, `attention` and `compile` is set; some of it only where nothing trains.

    To be called before the transformer lies on its GPU, which may be too small for the whole.

    Raises:
        BackboneError: the attention backend cannot be used here.
    """
    if settings.storage_dtype:  # the weights of the large layers; each is widened while it computes
        transformer.enable_layerwise_casting(storage_dtype=torch.float8_e4m3fn, compute_dtype=transformer.dtype)
    if settings.attention and (only_clips or not settings.attention.startswith(ONLY_FORWARD)):
        try:
            transformer.set_attention_backend(settings.attention)
        except (RuntimeError, ValueError, ImportError, OSError) as error:  # as its package is missing or too old
            offline = settings.attention.endswith("_hub") and constants.HF_HUB_OFFLINE
            raise BackboneError(
                f"backbone.attention = {settings.attention!r} cannot be used here: {error}",
                "set HF_HUB_OFFLINE=0, so that it can be fetched"
                if offline
                else "install what it needs, or leave it empty",
            ) from error
    if settings.compile and only_clips:
        compile_blocks(transformer)
    if not only_clips:
        _keep_attention_dtype(transformer)


def _keep_attention_dtype(transformer: nn.Module) -> None:
    """Make the norms of queries and keys return the dtype of their input.

    CUDA's autocast runs `RMSNorm` in float32, which would leave queries and keys in float32 beside bfloat16 values.
    FlashAttention rejects that, and the other backends spend twice the memory on the rotary embedding.
    """
    for name, module in transformer.named_modules():
        if name.endswith(_QUERY_AND_KEY_NORMS):
            module.register_forward_hook(_cast_to_input_dtype)


def _cast_to_input_dtype(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    return output.to(inputs[0].dtype)


def compile_blocks(transformer: Any) -> None:
    """Compile the repeated blocks, at the first forward that needs them.

    All blocks of a kind share what is compiled. It is made anew for the first adapter, and for one of other modules or
    another rank; an adapter like the last one is copied over it, and nothing is compiled.

    What is compiled is `forward` and not, as by diffusers' `compile_repeated_blocks`, the module with its hooks: the
    cache hangs another hook on each block, so that each would be compiled by itself, and after eight none.
    """
    for block in transformer.modules():
        if type(block).__name__ in transformer._repeated_blocks:
            block.forward = torch.compile(block.forward, backend=COMPILER)


def begin_clip(transformer: Any, cache: str) -> None:
    """Switch the cache of steps on or off, and forget what an earlier clip has left in it.

    Args:
        cache: as `backbone.cache` in a recipe. With "first-block" a step whose first block changes its input almost as
            in the step before takes the other blocks' change from there.
    """
    if transformer.is_cache_enabled != bool(cache):
        if cache:
            transformer.enable_cache(FirstBlockCacheConfig(threshold=CACHE_THRESHOLD))
        else:
            transformer.disable_cache()
    if cache:
        HookRegistry.check_if_exists_or_initialize(transformer).reset_stateful_hooks()
