"""Tiny pipeline folders with random weights for the production model classes, and recipes that use them.

They take seconds to create. Clips have 5 frames of at least 16x16 pixels, and the VAEs compress by 4 in time and by 8
in space.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from diffusers import (
    AutoencoderKLHunyuanVideo,
    AutoencoderKLWan,
    FlowMatchEulerDiscreteScheduler,
    HunyuanVideoPipeline,
    HunyuanVideoTransformer3DModel,
    UniPCMultistepScheduler,
    WanPipeline,
    WanTransformer3DModel,
)
from transformers import (
    CLIPTextConfig,
    CLIPTextModel,
    LlamaConfig,
    LlamaModel,
    T5Tokenizer,
    UMT5Config,
    UMT5EncoderModel,
)

from magicid import recipe
from magicid.utils.devices import device_name
from magicid.world.text_encoders import clip_tokenizer, llama_tokenizer

DEVICE = torch.device(device_name())  # Tests marked `gpu` run their models here: on the GPU, or else on the CPU.
torch.backends.cudnn.allow_tf32 = False  # TF32 would leave float32 convolutions only ten bits of mantissa.
GPU_ROUNDING = 1e-3  # A GPU sums in a different order, and each sampling step carries the difference forward.
ROUNDING = 1e-5 if DEVICE.type == "cpu" else GPU_ROUNDING  # The absolute tolerance for comparing clips.

WORDS = [
    "a",
    "person",
    "man",
    "woman",
    "nods",
    "jumps",
    "walks",
    "talks",
    "in",
    "on",
    "the",
    "kitchen",
    "beach",
    "snow",
]


def tiny_hunyuan_folder(path: Path, seed: int = 0) -> Path:
    """Write a HunyuanVideoPipeline folder with one double and one single block, and Llama and CLIP encoders."""
    torch.manual_seed(seed)
    transformer = HunyuanVideoTransformer3DModel(
        in_channels=4,
        out_channels=4,
        num_attention_heads=2,
        attention_head_dim=12,
        num_layers=1,
        num_single_layers=1,
        num_refiner_layers=1,
        mlp_ratio=2.0,
        text_embed_dim=16,
        pooled_projection_dim=8,
        rope_axes_dim=(4, 4, 4),
        guidance_embeds=True,
    )
    vae = AutoencoderKLHunyuanVideo(
        latent_channels=4,
        block_out_channels=(8, 8, 8, 8),
        layers_per_block=1,
        norm_num_groups=4,
        mid_block_add_attention=False,
    )
    llama_tokens = llama_tokenizer(WORDS)
    clip_tokens = clip_tokenizer(WORDS)
    llama = LlamaModel(
        LlamaConfig(
            vocab_size=len(llama_tokens),
            hidden_size=16,
            intermediate_size=16,
            num_hidden_layers=3,
            num_attention_heads=2,
            max_position_embeddings=512,
            bos_token_id=llama_tokens.bos_token_id,
            eos_token_id=llama_tokens.eos_token_id,
            pad_token_id=llama_tokens.pad_token_id,
        )
    )
    clip = CLIPTextModel(
        CLIPTextConfig(
            vocab_size=len(clip_tokens),
            hidden_size=8,
            intermediate_size=8,
            num_hidden_layers=1,
            num_attention_heads=2,
            projection_dim=8,
            bos_token_id=clip_tokens.bos_token_id,
            eos_token_id=clip_tokens.eos_token_id,
            pad_token_id=clip_tokens.pad_token_id,
        )
    )
    HunyuanVideoPipeline(
        text_encoder=llama.eval(),
        tokenizer=llama_tokens,
        transformer=transformer,
        vae=vae,
        scheduler=FlowMatchEulerDiscreteScheduler(shift=7.0),
        text_encoder_2=clip.eval(),
        tokenizer_2=clip_tokens,
    ).save_pretrained(path)
    return path


def wan_transformer(heads: int = 2) -> WanTransformer3DModel:
    return WanTransformer3DModel(
        patch_size=(1, 2, 2),
        num_attention_heads=heads,
        attention_head_dim=12,
        in_channels=4,
        out_channels=4,
        text_dim=16,
        freq_dim=32,
        ffn_dim=32,
        num_layers=2,
        rope_max_seq_len=32,
    )


def tiny_wan_folder(path: Path, seed: int = 0, *, vae: dict[str, Any] | None = None, **settings: Any) -> Path:
    """Write a WanPipeline folder with two blocks, a UMT5 encoder, and the UniPC scheduler of real Wan folders.

    `settings` are passed to the pipeline. With a `boundary_ratio`, it has two experts.
    """
    torch.manual_seed(seed)
    transformer = wan_transformer()
    if "boundary_ratio" in settings:
        settings["transformer_2"] = wan_transformer()
    autoencoder = AutoencoderKLWan(
        base_dim=4,
        z_dim=4,
        dim_mult=[1, 1, 1, 1],
        num_res_blocks=1,
        temperal_downsample=[False, True, True],
        latents_mean=[0.1, -0.2, 0.3, 0.0],
        latents_std=[1.5, 0.5, 2.0, 1.0],
        **(vae or {}),
    )
    pieces = [("<pad>", 0.0), ("</s>", 0.0), ("<unk>", 0.0), ("▁", -4.0)]
    pieces += [(f"▁{word}", -1.0) for word in WORDS] + [(chr(c), -5.0) for c in range(ord("a"), ord("z") + 1)]
    tokens = T5Tokenizer(vocab=pieces, extra_ids=0)
    encoder = UMT5EncoderModel(
        UMT5Config(
            vocab_size=len(tokens),
            d_model=16,
            d_kv=8,
            d_ff=16,
            num_layers=1,
            num_heads=2,
            pad_token_id=0,
            relative_attention_num_buckets=8,
        )
    )
    WanPipeline(
        tokenizer=tokens,
        text_encoder=encoder.eval(),
        vae=autoencoder,
        transformer=transformer,
        scheduler=UniPCMultistepScheduler(prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=3.0),
        **settings,
    ).save_pretrained(path)
    return path


def tiny_folder(name: str, path: Path) -> Path:
    """Write the tiny pipeline folder that matches a bundled GPU recipe."""
    if name == "wan22-480p":
        return tiny_wan_folder(path, boundary_ratio=0.875)
    if name == "wan22-5b":
        vae = {"in_channels": 12, "out_channels": 12, "patch_size": 2, "scale_factor_spatial": 16, "is_residual": True}
        return tiny_wan_folder(path, vae=vae, expand_timesteps=True)
    return tiny_wan_folder(path) if name.startswith("wan") else tiny_hunyuan_folder(path)


def tiny_recipe(name: str, folder: Path, **changes: Any) -> recipe.Recipe:
    """Load a bundled GPU recipe, such as `wan-480p`, and shrink it to fit a tiny folder.

    Only the folder, dtype, sizes and step counts change, and masks are ellipses. `changes` are dotted keys with `__` in
    place of the dot.
    """
    tiny = {
        "backbone.path": str(folder),
        "backbone.dtype": "float32",
        "backbone.max_sequence_length": 16,
        "sampling.frames": 5,
        "rewards.semantics_frames": 5,
        "sampling.height": 32,
        "sampling.width": 64 if name == "wan22-5b" else 48,
        "sampling.steps": 3,
        "repository.sampling_steps": 0,
        "sft.segmenter": "",
        "stills.times": 0,
        "lora.rank": 4,
        "lora.alpha": 8,
    }
    if "wan" not in name:
        tiny["backbone.prompt_template"] = "{}"
    return recipe.load(name, {**tiny, **{key.replace("__", "."): value for key, value in changes.items()}})
