"""A full-size video model with random weights, for measuring time and memory."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import diffusers
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from magicid.models.backbones.loading import DTYPES, part_dtypes
from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.operations.planning.costs import Sizes
from magicid.recipe import Recipe

_MATRICES_PER_SHAPE = 4  # An attention layer's four projections stay different.


class RandomBackbone(PipelineBackbone):
    """A video model with random weights, created directly on its device without reading any file.

    It has no text encoders.

    Args:
        sizes: the configurations of the transformer and the VAE.
        parts: the parts that get weights: `transformer`, `vae` or both. Any other part has only a configuration.
        only_clips: whether the model is used only for sampling, which permits speed-ups that training cannot use.
        compiler: see `load_backbone`.
    """

    def __init__(
        self,
        recipe: Recipe,
        sizes: Sizes,
        *,
        parts: tuple[str, ...],
        device: torch.device,
        only_clips: bool = False,
        compiler: str | None = "",
    ) -> None:
        self.recipe = recipe
        self.folder = Path()
        self.parts = parts
        self.only_clips = only_clips
        self.device = device
        self.dtype = DTYPES[recipe.backbone.dtype]
        self.base_sha256 = ""
        self._texts = {}
        self._unmerged = {}
        dtypes = part_dtypes(self.model, self.dtype)
        self.pipeline = SimpleNamespace(
            **dict.fromkeys(self.model.experts[1:]),
            transformer=self._create("transformer", self.model.transformer, sizes.transformer, self.dtype),
            vae=self._create("vae", self.model.vae, sizes.vae, dtypes.get("vae", self.dtype)),
        )
        self.model.prepare(self.pipeline)
        if recipe.backbone.tile_vae:
            self.pipeline.vae.enable_tiling()
        if "transformer" in parts:
            self._prepare_transformer(self.pipeline.transformer, compiler)
            nn.Module.to(self.pipeline.transformer, device)

    def _create(self, part: str, name: str, configuration: Mapping[str, Any], dtype: torch.dtype) -> nn.Module:
        cls = getattr(diffusers, name)
        default_dtype = torch.get_default_dtype()
        # A GPU that needs float8 or streaming may be too small for the whole transformer.
        saves_memory = self.recipe.backbone.storage_dtype or self._streamed_share
        starts_on_host = part == "transformer" and saves_memory and self.device.type != "cpu"
        device = "cpu" if starts_on_host else self.device
        torch.set_default_dtype(dtype)
        try:
            with (
                torch.device(device if part in self.parts else "meta"),
                _sharing_matrices() if starts_on_host else nullcontext(),
            ):
                module: nn.Module = cls.from_config(dict(configuration))
        finally:
            torch.set_default_dtype(default_dtype)
        for key, parameter in module.named_parameters():  # as `from_pretrained` does
            if set(key.split(".")) & set(getattr(cls, "_keep_in_fp32_modules", None) or ()):
                parameter.data = parameter.data.float()
        return module.eval().requires_grad_(False)


@contextmanager
def _sharing_matrices() -> Iterator[None]:
    """Make new linear layers share a few matrices of each shape, because the host may be too small for all of them.

    Each layer gets its own copy when it is cast to float8, streamed or moved to the GPU.
    """
    by_shape: defaultdict[torch.Size, deque[Tensor]] = defaultdict(deque)

    def share(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if isinstance(module, nn.Linear) and name == "weight":
            matrices = by_shape[parameter.shape]
            if len(matrices) == _MATRICES_PER_SHAPE:
                parameter.data = matrices.popleft()
            matrices.append(parameter.data)

    with register_module_parameter_registration_hook(share):
        yield
