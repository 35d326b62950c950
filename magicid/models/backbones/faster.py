"""Applies diffusers' optional speed and memory optimizations to a transformer, as the recipe requests."""

from __future__ import annotations

from typing import Any

import torch
from diffusers import FirstBlockCacheConfig
from diffusers.hooks import HookRegistry
from huggingface_hub import constants
from torch import Tensor, nn

from magicid import recipe
from magicid.errors import BackboneError
from magicid.models.backbones import attention
from magicid.models.backbones.compiling import compile_function
from magicid.utils._private_names import using_private_names

ONLY_FORWARD = ("sage", "_flash")  # Prefixes of attention backends that may have no backward pass.
# This is diffusers' default, at which HunyuanVideo and Wan keep their quality (diffusers pull request 11180).
CACHE_THRESHOLD = 0.05
_QUERY_AND_KEY_NORMS = (".norm_q", ".norm_k", ".norm_added_q", ".norm_added_k")


def apply(transformer: Any, settings: recipe.Backbone, *, only_clips: bool, compiler: str | None = "") -> None:
    """Apply the recipe's `storage_dtype`, `attention` and `compile` settings to a transformer.

    `only_clips` means that the model is used for inference only. Otherwise, compilation and attention backends that may
    lack a backward pass are skipped. Call this before moving the transformer to the GPU, which may be too small for the
    unquantized weights. `compiler` replaces the default backend of `torch.compile`, and None leaves compiling to the
    caller.

    Raises:
        BackboneError: the attention backend cannot be used here.
    """
    if settings.storage_dtype:  # Store large layers in float8, and upcast each one while it runs.
        transformer.enable_layerwise_casting(storage_dtype=torch.float8_e4m3fn, compute_dtype=transformer.dtype)
    if settings.attention and (only_clips or not settings.attention.startswith(ONLY_FORWARD)):
        try:
            attention.set_backend(transformer, settings.attention)
        except (RuntimeError, ValueError, ImportError, OSError) as error:  # Its package is missing or too old.
            offline = settings.attention.endswith("_hub") and constants.HF_HUB_OFFLINE
            raise BackboneError(
                f"backbone.attention = {settings.attention!r} cannot be used here: {error}",
                "set HF_HUB_OFFLINE=0, so that it can be fetched"
                if offline
                else "install the backend's package, or leave backbone.attention empty",
            ) from error
    if settings.compile and only_clips and compiler is not None:
        compile_blocks(transformer, compiler)
    if not only_clips:
        _keep_attention_dtype(transformer)


def _keep_attention_dtype(transformer: nn.Module) -> None:
    """Make the norms of queries and keys return the dtype of their input.

    CUDA's autocast runs `RMSNorm` in float32, which would leave queries and keys in float32 while the attention values
    are in bfloat16. FlashAttention rejects that, and the other backends spend twice the memory on the rotary embedding.
    """
    for name, module in transformer.named_modules():
        if name.endswith(_QUERY_AND_KEY_NORMS):
            module.register_forward_hook(_cast_to_input_dtype)


def _cast_to_input_dtype(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    return output.to(inputs[0].dtype)


def compile_blocks(transformer: Any, backend: str = "") -> None:
    """Compile the transformer's repeated blocks lazily, on their first forward pass.

    Blocks of the same kind share the compiled code. Loading the first adapter, or one with different modules or rank,
    triggers recompilation. An adapter with the same layout is copied in place, without recompilation.

    Only `forward` is compiled, whereas diffusers' `compile_repeated_blocks` compiles the module with its hooks. The
    recipe's `backbone.cache` adds a different hook to each block, so each block would then compile separately and
    exceed the limit of recompilations.
    """
    block_classes: tuple[str, ...] = ()
    with using_private_names("diffusers", otherwise="backbone.compile is ignored"):
        block_classes = tuple(transformer._repeated_blocks)
    for block in transformer.modules():
        if type(block).__name__ in block_classes:
            block.forward = compile_function(block.forward, backend)


def begin_clip(transformer: Any, cache: str) -> None:
    """Enable or disable the step cache for the next clip, and clear any state from the previous clip.

    Args:
        cache: the recipe's `backbone.cache`. With "first-block", a sampling step always runs the first block. If that
            block's residual has barely changed, the step skips the other blocks and reuses their cached residual. An
            empty string disables the cache.
    """
    if getattr(transformer, "is_cache_enabled", False) != bool(cache):
        if cache:
            transformer.enable_cache(FirstBlockCacheConfig(threshold=CACHE_THRESHOLD))
        else:
            transformer.disable_cache()
    if cache:
        HookRegistry.check_if_exists_or_initialize(transformer).reset_stateful_hooks()
