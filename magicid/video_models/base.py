"""The base class that describes a text-to-video model, and the data types that it uses."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import torch
    from torch import Tensor

TextEmbeddings = dict[str, "Tensor"]
"""The named tensors, batch first, that `predict_velocity` needs for its prompts."""
TEXT_MASK = "encoder_attention_mask"
"""diffusers' name for the mask of the text's padding. Training keeps it on the host, where reading it costs no wait."""

Layers = Mapping[str, tuple[str, ...]]
"""Maps a layer of the original model to the diffusers modules that it is split into, in the order of its weight's rows.
"""


def unshifted_sigmas(steps: int) -> list[float]:
    """Return the noise levels at which the sampling steps begin, before the shift: 1, 1 - 1/steps, ..., 1/steps.

    The authors of Wan and of HunyuanVideo both space their steps like this, and few-step LoRAs are trained for this
    spacing.
    """
    return [1 - step / steps for step in range(steps)]


class TextSettings(Protocol):
    """The settings that a model reads from a recipe's `backbone` section."""

    @property
    def prompt_template(self) -> str | None: ...
    @property
    def max_sequence_length(self) -> int: ...


class Guidance(Protocol):
    """The settings that a model reads from a recipe's `sampling` section."""

    @property
    def guidance_scale(self) -> float: ...
    @property
    def true_cfg_scale(self) -> float: ...


class AdaptedLayers(Protocol):
    """The settings that a model reads from a recipe's `lora` section."""

    @property
    def blocks(self) -> str: ...
    @property
    def layers(self) -> str: ...


@dataclass(frozen=True)
class Parameters:
    """The parameter counts of a video model's parts. If it has several transformers, `transformer` counts only one."""

    transformer: float
    vae: float
    text: float


@dataclass(frozen=True)
class Flops:
    """The floating-point operations of one transformer forward pass. A multiply-add counts as two.

    Attributes:
        linear: the operations in linear layers.
        attention: the operations in the query-key and score-value products.
    """

    linear: float
    attention: float

    @property
    def total(self) -> float:
        """The sum of linear and attention operations."""
        return self.linear + self.attention


@dataclass(frozen=True)
class MemoryProfile:
    """The activation memory of a video model in bytes, as counted by tests/simulated_gpu/count_memory.py.

    The defaults are HunyuanVideo's.

    Attributes:
        forward: the peak of a 16-bit forward pass without gradients, per token and hidden dimension.
        backward: the peak of recomputing and differentiating one block in 16 bits, per token and hidden dimension.
        decoding: peak of the VAE, per pixel of a frame or tile, in the dtype in which the model's authors run the VAE.
        tile_pixels: the number of pixels in one VAE tile.
        always_tiled: whether the VAE uses tiles regardless of `backbone.tile_vae`.
        first_frame_gradient: peak of decoding only the first frame with a gradient, per pixel.
        frames_gradient: peak of decoding five or more frames with a gradient, per pixel and frame.
        feed_forward_adapters: what `lora.layers = "all"` adds to `backward`.
        given_frame: what a given first frame adds to `forward`.
        kept, kept_compiled: what one block keeps for its backward pass without gradient checkpointing, in 16 bits, per
            video token and hidden dimension.
        kept_text_share: what it keeps for a text token, as a fraction of that.
    """

    forward: float = 37
    backward: float = 73
    decoding: float = 38_000
    tile_pixels: int = 256 * 256
    always_tiled: bool = True
    first_frame_gradient: float = 26_500
    frames_gradient: float = 16_500
    feed_forward_adapters: float = 24
    given_frame: float = 0
    kept: float = 56
    kept_compiled: float = 42
    kept_text_share: float = 1


@dataclass(frozen=True)
class Distillation:
    """A published LoRA with which a checkpoint samples in a few steps.

    Attributes:
        name: the name of the folder that it is downloaded to.
        files: its files on the Hugging Face Hub, each as OWNER/NAME/PATH.
        schedule: the settings of the recipe's `fast` section that its authors sample with.
    """

    name: str
    files: tuple[str, ...]
    licence: str
    schedule: Mapping[str, Any]


@dataclass(frozen=True)
class Published:
    """A published checkpoint of a video model.

    Attributes:
        repository: its Hugging Face Hub id. The repository uses diffusers' layout.
        transformer, vae: the configuration values that differ from the class defaults.
        sampling: the settings that the authors recommend for this checkpoint instead of the model's defaults.
        distillation: the LoRA that fast mode uses by default, or None if magicid knows none for this checkpoint.
    """

    name: str
    repository: str
    parameters: Parameters
    transformer: Mapping[str, Any] = field(default_factory=dict)
    vae: Mapping[str, Any] = field(default_factory=dict)
    sampling: Mapping[str, Any] = field(default_factory=dict)
    distillation: Distillation | None = None


class VideoModel(ABC):
    """Describes one text-to-video model: its classes, sizes and defaults, and its pipeline-specific behaviour.

    Attributes:
        kind: the model's `backbone.kind` in recipes. A model in another package gets its import path.
        pipeline, transformer, vae: the names of its diffusers classes.
        experts: the pipeline's transformer folders, with the high-noise expert first.
        text_parts: the pipeline's text encoder and tokenizer folders. The first is an encoder.
        vae_dtype, text_dtype: the dtypes in which the authors run the VAE and the text encoders, if not bfloat16.
        float32_parts: which of "transformer" and "text" are published in float32 but run in 16 bits.
        configuration: the default values of the transformer settings that `forward_flops` reads.
        blocks: the transformer's configuration keys that give its number of blocks, one key per block type.
        in_8_bits: the fraction of the transformer's weights that `backbone.storage_dtype = "float8"` stores in 8 bits.
        streamable: the fraction of the transformer's weights that are matrices of its blocks' linear layers. With 0,
            weights are never streamed automatically, which suits a model that reads these matrices directly.
        published: the known checkpoints, with the default first.
        licence: the licence of those checkpoints, which a user must accept.
        text_tokens: the maximum text length, in tokens, that the model was trained on.
        sampling: the authors' sampling settings, which are the defaults for recipes.
        full_frames: the length of the authors' own videos, if an endpoint may serve more frames than the shipped recipe
            trains on; otherwise 0.
        cache_steps: the fewest sampling steps for which the first-block cache has a published gain; otherwise 0.
        decoding_passes: the FLOPs of decoding one clip of the shipped recipe's size, in transformer passes.
        vae_flops: the FLOPs of encoding and of decoding, per pixel of a frame, with the published VAE.
        revision: a version number that increases whenever a fix changes this model's clips or text embeddings by more
            than rounding. It is part of their ids, so that cached results of an earlier revision are not reused.
        frame_step, pixel_step: a clip has k * `frame_step` + 1 frames, and its sides are multiples of `pixel_step` px.
        takes_first_frame: whether the model was trained to continue a clean first latent frame.
        accepts_host_text_mask: whether `prepare` lets the transformer take `TEXT_MASK` from the host.
        comfyui: maps the name of each list of blocks in diffusers to the block and layer names of the authors' original
            model. ComfyUI uses the original names.
        text_layers: a regular expression that matches part of the name of each text-only transformer layer. In all
            other layers, the video tokens come first.
    """

    kind: str
    title: str
    pipeline: str
    transformer: str
    vae: str
    experts: tuple[str, ...] = ("transformer",)
    text_parts: tuple[str, ...]
    vae_dtype: str | None = None
    text_dtype: str | None = None
    float32_parts: tuple[str, ...] = ()
    configuration: Mapping[str, Any]
    blocks: tuple[str, ...]
    in_8_bits: float = 0.98
    streamable: float = 0.0
    published: tuple[Published, ...]
    licence: str
    text_tokens: int
    sampling: Mapping[str, Any]
    full_frames: int = 0
    cache_steps: int = 0
    decoding_passes: float = 0.0
    vae_flops: tuple[float, float] = (0.0, 0.0)
    revision: int = 0
    frame_step: int = 4
    pixel_step: int = 16
    takes_first_frame: bool = False
    accepts_host_text_mask: bool = False
    comfyui: Mapping[str, tuple[str, Layers]] = {}
    text_layers: str

    def width(self, transformer: Mapping[str, Any]) -> int:
        """Return the transformer's hidden size. Settings missing from `transformer` default to the model's own."""
        settings = {**self.configuration, **transformer}
        return int(settings["num_attention_heads"] * settings["attention_head_dim"])

    def holds(self, index: Mapping[str, Any]) -> bool:
        """Return whether `index`, a pipeline folder's parsed model_index.json, describes this model."""
        return index.get("_class_name") == self.pipeline

    def published_as(self, location: str) -> Published:
        """Return the published checkpoint whose Hub repository has the same name as the folder `location`.

        If no name matches, return the model's default checkpoint.
        """
        name = location.rstrip("/").rsplit("/", 1)[-1]
        return next(
            (checkpoint for checkpoint in self.published if checkpoint.repository.endswith(f"/{name}")),
            self.published[0],
        )

    def dtypes(self, dtype: str) -> dict[str, str]:
        """Return the dtype name of each pipeline part for a transformer in `dtype`. `default` covers unlisted parts."""
        part_dtypes = {"vae": self.vae_dtype, **dict.fromkeys(self.text_parts, self.text_dtype)}
        return {"default": dtype} | {part: name for part, name in part_dtypes.items() if name and dtype != "float32"}

    # ---- text and guidance ---------------------------------------------------------------------------------------

    def cleaned(self, text: str) -> str:
        """Return a text as the pipeline cleans it before tokenizing. This does not import torch."""
        return text

    @abstractmethod
    def encode_prompt(self, pipeline: Any, prompt: str, settings: TextSettings, device: torch.device) -> TextEmbeddings:
        """Return one prompt's embeddings, keyed by the transformer's argument names."""

    def call_arguments(self, text: TextEmbeddings, sampling: Guidance) -> dict[str, Any]:
        """Return the text embeddings and guidance as keyword arguments for calling the diffusers pipeline.

        This method is optional, because magicid never calls the pipeline itself.
        """
        raise NotImplementedError(f"{self.title} does not define its pipeline's arguments")

    @abstractmethod
    def true_guidance(self, sampling: Guidance, expert: int = 0) -> float:
        """Return the classifier-free guidance scale. Above 1, each step also runs the negative prompt."""

    def uses_negative(self, sampling: Guidance) -> bool:
        """Return whether the negative prompt has an effect under these settings."""
        return self.true_guidance(sampling) > 1

    def passes_per_step(self, sampling: Guidance) -> int:
        """Return the transformer passes of one sampling step: two with classifier-free guidance, and otherwise one."""
        return 2 if self.uses_negative(sampling) else 1

    def boundary(self, index: Mapping[str, Any]) -> float:
        """Return the noise level (0..1) at which a model with two transformers (experts) switches between them.

        The first expert is used at and above this level. `index` is the parsed model_index.json. A model with one
        transformer returns 0.
        """
        return 0.0

    @abstractmethod
    def random_text(self, transformer: Mapping[str, Any], tokens: int, device: torch.device) -> TextEmbeddings:
        """Return random float32 text embeddings with batch size 1, for a transformer with this configuration."""

    def guidance_inputs(self, config: Any, guidance_scale: float | Tensor, latents: Tensor) -> dict[str, Tensor]:
        """Return the keyword arguments that pass the guidance scale to a guidance-distilled transformer.

        The tensors have the latents' dtype. The default implementation returns no arguments.
        """
        return {}

    # ---- the forward pass ----------------------------------------------------------------------------------------

    def velocity(self, transformer: Any, latents: Tensor, timesteps: Tensor, inputs: Mapping[str, Tensor]) -> Tensor:
        """Run the transformer on latents (B, C, F, H, W), and return the velocity in the same shape.

        Args:
            timesteps: the result of `timesteps`, in float32.
            inputs: the results of `encode_prompt` and `guidance_inputs`, in the latents' dtype.
        """
        return transformer(hidden_states=latents, timestep=timesteps, return_dict=False, **inputs)[0]

    def timesteps(self, timesteps: Tensor, latents: Tensor, first_frame_rows: Sequence[int] = ()) -> Tensor:
        """Convert timesteps (B,), with values in 0..1000, to the shape that the transformer expects for `latents`.

        `first_frame_rows` lists the clips whose first latent frame is given, and therefore has no noise.
        """
        return timesteps

    def set_steps(self, scheduler: Any, steps: int) -> None:
        """Set a flow-match scheduler to the noise levels that the model's authors use for this number of steps."""
        scheduler.set_timesteps(sigmas=unshifted_sigmas(steps))

    # ---- loading and latents -------------------------------------------------------------------------------------

    def load_pipeline(self, folder: Path, **options: Any) -> Any:
        """Load the diffusers pipeline. `options` are those of `from_pretrained`, with None for each unwanted part."""
        import diffusers

        return getattr(diffusers, self.pipeline).from_pretrained(folder, **options)

    def prepare(self, pipeline: Any) -> None:  # noqa: B027 -- most models need nothing
        """Apply model-specific settings to a newly loaded pipeline, some of whose parts may be None."""

    def latent_channels(self, transformer: Mapping[str, Any]) -> int:
        """Return the channels of a clip's latents, which exclude any that `velocity` adds to the transformer input."""
        return int(transformer["in_channels"])

    @abstractmethod
    def compression(self, vae: Any) -> tuple[int, int]:
        """Return the frames per latent frame and the pixels per latent pixel, given the VAE's configuration."""

    @abstractmethod
    def to_transformer_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Scale latents from the VAE's output range to the transformer's, given the VAE's configuration."""

    @abstractmethod
    def to_vae_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Scale latents from the transformer's range back to the VAE's, given the VAE's configuration."""

    # ---- cost ----------------------------------------------------------------------------------------------------

    @abstractmethod
    def forward_flops(self, transformer: Mapping[str, Any], video_tokens: int, text_tokens: int) -> Flops:
        """Count the operations of one forward pass on one clip, given the transformer's configuration.

        Only terms that grow with the clip and the number of blocks are counted. The other terms are below 1% of the
        total in a full-size model.
        """

    def memory_profile(self, transformer: Mapping[str, Any]) -> MemoryProfile:
        """Return the model's activation memory, given the transformer's configuration."""
        return MemoryProfile()

    # ---- adapters ------------------------------------------------------------------------------------------------

    @abstractmethod
    def lora_target_modules(self, lora: AdaptedLayers) -> str:
        """Return a regular expression for the modules that a LoRA adapts. PEFT matches it against full names."""

    @abstractmethod
    def projections(self, transformer: Mapping[str, Any]) -> int:
        """Return the number of attention projections that a LoRA on all blocks adapts."""
