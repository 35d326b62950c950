"""HunyuanVideo (arXiv 2412.03603), 13 billion parameters.

Guidance is distilled into the transformer: `guidance_scale` is embedded (1000 times its value), one forward per step.
True classifier-free guidance (`true_cfg_scale` > 1) comes on top and is off as the model is meant to be used.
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
_ARGUMENTS = {  # of the transformer -> of the pipeline's call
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
    """Dual-stream and single-stream blocks, a Llama-type and a CLIP text encoder."""

    kind = "hunyuan"
    title = "HunyuanVideo"
    pipeline = "HunyuanVideoPipeline"
    transformer = "HunyuanVideoTransformer3DModel"
    vae = "AutoencoderKLHunyuanVideo"
    text_parts = ("text_encoder", "tokenizer", "text_encoder_2", "tokenizer_2")
    vae_dtype = text_dtype = "float16"  # its published code, hyvideo/config.py: vae-precision, text-encoder-precision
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
    published: tuple[Published, ...] = (
        Published(
            "HunyuanVideo",
            "hunyuanvideo-community/HunyuanVideo",
            Parameters(12.8e9, 0.25e9, 8.2e9),
        ),
    )
    licence = "Tencent Hunyuan Community: not for the EU, the UK and South Korea, outputs included"
    text_tokens = 256  # its published code, hyvideo/config.py: text-len
    sampling: Mapping[str, Any] = {
        "fps": 24,  # sample_video.py
        "steps": 50,  # infer-steps
        "guidance_scale": 6.0,  # embedded-cfg-scale
        "true_cfg_scale": 1.0,  # cfg-scale
        "shift": 7.0,  # flow-shift; for training, musubi-tuner suggests 3 where details of a face are not learned
    }
    comfyui: Mapping[str, tuple[str, Layers]] = {
        "transformer_blocks": ("double_blocks", _DOUBLE),
        "single_transformer_blocks": ("single_blocks", _SINGLE),
    }
    text_layers = r"context|attn\.(add_|to_add_out)"

    def encode_prompt(self, pipeline: Any, prompt: str, settings: TextSettings, device: torch.device) -> TextEmbeddings:
        """Tokens with their mask from the Llama-type encoder, one vector from CLIP."""
        template = {}
        if settings.prompt_template is not None:
            template = {"prompt_template": {"template": settings.prompt_template, "crop_start": 0}}
        tokens, pooled, mask = pipeline.encode_prompt(
            prompt=prompt, device=device, max_sequence_length=settings.max_sequence_length, **template
        )
        return {"encoder_hidden_states": tokens, "encoder_attention_mask": mask, "pooled_projections": pooled}

    def call_arguments(self, text: TextEmbeddings, sampling: Guidance) -> dict[str, Any]:
        """Text embeddings, those of the negative prompt too, and both kinds of guidance."""
        names = _ARGUMENTS | {f"negative_{ours}": f"negative_{theirs}" for ours, theirs in _ARGUMENTS.items()}
        return {
            **{names[name]: tensor for name, tensor in text.items()},
            "guidance_scale": sampling.guidance_scale,
            "true_cfg_scale": sampling.true_cfg_scale,
        }

    def true_guidance(self, sampling: Guidance, expert: int = 0) -> float:
        """`true_cfg_scale`, apart from the embedded one."""
        return sampling.true_cfg_scale

    def random_text(self, transformer: Mapping[str, Any], tokens: int, device: torch.device) -> TextEmbeddings:
        """With a mask that leaves no token out."""
        import torch

        return {
            "encoder_hidden_states": torch.randn(1, tokens, transformer["text_embed_dim"], device=device),
            "encoder_attention_mask": torch.ones(1, tokens, device=device),
            "pooled_projections": torch.randn(1, transformer["pooled_projection_dim"], device=device),
        }

    def guidance_inputs(self, config: Any, guidance_scale: float | Tensor, latents: Tensor) -> dict[str, Tensor]:
        """The embedded guidance of each row."""
        import torch

        if not config["guidance_embeds"]:
            return {}
        guidance = torch.as_tensor(guidance_scale, device=latents.device, dtype=latents.dtype)
        return {"guidance": 1000 * guidance.expand(len(latents))}

    def prepare(self, pipeline: Any) -> None:
        """Decode in tiles, attend without a mask where no text is padded, and keep prompts out of the log."""
        # The one warning of this module quotes the end of every prompt that CLIP does not read.
        logging.getLogger(type(pipeline).__module__).setLevel(logging.ERROR)
        if pipeline.vae is not None:
            pipeline.vae.enable_tiling()  # takes effect above one tile (256 px): whole 720p frames do not fit a card
        if pipeline.transformer is not None:
            from magicid.video_models.whole_text import WholeText

            WholeText(pipeline.transformer)

    def compression(self, vae: Any) -> tuple[int, int]:
        """4 frames and 8 pixels in the published one."""
        return vae["temporal_compression_ratio"], vae["spatial_compression_ratio"]

    def to_transformer_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """One factor for all channels."""
        return latents * vae["scaling_factor"]

    def to_vae_scale(self, latents: Tensor, vae: Any) -> Tensor:
        """One factor for all channels."""
        return latents / vae["scaling_factor"]

    def forward_flops(self, transformer: Mapping[str, Any], video_tokens: int, text_tokens: int) -> Flops:
        """In both kinds of block every token, of video and text, passes 4 h^2 weights of attention and 2 r h^2 of a
        feed-forward layer, and attends to all tokens; before them the text passes blocks of its own, where r is 4."""
        width = transformer["num_attention_heads"] * transformer["attention_head_dim"]
        blocks = transformer["num_layers"] + transformer["num_single_layers"]
        tokens = video_tokens + text_tokens
        weights = (4 + 2 * transformer["mlp_ratio"]) * width**2
        refiner = transformer["num_refiner_layers"] * 12 * width**2
        return Flops(2 * (blocks * tokens * weights + text_tokens * refiner), 4 * blocks * tokens**2 * width)

    def lora_target_modules(self, lora: AdaptedLayers) -> str:
        """Attention projections of all blocks, or with `lora.blocks = "double"` of the dual-stream blocks only (which
        is reported to keep motion better); with `lora.layers = "all"` also what the feed-forward layers do to the
        picture. The text refiner, and the feed-forward layers of the text, are never adapted."""
        single = "" if lora.blocks == "double" else "(single_)?"
        layers = f"(attn\\.{_PROJECTIONS}|{_FEED_FORWARD})" if lora.layers == "all" else f"attn\\.{_PROJECTIONS}"
        return f"{single}transformer_blocks\\.\\d+\\.{layers}"

    def projections(self, transformer: Mapping[str, Any]) -> int:
        """Eight in a dual-stream block, three in a single-stream one."""
        return 8 * int(transformer["num_layers"]) + 3 * int(transformer["num_single_layers"])


MODEL = HunyuanVideo()
