"""What there is to say about a text-to-video model, and what most models have in common."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import torch
    from torch import Tensor

TextEmbeddings = dict[str, "Tensor"]
"""Named tensors, batch first; exactly what `predict_velocity` needs for its prompts."""

Layers = Mapping[str, tuple[str, ...]]
"""Layer of the original model -> diffusers' modules in it, from its first row to its last."""


def unshifted_sigmas(steps: int) -> list[float]:
    """Return the noise levels at which the sampling steps begin, before the shift: 1, 1 - 1/steps, ..., 1/steps.

    The authors of Wan and of HunyuanVideo both space their steps like this, and few-step LoRAs are trained for it.
    """
    return [1 - step / steps for step in range(steps)]


class TextSettings(Protocol):
    """What a model reads of a recipe's `backbone`."""

    @property
    def prompt_template(self) -> str | None: ...
    @property
    def max_sequence_length(self) -> int: ...


class Guidance(Protocol):
    """What a model reads of a recipe's `sampling`."""

    @property
    def guidance_scale(self) -> float: ...
    @property
    def true_cfg_scale(self) -> float: ...


class AdaptedLayers(Protocol):
    """What a model reads of a recipe's `lora`."""

    @property
    def blocks(self) -> str: ...
    @property
    def layers(self) -> str: ...


@dataclass(frozen=True)
class Parameters:
    """How many numbers the parts of a video model have. Of several experts it is those of one."""

    transformer: float
    vae: float
    text: float


@dataclass(frozen=True)
class Flops:
    """Floating-point operations of one forward of a transformer; a multiplication and its addition are two.

    Attributes:
        linear: of the layers, which have weights.
        attention: of queries with keys, and of their scores with values.
    """

    linear: float
    attention: float

    @property
    def total(self) -> float:
        """Both."""
        return self.linear + self.attention


@dataclass(frozen=True)
class MemoryProfile:
    """The activations of a video model in bytes, as counted by tests/simulated_gpu/count_memory.py.

    The defaults are HunyuanVideo's.

    Attributes:
        forward: peak of a forward pass without gradients, per token and hidden dimension, in 16 bits.
        backward: peak of recomputing and differentiating one block, likewise.
        decoding: peak of the VAE, per pixel of a frame or tile, in the dtype in which the authors run it.
        tile_pixels: the pixels of a tile.
        always_tiled: whether the VAE uses tiles regardless of `backbone.tile_vae`.
        first_frame_gradient: peak of decoding only the first frame with a gradient, per pixel.
        frames_gradient: peak of decoding five or more frames with a gradient, per pixel and frame.
    """

    forward: float = 37
    backward: float = 73
    decoding: float = 38_000
    tile_pixels: int = 256 * 256
    always_tiled: bool = True
    first_frame_gradient: float = 26_500
    frames_gradient: float = 16_500


@dataclass(frozen=True)
class Published:
    """One published set of weights.

    Attributes:
        repository: its id on the Hugging Face hub, in diffusers' layout.
        transformer, vae: where their configurations differ from the defaults of the class.
        sampling: where the authors advise other settings than for the usual weights.
    """

    name: str
    repository: str
    parameters: Parameters
    transformer: Mapping[str, Any] = field(default_factory=dict)
    vae: Mapping[str, Any] = field(default_factory=dict)
    sampling: Mapping[str, Any] = field(default_factory=dict)


class VideoModel(ABC):
    """One text-to-video model: its names, its numbers, and where its pipeline has ways of its own.

    Attributes:
        kind: its name in recipes.
        pipeline, transformer, vae: diffusers' classes, by name.
        experts: the pipeline's folders of transformers, the one for the highest noise first.
        text_parts: the pipeline's folders of text encoders and tokenizers; the first one is an encoder.
        vae_dtype, text_dtype: of the VAE's and the text encoders' weights, where the authors run them in another one
            than the transformer's bfloat16.
        configuration: what `forward_flops` reads of the transformer's, with the defaults of its class.
        blocks: its keys for the number of blocks of each kind.
        in_8_bits: part of the transformer that `backbone.storage_dtype = "float8"` keeps so.
        published: the weights that are known, the usual ones first.
        licence: of those weights; what a user must accept.
        text_tokens: the longest text that the model was trained on.
        sampling: the authors' own settings; a recipe that does not set a key takes it from here.
        revision: counts the corrections that changed this model's clips or text embeddings by more than rounding. It is
            part of their ids, so that cached results of an earlier revision are not reused.
        frame_step, pixel_step: clips have 1 more than a multiple of so many frames, and sides of a multiple in px.
        comfyui: diffusers' list of blocks -> the original one and its layers, as ComfyUI knows them.
        text_layers: a regular expression, searched in the names of the transformer's layers: those that see the text
            alone. In the others the video's tokens come first.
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
    configuration: Mapping[str, Any]
    blocks: tuple[str, ...]
    in_8_bits: float = 0.98
    published: tuple[Published, ...]
    licence: str
    text_tokens: int
    sampling: Mapping[str, Any]
    revision: int = 0
    frame_step: int = 4
    pixel_step: int = 16
    comfyui: Mapping[str, tuple[str, Layers]]
    text_layers: str

    def width(self, transformer: Mapping[str, Any]) -> int:
        """Of a transformer, by what its configuration says beside `configuration`."""
        whole = {**self.configuration, **transformer}
        return int(whole["num_attention_heads"] * whole["attention_head_dim"])

    def holds(self, index: Mapping[str, Any]) -> bool:
        """Whether a pipeline folder with this model_index.json is of this model."""
        return index.get("_class_name") == self.pipeline

    def published_as(self, location: str) -> Published:
        """The weights whose repository has the name of this folder; the usual ones where none has."""
        name = location.rstrip("/").rsplit("/", 1)[-1]
        return next((one for one in self.published if one.repository.endswith(f"/{name}")), self.published[0])

    def dtypes(self, dtype: str) -> dict[str, str]:
        """Names of the dtypes of the pipeline's parts where the transformer's is `dtype`; `default` for the others."""
        own = {"vae": self.vae_dtype, **dict.fromkeys(self.text_parts, self.text_dtype)}
        return {"default": dtype} | {part: name for part, name in own.items() if name and dtype != "float32"}

    # ---- text and guidance ---------------------------------------------------------------------------------------

    def cleaned(self, text: str) -> str:
        """Return a text as the tokenizer gets it from the pipeline. This does not import torch."""
        return text

    @abstractmethod
    def encode_prompt(self, pipeline: Any, prompt: str, settings: TextSettings, device: torch.device) -> TextEmbeddings:
        """One prompt's embeddings, under the names that the transformer gives them."""

    @abstractmethod
    def call_arguments(self, text: TextEmbeddings, sampling: Guidance) -> dict[str, Any]:
        """Text embeddings and guidance as the pipeline's call names them."""

    @abstractmethod
    def true_guidance(self, sampling: Guidance, expert: int = 0) -> float:
        """Scale of the classifier-free guidance; above 1 every step also takes a forward under the negative prompt."""

    def uses_negative(self, sampling: Guidance) -> bool:
        """Whether the negative prompt has an effect."""
        return self.true_guidance(sampling) > 1

    def boundary(self, index: Mapping[str, Any]) -> float:
        """The noise level, 0..1, from which on the first expert computes, by the folder's model_index.json."""
        return 0.0

    @abstractmethod
    def random_text(self, transformer: Mapping[str, Any], tokens: int, device: torch.device) -> TextEmbeddings:
        """Embeddings of a text that nobody wrote, for a transformer of this configuration: one row, float32."""

    def guidance_inputs(self, config: Any, guidance_scale: float | Tensor, latents: Tensor) -> dict[str, Tensor]:
        """What the transformer wants to know of the guidance, in the latents' dtype: nothing."""
        return {}

    def timesteps(self, timesteps: Tensor, latents: Tensor) -> Tensor:
        """The timesteps (B,), 0..1000, of latents (B, C, F, H, W) as the transformer wants them."""
        return timesteps

    def set_steps(self, scheduler: Any, steps: int) -> None:
        """Give a flow-match scheduler the authors' noise levels for this number of steps."""
        scheduler.set_timesteps(sigmas=unshifted_sigmas(steps))

    # ---- latents -------------------------------------------------------------------------------------------------

    def prepare(self, pipeline: Any) -> None:  # noqa: B027 -- most models need nothing
        """Settings of a pipeline that has just been loaded; parts of it may be None."""

    @abstractmethod
    def compression(self, vae: Any) -> tuple[int, int]:
        """Frames per latent frame, pixels per latent pixel, by the VAE's configuration."""

    @abstractmethod
    def to_transformer_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Latents as the VAE makes them -> as the transformer wants them, by the VAE's configuration."""

    @abstractmethod
    def to_vae_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """The way back."""

    # ---- cost ----------------------------------------------------------------------------------------------------

    @abstractmethod
    def forward_flops(self, transformer: Mapping[str, Any], video_tokens: int, text_tokens: int) -> Flops:
        """What one forward of one clip takes, by the transformer's configuration.

        Only what grows with the clip and the number of blocks counts; the rest is below 1 % of a real model.
        """

    def memory_profile(self, transformer: Mapping[str, Any]) -> MemoryProfile:
        """Return the model's activation memory, given the transformer's configuration."""
        return MemoryProfile()

    # ---- adapters ------------------------------------------------------------------------------------------------

    @abstractmethod
    def lora_target_modules(self, lora: AdaptedLayers) -> str:
        """A regular expression that PEFT matches against whole module names."""

    @abstractmethod
    def projections(self, transformer: Mapping[str, Any]) -> int:
        """Attention projections that a LoRA on all blocks adapts, by the transformer's configuration."""
