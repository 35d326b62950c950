"""Loads parts of a video model's diffusers pipeline, swaps its experts, and derives latent sizes from its config."""

from __future__ import annotations

import copy
import inspect
from pathlib import Path
from typing import Any, Self

import diffusers
import safetensors
import torch
import transformers
from torch import Tensor, nn

from magicid import video_models
from magicid.errors import BackboneError
from magicid.models import prepared
from magicid.models.backbones import faster, offload
from magicid.models.backbones._streaming import real_weights, stream_weights
from magicid.models.backbones.base import TextEmbeddings
from magicid.models.backbones.compiling import BlockCompiler
from magicid.models.backbones.experts import Experts
from magicid.models.backbones.regions import Grid
from magicid.models.contents import LocalContents
from magicid.models.locations import base_sha256
from magicid.models.tokenizers import as_written
from magicid.recipe import STANDARD, Quality, Recipe
from magicid.video_models.base import VideoModel

DTYPES = {name: getattr(torch, name) for name in ("float32", "bfloat16", "float16")}


class LoadedPipeline:
    """Loads parts of a video model's diffusers pipeline, and provides its components and latent sizes.

    Attributes:
        expert: the index of the expert in memory, or None if all experts are loaded. Experts are the separate
            transformers that some models use for high and low noise levels.
        boundary: the noise level (0..1) at and above which the first expert is used.
        only_clips: whether the model is used for inference only, which enables `backbone.compile` and `backbone.cache`.
            `memory.stream_for_generation` then applies instead of `memory.stream_for_training`.
        quality: the mode in which this backbone samples. `with_quality` returns a backbone for the other mode.
    """

    expert: int | None = 0
    boundary: float = 0.0
    only_clips: bool = False
    quality: Quality = STANDARD
    _transformer_name: str = "transformer"  # The pipeline attribute whose weights `hold` replaces.
    _experts: Experts | None = None

    def __init__(
        self,
        recipe: Recipe,
        folder: Path,
        *,
        parts: tuple[str, ...],
        device: str | torch.device,
        dtype: torch.dtype | None = None,
        expert: int | None = None,
        only_clips: bool = False,
        compiler: str | None = "",
    ) -> None:
        self.recipe = recipe
        self.folder = folder
        self.parts = parts
        self.only_clips = only_clips
        self.device = torch.device(device)
        self._compiler = compiler
        self.dtype = dtype or DTYPES[recipe.backbone.dtype]
        self.base_sha256 = base_sha256(recipe)
        self.boundary = self.model.boundary(video_models.read_index(folder))
        self.expert = expert if len(self.model.experts) > 1 else 0
        self._transformer_name = self.model.experts[self.expert or 0]
        self.pipeline = self._load()
        if self.expert is None and "transformer" in parts:
            self._experts = Experts({name: getattr(self.pipeline, name) for name in self.model.experts}, self.boundary)
        self._texts: dict[str, TextEmbeddings] = {}
        self._unmerged: dict[Any, Tensor] = {}  # The base weights from before the active adapter was merged.
        self._check_sizes()

    @property
    def model(self) -> VideoModel:
        """The model-specific definition from `magicid.video_models`."""
        return video_models.get(self.recipe.backbone.kind)

    @property
    def transformer(self) -> Any:
        """The denoising transformer. If several experts are loaded, this is an `Experts` module that wraps them."""
        return self._require(self._transformer_name) if self._experts is None else self._experts

    @property
    def _contents(self) -> LocalContents:
        return LocalContents(self.folder, self.recipe.backbone.path)

    def _load(self) -> Any:
        """Load the pipeline. Parts that were not requested are set to None and are not read from disk."""
        absent: dict[str, None] = {"vae": None} if "vae" not in self.parts else {}
        wanted = self.model.experts if self.expert is None else self.model.experts[self.expert : self.expert + 1]
        absent.update(
            dict.fromkeys(name for name in self.model.experts if "transformer" not in self.parts or name not in wanted)
        )
        if "text" not in self.parts:
            absent.update(dict.fromkeys(self.model.text_parts))
        diffusers.utils.logging.disable_progress_bar()
        transformers.utils.logging.disable_progress_bar()
        dtypes = part_dtypes(self.model, self.dtype)
        try:
            copies = {
                name: module
                for name in (*self.model.experts, "vae", *self.model.text_parts)
                if name not in absent
                and (module := prepared.load_part(self._contents, name, dtypes.get(name, self.dtype))) is not None
            }
            pipeline = self.model.load_pipeline(
                self.folder, dtype=dtypes, use_safetensors=True, local_files_only=True, **absent, **copies
            )
            for name in self.model.text_parts:
                if name.startswith("tokenizer") and name not in absent:
                    setattr(pipeline, name, as_written(getattr(pipeline, name), self.folder / name))
        except (OSError, ValueError, KeyError, RuntimeError, TypeError) as error:
            raise BackboneError(
                f"cannot load the {self.model.pipeline} in {self.folder}: {error}", "download the model again"
            ) from error
        pipeline.set_progress_bar_config(disable=True)
        for component in pipeline.components.values():
            if isinstance(component, nn.Module):
                component.eval().requires_grad_(False)
        self._prepare(pipeline)
        return pipeline

    def _prepare(self, pipeline: Any) -> None:
        """Apply the recipe's speed and memory settings to a loaded pipeline, and move it to the device."""
        self.model.prepare(pipeline)
        if self.recipe.backbone.tile_vae and pipeline.vae is not None:
            pipeline.vae.enable_tiling()
        for transformer in self._transformers(pipeline):
            self._prepare_transformer(transformer, self._compiler)
        offload.move_to_device(pipeline, self.recipe, self.device)

    def _prepare_transformer(self, transformer: Any, compiler: str | None = "") -> None:
        """Apply the recipe's speed and memory settings to a transformer that has not been moved to the device."""
        faster.apply(transformer, self.recipe.backbone, only_clips=self.only_clips, compiler=compiler)
        stream_weights(transformer, self._streamed_share, self.device)

    def compile_blocks(self, compiler: BlockCompiler) -> None:
        """Run the blocks of all loaded experts through a compiler. This is for inference only."""
        compiler.compile_for_inference(self._transformers(self.pipeline))

    @property
    def _streamed_share(self) -> float:
        return self.recipe.memory._streamed_share(trains=not self.only_clips)

    def _transformers(self, pipeline: Any) -> list[Any]:
        """Return the pipeline's transformers that are loaded."""
        transformers = (getattr(pipeline, name, None) for name in self.model.experts)
        return [transformer for transformer in transformers if transformer is not None]

    def _require(self, part: str) -> Any:
        """Return a pipeline component by name. Raises BackboneError if it was not loaded."""
        component = getattr(self.pipeline, part)
        if component is None:
            raise BackboneError(
                f"the backbone was loaded without its {part}", "add the part to load_backbone(parts=...)"
            )
        return component

    def hold(self, expert: int) -> None:
        """Switch the transformer in memory to another expert by loading that expert's weights into it.

        Experts are the separate transformers that some models use for high and low noise levels. The adapters are
        unchanged.

        Raises:
            BackboneError: the expert's files are incomplete. `self.expert` is then None until a later call succeeds.
        """
        if expert == self.expert:
            return
        self.expert = None
        with real_weights([self.transformer]):
            self._overwrite_weights(self.model.experts[expert])
        self.expert = expert

    def _overwrite_weights(self, part: str) -> None:
        weights = {
            name.replace(".base_layer.", "."): parameter
            for name, parameter in self.transformer.named_parameters()
            if ".lora_" not in name
        }
        missing = set(weights)
        for file in prepared.weight_files(self._contents, part, self.dtype, weights):
            with safetensors.safe_open(file, framework="pt") as tensors:
                for name in tensors.keys():  # noqa: SIM118 -- the file handle is not iterable
                    tensor = tensors.get_tensor(name)
                    if weights[name].element_size() == 1:  # `_load` also rounds twice on the way to float8.
                        tensor = tensor.to(self.dtype)
                    weights[name].data.copy_(tensor)
                    missing.discard(name)
        if missing:
            raise BackboneError(f"{self.folder / part} lacks {min(missing)}", "download the model again")

    @property
    def noise_range(self) -> tuple[float, float]:
        """The range of noise levels (0..1) that the expert in memory handles."""
        if len(self.model.experts) == 1:
            return 0.0, 1.0
        return (self.boundary, 1.0) if self.expert == 0 else (0.0, self.boundary)

    def _config(self, part: str) -> Any:
        """Return the configuration of the transformer or the VAE, even if its weights are not loaded."""
        module = getattr(self.pipeline, part)
        if module is not None:
            return module.config
        cls = getattr(diffusers, {"vae": self.model.vae, "transformer": self.model.transformer}[part])
        # Older folders omit some settings (Wan 2.1 has no compression ratios), so fall back to the class defaults.
        defaults = {key: value.default for key, value in inspect.signature(cls.__init__).parameters.items()}
        return {**defaults, **cls.load_config(self.folder / part)}

    def compression(self) -> tuple[int, int]:
        """Return the VAE's compression ratios: frames per latent frame, and pixels per latent pixel."""
        return self.model.compression(self._config("vae"))

    def latent_shape(self) -> tuple[int, int, int, int]:
        """Return the latent shape (C, F, H, W) of the recipe's clips."""
        temporal, spatial = self.compression()
        sampling = self.recipe.sampling
        return (
            self.model.latent_channels(self._config("transformer")),
            (sampling.frames - 1) // temporal + 1,
            sampling.height // spatial,
            sampling.width // spatial,
        )

    def token_grid(self) -> Grid:
        """Return the grid (frames, rows, columns) of transformer tokens for a clip of the recipe's size."""
        temporal, spatial = self.compression()
        _, frames, height, width = self.latent_shape()
        side = self._patch_size()
        return Grid(frames, height // side, width // side, temporal, spatial * side)

    def _patch_size(self) -> int:
        """Return the side length of a transformer patch, in latent pixels."""
        patch = self._config("transformer")["patch_size"]
        return int(patch if isinstance(patch, int) else patch[-1])

    def _check_sizes(self) -> None:
        temporal, spatial = self.compression()
        step = max(spatial * self._patch_size(), self.model.pixel_step)
        sampling = self.recipe.sampling
        for key, offset, multiple in (("frames", 1, temporal), ("height", 0, step), ("width", 0, step)):
            if (getattr(sampling, key) - offset) % multiple:
                rule = f"{'1 more than ' if offset else ''}a multiple of {multiple}"
                raise BackboneError(
                    f"sampling.{key} = {getattr(sampling, key)} does not fit {self.folder}: it must be {rule}",
                    f"correct sampling.{key}",
                )

    def with_sampling(self, **changes: Any) -> Self:
        """Return a backbone that shares these weights but has different sampling settings and its own prompt cache.

        Raises:
            BackboneError: frames, height or width do not fit the model.
        """
        backbone = copy.copy(self)
        sampling = self.recipe.sampling.model_copy(update=changes)
        backbone.recipe = self.recipe.model_copy(update={"sampling": sampling})
        backbone._texts = {}
        backbone._check_sizes()
        return backbone

    def with_quality(self, quality: Quality) -> Self:
        """Return a backbone that shares these weights and has the schedule and guidance of a mode.

        Call this on a standard backbone. To sample in fast mode, call `load_distillation` first.

        Raises:
            RecipeError: `quality` is "fast", but the recipe has no distillation LoRA.
        """
        backbone = self.with_sampling(**dict(self.recipe.sampling_for(quality)))
        backbone.quality = quality
        return backbone


def part_dtypes(model: VideoModel, dtype: torch.dtype) -> dict[str, torch.dtype]:
    """Return the dtype for each pipeline part when the transformer uses `dtype`. `default` covers unlisted parts."""
    return {part: DTYPES[name] for part, name in model.dtypes(str(dtype).removeprefix("torch.")).items()}
