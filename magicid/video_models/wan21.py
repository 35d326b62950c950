"""Wan 2.1 text-to-video (arXiv 2503.20314), with 14 or 1.3 billion parameters.

For Wan, `guidance_scale` is ordinary classifier-free guidance, which takes two forward passes per step if it is above
1.

Sampling uses the authors' timesteps, but takes Euler steps instead of using their default solver, UniPC. One reason is
that steering changes the latents between steps, which would invalidate a multistep solver's history. The other is that
few-step LoRAs expect Euler steps.
"""

from __future__ import annotations

import html
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from magicid.video_models.base import (
    AdaptedLayers,
    Distillation,
    Flops,
    Guidance,
    Layers,
    MemoryProfile,
    Parameters,
    Published,
    TextEmbeddings,
    TextSettings,
    VideoModel,
)

if TYPE_CHECKING:
    import torch
    from torch import Tensor


FOUR_STEPS = {"noise_levels": (1.0, 0.75, 0.5, 0.25), "shift": 5.0}
"""The schedule of LightX2V's four-step LoRAs: `denoising_step_list` and `sample_shift` in its configurations."""

_LAYERS: Layers = {
    **{f"self_attn.{layer}": (f"attn1.to_{layer}",) for layer in "qkv"},
    **{f"cross_attn.{layer}": (f"attn2.to_{layer}",) for layer in "qkv"},
    "self_attn.o": ("attn1.to_out.0",),
    "cross_attn.o": ("attn2.to_out.0",),
    "ffn.0": ("ffn.net.0.proj",),
    "ffn.2": ("ffn.net.2",),
}


class Wan21(VideoModel):
    """Wan 2.1, which has blocks with self-attention and cross-attention, and a UMT5 text encoder."""

    kind = "wan"
    title = "Wan 2.1"
    pipeline = "WanPipeline"
    transformer = "WanTransformer3DModel"
    vae = "AutoencoderKLWan"
    text_parts = ("text_encoder", "tokenizer")
    vae_dtype = "float32"  # As the authors run it. Half precision causes banding.
    float32_parts: tuple[str, ...] = ("transformer", "text")
    configuration: Mapping[str, Any] = {
        "num_attention_heads": 40,
        "attention_head_dim": 128,
        "num_layers": 40,
        "ffn_dim": 13824,
        "text_dim": 4096,
    }
    blocks = ("num_layers",)
    streamable = 0.98
    published: tuple[Published, ...] = (
        Published(
            "Wan 2.1 14B",
            "Wan-AI/Wan2.1-T2V-14B-Diffusers",
            Parameters(14.3e9, 0.13e9, 5.7e9),
            distillation=Distillation(
                "Wan2.1-Distill-Loras",
                ("lightx2v/Wan2.1-Distill-Loras/wan2.1_t2v_14b_lora_rank64_lightx2v_4step.safetensors",),
                "Apache-2.0",
                FOUR_STEPS,
            ),
        ),
        Published(
            "Wan 2.1 1.3B",
            "Wan-AI/Wan2.1-T2V-1.3B-Diffusers",
            Parameters(1.42e9, 0.13e9, 5.7e9),
            {"num_attention_heads": 12, "ffn_dim": 8960, "num_layers": 30},
            sampling={"guidance_scale": 6.0, "shift": 8.0},  # Its README recommends guidance 6 and shift 8 to 12.
        ),
    )
    licence = "Apache-2.0"
    text_tokens = 512  # The authors' wan/configs/shared_config.py: text_len
    sampling: Mapping[str, Any] = {
        "fps": 16,  # sample_fps
        "steps": 50,  # sample_steps
        "guidance_scale": 5.0,  # sample_guide_scale
        "shift": 5.0,  # generate.py, sample_shift. The value 3 there is for image-to-video at 480p.
        # sample_neg_prompt. Among other things it lists "static picture", which keeps clips moving.
        "negative_prompt": "色调艳丽，过曝，静态，细节模糊不清，字幕，风格，作品，画作，画面，静止，"
        "整体发灰，最差质量，低质量，"
        "JPEG压缩残留，丑陋的，残缺的，多余的手指，画得不好的手部，画得不好的脸部，"
        "畸形的，毁容的，形态畸形的肢体，手指融合，"
        "静止不动的画面，杂乱的背景，三条腿，背景人很多，倒着走",
    }
    full_frames = 81  # frame_num, which is five seconds
    decoding_passes = 0.2
    vae_flops = (5.2e6, 8.7e6)
    revision = 1  # Revision 0 sampled at other timesteps than the authors, and did not clean prompts with ftfy.
    comfyui: Mapping[str, tuple[str, Layers]] = {"blocks": ("blocks", _LAYERS)}
    text_layers = r"condition_embedder|attn2\.to_[kv]"

    def holds(self, index: Mapping[str, Any]) -> bool:
        """Return whether `index`, a parsed model_index.json, describes Wan 2.1.

        Wan 2.2 uses the same pipeline class, but its index also enables a second transformer or per-token timesteps.
        """
        is_wan22 = index.get("boundary_ratio") is not None or index.get("expand_timesteps")
        return super().holds(index) and not is_wan22

    def cleaned(self, text: str) -> str:
        """Repair Unicode, resolve HTML entities and collapse whitespace, as the authors' tokenizer wrapper does."""
        import ftfy  # This fails if ftfy is missing, whereas diffusers would silently encode another text.

        return " ".join(html.unescape(html.unescape(ftfy.fix_text(text))).split())

    def encode_prompt(self, pipeline: Any, prompt: str, settings: TextSettings, device: torch.device) -> TextEmbeddings:
        """Return UMT5's token embeddings, padded with zeros."""
        template = settings.prompt_template
        tokens, _ = pipeline.encode_prompt(
            prompt=template.format(prompt) if template else prompt,
            do_classifier_free_guidance=False,
            max_sequence_length=settings.max_sequence_length,
            device=device,
        )
        return {"encoder_hidden_states": tokens}

    def call_arguments(self, text: TextEmbeddings, sampling: Guidance) -> dict[str, Any]:
        """Return the pipeline's arguments for the prompt, the negative prompt and the guidance."""
        names = {name: name.replace("encoder_hidden_states", "prompt_embeds") for name in text}
        return {**{names[name]: tensor for name, tensor in text.items()}, "guidance_scale": sampling.guidance_scale}

    def true_guidance(self, sampling: Guidance, expert: int = 0) -> float:
        """Return `guidance_scale`, which for Wan is classifier-free guidance."""
        return sampling.guidance_scale

    def random_text(self, transformer: Mapping[str, Any], tokens: int, device: torch.device) -> TextEmbeddings:
        """Return random token embeddings. Wan takes no mask and no pooled embedding."""
        import torch

        return {"encoder_hidden_states": torch.randn(1, tokens, transformer["text_dim"], device=device)}

    def compression(self, vae: Any) -> tuple[int, int]:
        """Return the VAE's compression ratios, which are 4 frames and 8 pixels for Wan 2.1."""
        return vae["scale_factor_temporal"], vae["scale_factor_spatial"]

    def to_transformer_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Normalize each latent channel by its mean and standard deviation."""
        mean, std = _statistics(latents, vae)
        return (latents - mean) / std

    def to_vae_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Undo the per-channel normalization of `to_transformer_scale`."""
        mean, std = _statistics(latents, vae)
        return latents * std + mean

    def forward_flops(self, transformer: Mapping[str, Any], video_tokens: int, text_tokens: int) -> Flops:
        """Count the operations of one forward pass on one clip.

        In each block, the video attends to itself and to the text. Six attention projections and the feed-forward layer
        process the video, and two projections process the text. With hidden size h:

            linear = 2 * blocks * (video_tokens * (6 * h^2 + 2 * h * ffn_dim) + text_tokens * 2 * h^2)
            attention = 4 * blocks * video_tokens * (video_tokens + text_tokens) * h
        """
        width = transformer["num_attention_heads"] * transformer["attention_head_dim"]
        blocks = transformer["num_layers"]
        video = video_tokens * (6 * width**2 + 2 * width * transformer["ffn_dim"])
        linear = 2 * blocks * (video + text_tokens * 2 * width**2)
        return Flops(linear, 4 * blocks * video_tokens * (video_tokens + text_tokens) * width)

    def memory_profile(self, transformer: Mapping[str, Any]) -> MemoryProfile:
        """Return the activation memory. A forward pass peaks in the attention or in the feed-forward layer."""
        feed_forward = 4 * transformer["ffn_dim"] / self.width(transformer)
        return MemoryProfile(
            forward=max(23, 10 + feed_forward),
            backward=67 + feed_forward,
            decoding=19_300,
            always_tiled=False,
            first_frame_gradient=30_000,
            frames_gradient=21_000,
            feed_forward_adapters=feed_forward,
            kept=44 + feed_forward,
            kept_compiled=29 + feed_forward,
            kept_text_share=0.25,
        )

    def lora_target_modules(self, lora: AdaptedLayers) -> str:
        """Return a regular expression for the self-attention and cross-attention projections of all blocks.

        `lora.layers = "all"` adds the feed-forward layers. `lora.blocks` has no effect, as Wan has one kind of block.
        """
        attention = "attn[12]\\.(to_q|to_k|to_v|to_out\\.0)"
        layers = f"({attention}|ffn\\.net\\.(0\\.proj|2))" if lora.layers == "all" else attention
        return f"blocks\\.\\d+\\.{layers}"

    def projections(self, transformer: Mapping[str, Any]) -> int:
        """Count the adapted attention projections: four for self-attention and four for cross-attention per block."""
        return 8 * int(transformer["num_layers"])


def _statistics(latents: Tensor, vae: Any) -> tuple[Tensor, Tensor]:
    import torch

    mean, std = (torch.tensor(vae[key], device=latents.device) for key in ("latents_mean", "latents_std"))
    return mean.view(1, -1, 1, 1, 1), std.view(1, -1, 1, 1, 1)


MODEL = Wan21()
