"""HunyuanVideo 1.5, as another package would define it. It has run only with tiny random weights."""

from __future__ import annotations

import torch

from magicid.video_models.base import Flops, Parameters, Published, VideoModel

TEXT_INPUTS = ("encoder_hidden_states", "encoder_attention_mask", "encoder_hidden_states_2", "encoder_attention_mask_2")


class HunyuanVideo15(VideoModel):
    title = "HunyuanVideo 1.5"
    pipeline = "HunyuanVideo15Pipeline"
    transformer = "HunyuanVideo15Transformer3DModel"
    vae = "AutoencoderKLHunyuanVideo15"
    text_parts = ("text_encoder", "tokenizer", "text_encoder_2", "tokenizer_2")
    configuration = {"num_attention_heads": 16, "attention_head_dim": 128, "num_layers": 54}  # noqa: RUF012 -- read-only
    blocks = ("num_layers",)
    published = (
        Published(title, "hunyuanvideo-community/HunyuanVideo-1.5-Diffusers-480p_t2v", Parameters(8.3e9, 1.3e9, 7.3e9)),
    )
    licence = "Tencent Hunyuan Community"
    text_tokens = 1000
    sampling = {"fps": 24, "steps": 50, "guidance_scale": 6.0, "shift": 5.0}  # noqa: RUF012 -- read-only
    text_layers = r"context|image_embedder|attn\.(add_|to_add_out)"

    def load_pipeline(self, folder, **options):
        """Always read the VAE, because this pipeline's constructor fails without it."""
        absent = {"vae": options.pop("vae")} if "vae" in options else {}
        pipeline = super().load_pipeline(folder, **options)
        pipeline.register_modules(**absent)
        return pipeline

    def encode_prompt(self, pipeline, prompt, settings, device):
        pipeline.tokenizer_max_length = settings.max_sequence_length
        return dict(zip(TEXT_INPUTS, pipeline.encode_prompt(prompt, device)))

    def random_text(self, transformer, tokens, device):
        first, second = (torch.randn(1, tokens, transformer[key]) for key in ("text_embed_dim", "text_embed_2_dim"))
        mask = torch.ones(1, tokens)
        return {name: tensor.to(device) for name, tensor in zip(TEXT_INPUTS, (first, mask, second, mask))}

    def true_guidance(self, sampling, expert=0):
        return sampling.guidance_scale

    def latent_channels(self, transformer):
        return transformer["out_channels"]

    def velocity(self, transformer, latents, timesteps, inputs):
        """Append the zeros that mean "no reference image": its latents, its mask and its embedding."""
        zeros = torch.zeros_like(latents)
        image = latents.new_zeros(len(latents), 1, transformer.config.image_embed_dim)
        widened = torch.cat([latents, zeros, zeros[:, :1]], 1)
        return super().velocity(transformer, widened, timesteps.to(latents), {**inputs, "image_embeds": image})

    def compression(self, vae):
        return vae["temporal_compression_ratio"], vae["spatial_compression_ratio"]

    def to_transformer_scale(self, latents, vae):
        return latents * vae["scaling_factor"]

    def to_vae_scale(self, latents, vae):
        return latents / vae["scaling_factor"]

    def forward_flops(self, transformer, video_tokens, text_tokens):
        width = self.width(transformer)
        blocks = transformer["num_layers"]
        tokens = video_tokens + text_tokens
        return Flops(24 * blocks * tokens * width**2, 4 * blocks * tokens**2 * width)

    def lora_target_modules(self, lora):
        return r"transformer_blocks\.\d+\.attn\.(to_q|to_k|to_v|to_out\.0)"

    def projections(self, transformer):
        return 4 * transformer["num_layers"]


MODEL = HunyuanVideo15()
