"""A diffusers pipeline of which only some parts are loaded; what is particular to a model is in its own file of
`video_models`.

Prompts, sampling and LoRA loading go through the pipeline's own code, so that a published adapter has the same effect
here as in a plain `pipeline(...)`. The module `scheduler` lists where sampling follows the model's authors instead.
"""

from __future__ import annotations

import copy
import inspect
import logging
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import diffusers
import numpy as np
import safetensors
import torch
import transformers
from diffusers import FlowMatchEulerDiscreteScheduler
from torch import Tensor, nn

from magicid import video_models
from magicid.backbones import adapter_slot, autoencoder, faster, offload
from magicid.backbones.base import Steers, TextEmbeddings, stack_text
from magicid.backbones.experts import Experts
from magicid.backbones.mixed_lora import LoraWeights, MixedLora
from magicid.backbones.onednn import convolutions_for
from magicid.backbones.people import Apart, Origins, People, attending
from magicid.backbones.prompt_length import prompt_length
from magicid.backbones.regions import Grid
from magicid.backbones.scheduler import EvenStepsScheduler, float32_velocity
from magicid.errors import BackboneError
from magicid.models.face_detector import FaceDetector
from magicid.models.locations import base_sha256, resolve
from magicid.models.tokenizers import as_written
from magicid.recipe import Recipe
from magicid.video_models.base import VideoModel

_log = logging.getLogger(__name__)

_DTYPES = {name: getattr(torch, name) for name in ("float32", "bfloat16", "float16")}
_NEGATIVE = "negative_"  # prefix of the negative prompt's embeddings


class PipelineBackbone:
    """A text-to-video model over its diffusers pipeline.

    Not safe for several threads: sampling gives the pipeline a scheduler of its own each time.

    Attributes:
        expert: of a model with several transformers the one whose weights are in memory, from 0; None: all of them.
        boundary: the noise level, 0..1, from which on the first expert computes.
        only_clips: whether it never trains, so that the recipe's `backbone.compile` and `cache` apply.
    """

    expert: int | None = 0
    boundary: float = 0.0
    only_clips: bool = False
    _place: str = "transformer"  # the pipeline's name for the one that `hold` changes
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
    ) -> None:
        self.recipe, self.folder, self.parts, self.only_clips = recipe, folder, parts, only_clips
        self.device = torch.device(device)
        self.dtype = dtype or _DTYPES[recipe.backbone.dtype]
        self.base_sha256 = base_sha256(recipe)
        self.boundary = self.model.boundary(video_models.read_index(folder))
        self.expert = expert if len(self.model.experts) > 1 else 0
        self._place = self.model.experts[self.expert or 0]
        self.pipeline = self._load()
        if self.expert is None and "transformer" in parts:
            self._experts = Experts({name: getattr(self.pipeline, name) for name in self.model.experts}, self.boundary)
        self._texts: dict[str, TextEmbeddings] = {}
        self._unmerged: dict[Any, Tensor] = {}  # weights without the adapter that is merged into them
        self._check_sizes()

    @property
    def model(self) -> VideoModel:
        """What is particular to this model."""
        return video_models.get(self.recipe.backbone.kind)

    def _load(self) -> Any:
        """The pipeline; parts that are not asked for are None and not read from disk."""
        absent: dict[str, None] = {"vae": None} if "vae" not in self.parts else {}
        wanted = self.model.experts if self.expert is None else self.model.experts[self.expert : self.expert + 1]
        absent.update(
            dict.fromkeys(name for name in self.model.experts if "transformer" not in self.parts or name not in wanted)
        )
        if "text" not in self.parts:
            absent.update(dict.fromkeys(self.model.text_parts))
        diffusers.utils.logging.disable_progress_bar()
        transformers.utils.logging.disable_progress_bar()
        try:
            pipeline = getattr(diffusers, self.model.pipeline).from_pretrained(
                self.folder,
                dtype=part_dtypes(self.model, self.dtype),
                use_safetensors=True,
                local_files_only=True,
                **absent,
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
            faster.apply(transformer, self.recipe.backbone, only_clips=self.only_clips)
        offload.move_to_device(pipeline, self.recipe, self.device)

    def _transformers(self, pipeline: Any) -> list[Any]:
        """Those in memory."""
        found = (getattr(pipeline, name, None) for name in self.model.experts)
        return [transformer for transformer in found if transformer is not None]

    # ---- experts -----------------------------------------------------------------------------------------------

    def hold(self, expert: int) -> None:
        """Give the transformer in memory another expert's weights; its adapters stay as they are.

        Raises:
            BackboneError: the files are not whole; no expert is held then.
        """
        if expert == self.expert:
            return
        self.expert, folder = None, self.folder / self.model.experts[expert]
        weights = {
            name.replace(".base_layer.", "."): parameter
            for name, parameter in self.transformer.named_parameters()
            if ".lora_" not in name
        }
        missing = set(weights)
        for file in sorted(folder.glob("*.safetensors")):
            with safetensors.safe_open(file, framework="pt") as tensors:
                for name in tensors.keys():  # noqa: SIM118 -- it has no other way
                    weights[name].data.copy_(tensors.get_tensor(name))
                    missing.discard(name)
        if missing:
            raise BackboneError(f"{folder} lacks {min(missing)}", "download the model again")
        self.expert = expert

    @property
    def noise_range(self) -> tuple[float, float]:
        """The noise levels, 0..1, of the expert in memory."""
        if len(self.model.experts) == 1:
            return 0.0, 1.0
        return (self.boundary, 1.0) if self.expert == 0 else (0.0, self.boundary)

    # ---- sizes -------------------------------------------------------------------------------------------------

    def _config(self, part: str) -> Any:
        """The configuration of the transformer or VAE, also where its weights are not loaded."""
        module = getattr(self.pipeline, part)
        if module is not None:
            return module.config
        cls = getattr(diffusers, {"vae": self.model.vae, "transformer": self.model.transformer}[part])
        # Older folders name fewer settings than the class has (Wan 2.1: no compression ratios); its defaults hold.
        defaults = {key: value.default for key, value in inspect.signature(cls.__init__).parameters.items()}
        return {**defaults, **cls.load_config(self.folder / part)}

    def compression(self) -> tuple[int, int]:
        """The VAE's compression: frames per latent frame, pixels per latent pixel."""
        return self.model.compression(self._config("vae"))

    def latent_shape(self) -> tuple[int, int, int, int]:
        """(C, F, H, W) of the recipe's clips."""
        temporal, spatial = self.compression()
        sampling = self.recipe.sampling
        return (
            int(self._config("transformer")["in_channels"]),
            (sampling.frames - 1) // temporal + 1,
            sampling.height // spatial,
            sampling.width // spatial,
        )

    def _check_sizes(self) -> None:
        temporal, spatial = self.compression()
        step = max(spatial * self._patch(), self.model.pixel_step)
        sampling = self.recipe.sampling
        for key, more, multiple in (("frames", 1, temporal), ("height", 0, step), ("width", 0, step)):
            if (getattr(sampling, key) - more) % multiple:
                rule = f"{'1 more than ' if more else ''}a multiple of {multiple}"
                raise BackboneError(
                    f"sampling.{key} = {getattr(sampling, key)} does not fit {self.folder}: it must be {rule}",
                    f"correct sampling.{key}",
                )

    def _need(self, part: str) -> Any:
        """A component by name; BackboneError when its part was not loaded."""
        component = getattr(self.pipeline, part)
        if component is None:
            raise BackboneError(
                f"the backbone was loaded without its {part}", "add the part to load_backbone(parts=...)"
            )
        return component

    # ---- the protocol ------------------------------------------------------------------------------------------

    @property
    def transformer(self) -> Any:
        """The denoising transformer; of several experts the one in memory, or all of them as one module."""
        return self._need(self._place) if self._experts is None else self._experts

    def encode_prompts(self, prompts: Sequence[str]) -> TextEmbeddings:
        """Text embeddings of B prompts, on the CPU, batch first; each prompt is encoded alone and once.

        With true classifier-free guidance those of the negative prompt are beside them, as `negative_<name>`, so that
        these embeddings are all the text that training and sampling need. A text that is longer than the model reads is
        cut, with a warning in the log that does not quote it; `prompt_length` tells beforehand.

        Raises:
            BackboneError: a prompt is not cached and the text encoders are not loaded.
        """
        for prompt in prompts:
            if prompt not in self._texts:
                self._need(self.model.text_parts[0])
                with torch.no_grad():
                    text = self._encode_text(prompt, "a prompt")
                    if self.model.uses_negative(self.recipe.sampling):
                        negative = self._encode_text(self.recipe.sampling.negative_prompt, "the negative prompt")
                        text.update({f"{_NEGATIVE}{name}": tensor for name, tensor in negative.items()})
                self._texts[prompt] = {name: tensor.cpu() for name, tensor in text.items()}
        return stack_text([self._texts[prompt] for prompt in prompts])

    def _encode_text(self, text: str, name: str) -> TextEmbeddings:
        length = prompt_length(self.recipe, text)
        if length.too_long:
            _log.warning("%s %s", name, length)
        return self.model.encode_prompt(self.pipeline, text, self.recipe.backbone, self.device)

    @torch.no_grad()
    def encode_video(self, frames_BFHWC: np.ndarray) -> Tensor:
        """Encode uint8 RGB clips (B, F, H, W, 3) as float32 latents (B, C, F', H', W'), the posterior's mode.

        Raises:
            GenerationError: the encoder's result is not finite, even in float32.
        """
        frames = torch.from_numpy(np.ascontiguousarray(frames_BFHWC)).to(self.device).permute(0, 4, 1, 2, 3)

        def encode(vae: Any) -> Tensor:
            video = (frames.float() / 127.5 - 1).to(vae.dtype)
            with convolutions_for(video), autoencoder.releasing_cache(vae):
                return vae.encode(video).latent_dist.mode().float()

        latents = autoencoder.finite_result(self._need("vae"), encode, frames, "encoder")
        return self.model.to_transformer_scale(latents, self._config("vae"))

    @torch.no_grad()
    def decode(self, latents_BCFHW: Tensor) -> np.ndarray:
        """Decode latents (B, C, F', H', W') as uint8 RGB clips (B, F, H, W, 3).

        Raises:
            GenerationError: the latents are not finite, or the decoder's result is not, even in float32.
        """
        latents = latents_BCFHW.to(self.device)
        video = autoencoder.finite_result(self._need("vae"), partial(self._decode_with, latents), latents, "decoder")
        pixels = video.div_(2).add_(0.5).clamp_(0, 1).mul_(255).round_().to(torch.uint8)  # `pixels`, without copies
        return pixels.permute(0, 2, 3, 4, 1).cpu().numpy()

    def pixels(self, latents_BCFHW: Tensor) -> Tensor:
        """Decode latents as float32 RGB clips (B, 3, F, H, W), 0..255, with a gradient. NaN is passed on."""
        return (self._decode_with(latents_BCFHW, self._need("vae")) / 2 + 0.5).clamp(0, 1) * 255

    def _decode_with(self, latents_BCFHW: Tensor, vae: Any) -> Tensor:
        """Return the decoder's output, float32 (B, 3, F, H, W), about -1..1."""
        latents = self.model.to_vae_scale(latents_BCFHW.float(), self._config("vae"))
        scaled = latents.to(vae.dtype)
        with convolutions_for(scaled), offload.saved_activations(self.recipe), autoencoder.releasing_cache(vae):
            video = vae.decode(scaled, return_dict=False)[0].float()
        if vae.dtype == torch.float16 and video.requires_grad:
            autoencoder.keep_small_gradients(latents, video)
        return video

    def predict_velocity(
        self, latents_BCFHW: Tensor, sigma_B: Tensor, text: TextEmbeddings, guidance_scale: float | Tensor
    ) -> Tensor:
        """The transformer's velocity at sigma (0..1), float32 (B, C, F, H, W), with the adapters now active.

        Differentiable. The timestep is 1000 sigma; `guidance_scale` is the embedded guidance, one for all rows or a
        tensor (B,), ignored by models without one.
        """
        latents = latents_BCFHW.to(self.transformer.dtype)
        positive = {name: tensor.to(latents) for name, tensor in text.items() if not name.startswith(_NEGATIVE)}
        with offload.saved_activations(self.recipe):
            return self.transformer(
                hidden_states=latents,
                timestep=self.model.timesteps(1000 * sigma_B.to(latents.device, torch.float32), latents),
                return_dict=False,
                **positive,
                **self.model.guidance_inputs(self._config("transformer"), guidance_scale, latents),
            )[0].float()

    def sample(
        self,
        prompts: Sequence[str],
        seeds: Sequence[int],
        people: Sequence[dict[str, Tensor]] = (),
        steering: Sequence[Steers] = (),
    ) -> Tensor:
        """Sampled latents float32 (B, C, F, H, W) by the recipe's sampling settings, with the adapter now active.

        Args:
            people: adapters (published names) of the people that every clip shows, from left to right. The adapter that
                was active is taken off. `Recipe.width_for` says how wide such clips are.
            steering: one for each clip, such as `magicid.clips.steering.Steering`; empty: none.

        Raises:
            BackboneError: a prompt is not cached and the text encoders are not loaded.
            PeopleNotFound: a clip does not show so many people.
            ValueError: not one seed for each prompt.
        """
        text = self.encode_prompts(prompts)
        if people:
            backbone = self.with_sampling(width=self.recipe.width_for(len(people)))
            return backbone._sample_people(text, seeds, people, steering)
        return self.sample_text(text, seeds, steering=steering)

    def _sample_people(
        self,
        text: TextEmbeddings,
        seeds: Sequence[int],
        people: Sequence[dict[str, Tensor]],
        steering: Sequence[Steers],
    ) -> Tensor:
        self.load_adapter(None)
        for transformer in self._transformers(self.pipeline):
            if getattr(transformer, "peft_config", None):
                transformer.unload_lora()
        alpha, transformer = self.recipe.lora.alpha, self.transformer
        loras = [LoraWeights.from_published(state, alpha, transformer).scaled(1 / len(people)) for state in people]
        clips = [self.people(len(people)) for _ in seeds]
        apart: list[Apart | None] = [clip.apart for clip in clips]
        mixed = MixedLora(transformer, ".*", text_layers=self.model.text_layers)

        def see(sigma: float, clean: Tensor) -> None:
            for clip, predicted in zip(clips, clean.split(1)):
                if clip.is_due(sigma):
                    clip.look(self.decode(predicted)[0], sigma)
            apart[:] = [clip.apart for clip in clips]
            mixed.set_rows([loras] * len(clips), [clip.apart.shares for clip in clips])

        try:
            mixed.set_rows([loras] * len(clips))
            with attending(transformer, apart):
                return self.sample_text(text, seeds, self._watched(seeds, see, steering))
        finally:
            mixed.remove()

    def _watched(
        self,
        seeds: Sequence[int],
        see: Callable[[float, Tensor], None] = lambda sigma, clean: None,
        steering: Sequence[Steers] = (),
    ) -> Callable[..., dict[str, Tensor]]:
        """An `after_step` that shows the noise level reached and the predicted clean clips, and steers."""
        before = self._noise(seeds)

        def after_step(pipeline: Any, step: int, timestep: Tensor, made: dict[str, Tensor]) -> dict[str, Tensor]:
            nonlocal before
            sigma, following = pipeline.scheduler.sigmas[step : step + 2].tolist()
            latents = made["latents"].float()
            clean = latents - following * (latents - before) / (following - sigma)
            see(following, clean)
            if any(clip.is_due(following) for clip in steering):
                rows = zip(steering, latents.split(1), clean.split(1))
                latents = torch.cat([clip.move(noisy, own, following) for clip, noisy, own in rows])
            before = latents
            return {**made, "latents": latents.to(made["latents"])}

        return after_step

    def people(self, count: int) -> People:
        """So many people in a clip of the recipe's size, before anybody was looked for.

        Raises:
            BackboneError: a clip of this size cannot show several people.
            RewardError: there is no face detector in the recipe's `rewards.identity`.
        """
        grid, columns = self.token_grid(), self.recipe.backbone.person_width
        if len(grid) == self.recipe.backbone.max_sequence_length:  # attention could not tell the video from the text
            raise BackboneError(f"a clip of {len(grid)} tokens cannot show several people", "choose another length")
        config = self._config("transformer")
        origins = Origins.of(grid, columns // grid.pixels, config) if columns else None
        rewards, threshold = self.recipe.rewards, self.recipe.identities.detection_threshold
        detector = _face_detector(resolve(rewards.identity), rewards.detection_size, threshold)
        return People(count, grid, lambda picture: detector.boxes(picture)[0], self.device, origins)

    def token_grid(self) -> Grid:
        """The tokens of a clip of the recipe's size."""
        temporal, spatial = self.compression()
        _, frames, height, width = self.latent_shape()
        side = self._patch()
        return Grid(frames, height // side, width // side, temporal, spatial * side)

    def _patch(self) -> int:
        """Latents along a side of what a token shows."""
        patch = self._config("transformer")["patch_size"]
        return int(patch if isinstance(patch, int) else patch[-1])

    @torch.no_grad()
    def sample_text(
        self,
        text: TextEmbeddings,
        seeds: Sequence[int],
        after_step: Callable[..., dict[str, Tensor]] | None = None,
        steering: Sequence[Steers] = (),
    ) -> Tensor:
        """`sample` from text embeddings: what a trainer without text encoders calls. Uses the adapter now active.

        Noise comes from one CPU generator per seed, so it is the same on every device and in every batch. With
        `only_clips` the recipe's `backbone.cache` acts where there is one prompt.

        Args:
            after_step: the pipeline's `callback_on_step_end`. With one, nothing is cached.
            steering: one for each clip, instead of `after_step`; empty: none.

        Raises:
            ValueError: not one seed for each row of `text`.
        """
        rows = len(next(iter(text.values())))
        if rows != len(seeds):
            raise ValueError(f"{rows} prompts need as many seeds, not {len(seeds)}")
        if steering:
            after_step = self._watched(seeds, steering=steering)
        sampling, cached = self.recipe.sampling, self.only_clips and rows == 1 and after_step is None
        self.pipeline.scheduler = self.new_scheduler()
        for transformer in self._transformers(self.pipeline):
            faster.begin_clip(transformer, self.recipe.backbone.cache if cached else "")
        with float32_velocity(self._transformers(self.pipeline)):
            latents = self.pipeline(
                height=sampling.height,
                width=sampling.width,
                num_frames=sampling.frames,
                num_inference_steps=sampling.steps,
                latents=self._noise(seeds),
                output_type="latent",
                return_dict=False,
                callback_on_step_end=after_step,
                **self.call_arguments({name: t.to(self.device, self.transformer.dtype) for name, t in text.items()}),
            )[0]
        return latents.float()

    def _noise(self, seeds: Sequence[int]) -> Tensor:
        shape = self.latent_shape()
        noise = [torch.randn(shape, generator=torch.Generator().manual_seed(seed)) for seed in seeds]
        return torch.stack(noise).to(self.device)

    def call_arguments(self, text: TextEmbeddings) -> dict[str, Any]:
        """Guidance and text embeddings as the pipeline's call names them."""
        return self.model.call_arguments(text, self.recipe.sampling)

    def new_scheduler(self) -> FlowMatchEulerDiscreteScheduler:
        """Return a scheduler with the recipe's shift. Schedulers are stateful, so each clip needs a new one."""
        shift = self.recipe.sampling.shift
        settings = copy.deepcopy(dict(self.pipeline.scheduler.config))
        if isinstance(self.pipeline.scheduler, FlowMatchEulerDiscreteScheduler):
            return EvenStepsScheduler.from_config(settings, shift=shift)
        return EvenStepsScheduler(shift=shift)

    def with_sampling(self, **changes: Any) -> PipelineBackbone:
        """The same model under other sampling settings, with a memory of prompts of its own.

        Raises:
            BackboneError: frames, height or width do not fit the model.
        """
        other = copy.copy(self)
        sampling = self.recipe.sampling.model_copy(update=changes)
        other.recipe = self.recipe.model_copy(update={"sampling": sampling})
        other._texts = {}
        other._check_sizes()
        return other

    # ---- LoRA --------------------------------------------------------------------------------------------------

    def lora_target_modules(self) -> str:
        """The modules that the recipe's `lora` adapts: a regular expression that PEFT matches against whole names."""
        modules = self.model.lora_target_modules(self.recipe.lora)
        return f"({'|'.join(self.model.experts)})\\.{modules}" if self._experts else modules

    def lora_state_dict(self, state: dict[str, Tensor], expert: int = 0) -> dict[str, Tensor]:
        """PEFT's LoRA tensors -> the names that the pipeline class's plain `load_lora_weights` reads.

        Values are unchanged: rank and alpha travel in the file's metadata (`adapters.to_bytes`). Of a model with
        several transformers `expert` says whose LoRA it is.
        """
        if self._experts is not None:  # trained together: their names are in front already
            return {name.removeprefix("base_model.model."): tensor for name, tensor in state.items()}
        part = self.model.experts[expert]
        return {f"{part}.{name.removeprefix('base_model.model.')}": tensor for name, tensor in state.items()}

    def load_adapter(self, lora_state: dict[str, Tensor] | None, name: str = "default") -> None:
        """Load LoRA tensors (published names) for sampling and make them the only active adapter; None: the base.

        Alpha is the recipe's. An adapter of the same modules and rank is copied over the one already there.

        Raises:
            AdapterError: the tensors do not fit this transformer.
        """
        adapter_slot.unmerge(self._unmerged)
        first, *others = self.model.experts
        for part in self.model.experts:
            transformer = getattr(self.pipeline, part)
            if transformer is None:
                continue
            own = {
                key.replace(part, first, 1): tensor
                for key, tensor in (lora_state or {}).items()
                if key.startswith(f"{part}.") or (part == first and key.split(".")[0] not in others)
            }
            used = lora_state is not None and (bool(own) or part == first)
            adapter_slot.load(transformer, own if used else None, name, self.recipe.lora.alpha)
            whole = transformer.dtype == torch.float32 and not self.recipe.backbone.storage_dtype
            if used and self.device.type == "cpu" and whole:
                self._unmerged.update(adapter_slot.merge(transformer, name))


@lru_cache(maxsize=1)
def _face_detector(folder: Path, size: int, threshold: float) -> FaceDetector:
    return FaceDetector.from_pretrained(folder, detection_size=size, detection_threshold=threshold)


def part_dtypes(model: VideoModel, dtype: torch.dtype) -> dict[str, torch.dtype]:
    """The dtype of each of a pipeline's parts, `default` for those not named, where the transformer's is `dtype`."""
    return {part: _DTYPES[name] for part, name in model.dtypes(str(dtype).removeprefix("torch.")).items()}


HunyuanBackbone = WanBackbone = PipelineBackbone  # earlier names, by which programs may import it
