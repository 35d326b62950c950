"""HunyuanVideo (arXiv 2412.03603), with 13 billion parameters.

Guidance is distilled into the transformer: it receives 1000 * `guidance_scale` as an input, so a sampling step takes
one forward pass. True classifier-free guidance (`true_cfg_scale` > 1) can be added, but is off by default, as the
authors intend.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from magicid.video_models.base import (
    AdaptedLayers,
    Flops,
    Guidance,
    Layers,
    Parameters,
    Published,
    TextEmbeddings,
    TextSettings,
    VideoModel,
)

if TYPE_CHECKING:
    import torch
    from torch import Tensor


_FEED_FORWARD = "(ff\\.net\\.0\\.proj|ff\\.net\\.2|proj_mlp|proj_out)"
_PROJECTIONS = "(to_q|to_k|to_v|to_out\\.0|add_q_proj|add_k_proj|add_v_proj|to_add_out)"
_ARGUMENTS = {  # Maps the transformer's argument names to the pipeline's.
    "encoder_hidden_states": "prompt_embeds",
    "encoder_attention_mask": "prompt_attention_mask",
    "pooled_projections": "pooled_prompt_embeds",
}
_DOUBLE: Layers = {
    "img_attn_qkv": ("attn.to_q", "attn.to_k", "attn.to_v"),
    "img_attn_proj": ("attn.to_out.0",),
    "img_mlp.fc1": ("ff.net.0.proj",),
    "img_mlp.fc2": ("ff.net.2",),
    "txt_attn_qkv": ("attn.add_q_proj", "attn.add_k_proj", "attn.add_v_proj"),
    "txt_attn_proj": ("attn.to_add_out",),
    "txt_mlp.fc1": ("ff_context.net.0.proj",),
    "txt_mlp.fc2": ("ff_context.net.2",),
}
_SINGLE: Layers = {"linear1": ("attn.to_q", "attn.to_k", "attn.to_v", "proj_mlp"), "linear2": ("proj_out",)}


class HunyuanVideo(VideoModel):
    """HunyuanVideo, which has dual-stream and single-stream blocks, a Llama text encoder and a CLIP text encoder."""

    kind = "hunyuan"
    title = "HunyuanVideo"
    pipeline = "HunyuanVideoPipeline"
    transformer = "HunyuanVideoTransformer3DModel"
    vae = "AutoencoderKLHunyuanVideo"
    text_parts = ("text_encoder", "tokenizer", "text_encoder_2", "tokenizer_2")
    # As in the authors' hyvideo/config.py: vae-precision and text-encoder-precision.
    vae_dtype = text_dtype = "float16"
    configuration: Mapping[str, Any] = {
        "num_attention_heads": 24,
        "attention_head_dim": 128,
        "num_layers": 20,
        "num_single_layers": 40,
        "num_refiner_layers": 2,
        "mlp_ratio": 4.0,
        "text_embed_dim": 4096,
        "pooled_projection_dim": 768,
    }
    blocks = ("num_layers", "num_single_layers")
    in_8_bits = 0.71
    streamable = 0.97
    published: tuple[Published, ...] = (
        Published(
            "HunyuanVideo",
            "hunyuanvideo-community/HunyuanVideo",
            Parameters(12.8e9, 0.25e9, 8.2e9),
        ),
    )
    licence = "Tencent Hunyuan Community: not for the EU, the UK and South Korea, outputs included"
    text_tokens = 256  # The authors' hyvideo/config.py: text-len
    sampling: Mapping[str, Any] = {
        "fps": 24,  # sample_video.py
        "steps": 50,  # infer-steps
        "guidance_scale": 6.0,  # embedded-cfg-scale
        "true_cfg_scale": 1.0,  # cfg-scale
        "shift": 7.0,  # flow-shift. For training, musubi-tuner suggests 3 if facial details are not learned.
    }
    cache_steps = 30  # huggingface.co/docs/diffusers/optimization/para_attn
    decoding_passes = 0.7
    vae_flops = (12e6, 23e6)  # with the overlap of its tiles
    comfyui: Mapping[str, tuple[str, Layers]] = {
        "transformer_blocks": ("double_blocks", _DOUBLE),
        "single_transformer_blocks": ("single_blocks", _SINGLE),
    }
    text_layers = r"context|attn\.(add_|to_add_out)"
    accepts_host_text_mask = True

    def encode_prompt(self, pipeline: Any, prompt: str, settings: TextSettings, device: torch.device) -> TextEmbeddings:
        """Return the Llama encoder's token embeddings and mask, and CLIP's pooled embedding."""
        template = {}
        if settings.prompt_template is not None:
            template = {"prompt_template": {"template": settings.prompt_template, "crop_start": 0}}
        tokens, pooled, mask = pipeline.encode_prompt(
            prompt=prompt, device=device, max_sequence_length=settings.max_sequence_length, **template
        )
        return {"encoder_hidden_states": tokens, "encoder_attention_mask": mask, "pooled_projections": pooled}

    def call_arguments(self, text: TextEmbeddings, sampling: Guidance) -> dict[str, Any]:
        """Return the pipeline's arguments for both prompts (positive and negative) and for the guidance scales."""
        names = _ARGUMENTS | {f"negative_{ours}": f"negative_{theirs}" for ours, theirs in _ARGUMENTS.items()}
        return {
            **{names[name]: tensor for name, tensor in text.items()},
            "guidance_scale": sampling.guidance_scale,
            "true_cfg_scale": sampling.true_cfg_scale,
        }

    def true_guidance(self, sampling: Guidance, expert: int = 0) -> float:
        """Return the classifier-free guidance scale, `true_cfg_scale`. HunyuanVideo's `guidance_scale` is separate."""
        return sampling.true_cfg_scale

    def random_text(self, transformer: Mapping[str, Any], tokens: int, device: torch.device) -> TextEmbeddings:
        """Return random text embeddings with a mask that includes every token."""
        import torch

        return {
            "encoder_hidden_states": torch.randn(1, tokens, transformer["text_embed_dim"], device=device),
            "encoder_attention_mask": torch.ones(1, tokens, device=device),
            "pooled_projections": torch.randn(1, transformer["pooled_projection_dim"], device=device),
        }

    def guidance_inputs(self, config: Any, guidance_scale: float | Tensor, latents: Tensor) -> dict[str, Tensor]:
        """Return the transformer's `guidance` input, 1000 * `guidance_scale` per clip, if it has such an input."""
        import torch

        if not config["guidance_embeds"]:
            return {}
        if isinstance(guidance_scale, torch.Tensor):
            return {"guidance": 1000 * guidance_scale.to(latents).expand(len(latents))}
        return {"guidance": 1000 * latents.new_full((len(latents),), guidance_scale)}  # A copy would wait for the GPU.

    def prepare(self, pipeline: Any) -> None:
        """Enable VAE tiling, skip attention masks for unpadded text, and keep prompts out of the log."""
        # The only warning in the pipeline's module quotes the part of each prompt that CLIP truncates.
        logging.getLogger(type(pipeline).__module__).setLevel(logging.ERROR)
        if pipeline.vae is not None:
            pipeline.vae.enable_tiling()  # Tiling starts above 256 px. Untiled 720p frames do not fit in GPU memory.
        if pipeline.transformer is not None:
            from magicid.video_models.whole_text import WholeText

            WholeText(pipeline.transformer)

    def compression(self, vae: Any) -> tuple[int, int]:
        """Return the VAE's compression ratios, which are 4 frames and 8 pixels for the published weights."""
        return vae["temporal_compression_ratio"], vae["spatial_compression_ratio"]

    def to_transformer_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Multiply the latents by the VAE's scaling factor."""
        return latents * vae["scaling_factor"]

    def to_vae_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """Divide the latents by the VAE's scaling factor."""
        return latents / vae["scaling_factor"]

    def forward_flops(self, transformer: Mapping[str, Any], video_tokens: int, text_tokens: int) -> Flops:
        """Count the operations of one forward pass on one clip.

        With hidden size h, MLP ratio r, and tokens = video_tokens + text_tokens:

            linear = 2 * (blocks * tokens * (4 + 2 * r) * h^2 + refiner blocks * text_tokens * 12 * h^2)
            attention = 4 * blocks * tokens^2 * h

        Each block has 4 * h^2 attention weights and 2 * r * h^2 feed-forward weights. The refiner blocks process only
        the text, and have r = 4.
        """
        width = transformer["num_attention_heads"] * transformer["attention_head_dim"]
        blocks = transformer["num_layers"] + transformer["num_single_layers"]
        tokens = video_tokens + text_tokens
        weights = (4 + 2 * transformer["mlp_ratio"]) * width**2
        refiner = transformer["num_refiner_layers"] * 12 * width**2
        return Flops(2 * (blocks * tokens * weights + text_tokens * refiner), 4 * blocks * tokens**2 * width)

    def lora_target_modules(self, lora: AdaptedLayers) -> str:
        """Return a regular expression for the adapted modules, which by default are all attention projections.

        `lora.blocks = "double"` limits them to the dual-stream blocks, which reportedly preserves motion better.
        `lora.layers = "all"` adds the feed-forward layers that process video. The text refiner and the text's
        feed-forward layers are never adapted.
        """
        single = "" if lora.blocks == "double" else "(single_)?"
        layers = f"(attn\\.{_PROJECTIONS}|{_FEED_FORWARD})" if lora.layers == "all" else f"attn\\.{_PROJECTIONS}"
        return f"{single}transformer_blocks\\.\\d+\\.{layers}"

    def projections(self, transformer: Mapping[str, Any]) -> int:
        """Count the adapted attention projections: eight per dual-stream block and three per single-stream block."""
        return 8 * int(transformer["num_layers"]) + 3 * int(transformer["num_single_layers"])


MODEL = HunyuanVideo()
