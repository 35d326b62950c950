"""Converts prompts to text embeddings, and converts video frames to and from latents."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from magicid.errors import BackboneError
from magicid.models.backbones import autoencoder, offload
from magicid.models.backbones.base import TextEmbeddings, stack_text
from magicid.models.backbones.loading import LoadedPipeline
from magicid.models.backbones.onednn import convolutions_for
from magicid.models.backbones.prompt_length import prompt_length

_log = logging.getLogger(__name__)
NEGATIVE_PREFIX = "negative_"  # Marks the embeddings of the negative prompt.


def to_frames(pixels_BCFHW: Tensor) -> np.ndarray:
    """Round RGB clips (B, 3, F, H, W) with values in 0..255 in place, and return them as uint8 (B, F, H, W, 3)."""
    pixels = pixels_BCFHW.round_().to(torch.uint8)
    return pixels.permute(0, 2, 3, 4, 1).contiguous().cpu().numpy()  # The CPU would interleave colours slowly.


class EncodingMixin(LoadedPipeline):
    """The methods of `PipelineBackbone` that run the text encoders and the VAE."""

    def encode_prompts(self, prompts: Sequence[str]) -> TextEmbeddings:
        """Return the text embeddings of B prompts, on the CPU, batch first. Each prompt is encoded once and cached.

        If sampling uses classifier-free guidance with a negative prompt, the result also holds the negative prompt's
        embeddings as `negative_<name>`, so training and sampling need no other text input. A prompt that exceeds the
        model's limit is truncated, with a warning that does not quote it. Use `prompt_length` to check a prompt's
        length beforehand.

        Raises:
            BackboneError: a prompt is not cached and the text encoders are not loaded.
        """
        for prompt in prompts:
            if prompt not in self._texts:
                self._require(self.model.text_parts[0])
                with torch.no_grad():
                    text = self._encode_text(prompt, "a prompt")
                    if self.model.uses_negative(self.recipe.sampling):
                        negative = self._encode_text(self.recipe.sampling.negative_prompt, "the negative prompt")
                        text.update({f"{NEGATIVE_PREFIX}{name}": tensor for name, tensor in negative.items()})
                self._texts[prompt] = {name: tensor.cpu() for name, tensor in text.items()}
        return stack_text([self._texts[prompt] for prompt in prompts])

    def _encode_text(self, text: str, name: str) -> TextEmbeddings:
        length = prompt_length(self.recipe, text)
        if length.too_long:
            _log.warning("%s %s", name, length)
        return self.model.encode_prompt(self.pipeline, text, self.recipe.backbone, self.device)

    @torch.no_grad()
    def encode_video(self, frames_BFHWC: np.ndarray) -> Tensor:
        """Encode uint8 RGB clips (B, F, H, W, 3) as float32 latents (B, C, F', H', W').

        F', H' and W' are the sizes after the VAE's compression. The result is deterministic, because it is the mode of
        the VAE's posterior rather than a sample.

        Raises:
            GenerationError: the encoder's result is not finite, even in float32.
        """
        frames = torch.from_numpy(np.ascontiguousarray(frames_BFHWC)).to(self.device).permute(0, 4, 1, 2, 3)

        def encode(vae: Any) -> Tensor:
            video = (frames.float() / 127.5 - 1).to(vae.dtype)
            with convolutions_for(video), autoencoder.releasing_cache(vae):
                return vae.encode(video).latent_dist.mode().float()

        latents = autoencoder.finite_result(self._require("vae"), encode, frames, "encoder")
        return self.model.to_transformer_scale(latents, self._config("vae"))

    def encode_first_frame(self, frame_HWC: np.ndarray) -> Tensor:
        """Encode the uint8 RGB frame (H, W, 3) with which a clip begins as a float32 latent frame (1, C, 1, H', W').

        This does not check who the frame shows.

        Raises:
            BackboneError: the model cannot start from a frame, or the frame does not have the size of the clips.
        """
        if reason := self.recipe.backbone.why_no_first_frame():
            raise BackboneError(reason, "generate from text, or use the recipe wan22-5b")
        shape = (self.recipe.sampling.height, self.recipe.sampling.width, 3)
        if frame_HWC.shape != shape or frame_HWC.dtype != np.uint8:
            raise BackboneError(
                f"the first frame is {frame_HWC.dtype} {frame_HWC.shape}, not uint8 {shape}",
                "crop and resize it to the size of the clip",
            )
        return self.encode_video(np.array(frame_HWC)[None, None])  # torch needs a writable array

    @torch.no_grad()
    def decode(self, latents_BCFHW: Tensor) -> np.ndarray:
        """Decode latents (B, C, F', H', W') as uint8 RGB clips (B, F, H, W, 3).

        Raises:
            GenerationError: the latents contain NaN or infinite values, or the decoder returns such values even in
                float32.
        """
        latents = latents_BCFHW.to(self.device)
        video = autoencoder.finite_result(self._require("vae"), partial(self._decode_with, latents), latents, "decoder")
        return to_frames(video.div_(2).add_(0.5).clamp_(0, 1).mul_(255))  # Like `pixels`, but in place.

    def pixels(self, latents_BCFHW: Tensor) -> Tensor:
        """Decode latents differentiably into float32 RGB clips (B, 3, F, H, W) with values in 0..255.

        Unlike `decode`, this method does not check the result for NaN.
        """
        return (self._decode_with(latents_BCFHW, self._require("vae")) / 2 + 0.5).clamp(0, 1) * 255

    def _decode_with(self, latents_BCFHW: Tensor, vae: Any) -> Tensor:
        """Decode latents with `vae`, and return its raw output: float32 (B, 3, F, H, W), with values in about -1..1."""
        latents = self.model.to_vae_scale(latents_BCFHW.float(), self._config("vae"))
        scaled = latents.to(vae.dtype)
        with convolutions_for(scaled), offload.saved_activations(self.recipe), autoencoder.releasing_cache(vae):
            video = vae.decode(scaled, return_dict=False)[0].float()
        if vae.dtype == torch.float16 and video.requires_grad:
            autoencoder.keep_small_gradients(latents, video)
        return video
