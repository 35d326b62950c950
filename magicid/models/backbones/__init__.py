"""Loads a recipe's video model as a `PipelineBackbone`, and samples from it with adapters, on one or several GPUs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from magicid.models.locations import base_sha256, resolve_video_model
from magicid.recipe import Recipe
from magicid.video_models import check_folder

if TYPE_CHECKING:
    import torch

    from magicid.models.backbones.pipeline import PipelineBackbone

__all__ = ["PARTS", "base_sha256", "load_backbone"]

PARTS = ("transformer", "vae", "text")


def load_backbone(
    recipe: Recipe,
    *,
    parts: tuple[str, ...] = PARTS,
    device: str | torch.device = "cpu",
    dtype: torch.dtype | None = None,
    expert: int | None = None,
    only_clips: bool = False,
    compiler: str | None = "",
) -> PipelineBackbone:
    """Load parts of the recipe's video model. From an object store, only these parts' weights are downloaded.

    Args:
        parts: any of `transformer`, `vae` and `text` (all text encoders and tokenizers). Training needs only the
            transformer, because latents and text embeddings are read from storage.
        dtype: the dtype of the weights. None uses the recipe's `backbone.dtype`.
        expert: for a model with several transformers, the index of the only one to load. None loads all of them.
        only_clips: whether the model is used for inference only, in which case the recipe's `backbone.compile` and
            `backbone.cache` apply, and `memory.stream_for_generation` instead of `memory.stream_for_training`.
        compiler: the `torch.compile` backend that `backbone.compile` uses. Empty means `inductor`. With None, the
            caller compiles the blocks.

    Raises:
        BackboneError: the folder is missing, holds another pipeline class or unreadable weights, or its compression
            ratios do not fit the recipe's frames, height and width.
    """
    folder = resolve_video_model(recipe)
    unknown = set(parts) - set(PARTS)
    if unknown or not parts:
        raise ValueError(f"parts must be some of {PARTS}, not {parts}")
    check_folder(folder, recipe.backbone.kind)
    from magicid.models.backbones.pipeline import PipelineBackbone

    return PipelineBackbone(
        recipe, folder, parts=parts, device=device, dtype=dtype, expert=expert, only_clips=only_clips, compiler=compiler
    )
