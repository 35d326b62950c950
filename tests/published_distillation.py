"""Writes a random LoRA in the layout of LightX2V's `wan2.1_t2v_14b_lora_rank64_lightx2v_4step.safetensors`.

At Wan 14B's size, this layout has that file's 1,459 bfloat16 tensors. It has no alpha, and holds differences of the
biases, the norms, the patch embedding and the output layer.
"""

import torch
from safetensors.torch import save_file

_IN_BLOCKS = {
    **{f"self_attn.{x}": f"attn1.to_{x}" for x in "qkv"},
    **{f"cross_attn.{x}": f"attn2.to_{x}" for x in "qkv"},
    "self_attn.o": "attn1.to_out.0",
    "cross_attn.o": "attn2.to_out.0",
    "ffn.0": "ffn.net.0.proj",
    "ffn.2": "ffn.net.2",
    **{f"self_attn.norm_{x}": f"attn1.norm_{x}" for x in "qk"},
    **{f"cross_attn.norm_{x}": f"attn2.norm_{x}" for x in "qk"},
    "norm3": "norm2",
}
_OUTSIDE_BLOCKS = {
    "text_embedding.0": "condition_embedder.text_embedder.linear_1",
    "text_embedding.2": "condition_embedder.text_embedder.linear_2",
    "time_embedding.0": "condition_embedder.time_embedder.linear_1",
    "time_embedding.2": "condition_embedder.time_embedder.linear_2",
    "time_projection.1": "condition_embedder.time_proj",
    "patch_embedding": "patch_embedding",
    "head.head": "proj_out",
}


@torch.no_grad()
def write_and_merge(transformer, file, *, strength=1.0, seed=0, rank=8):
    """Write the file for a diffusers transformer, and add `strength` times its effect to that transformer's weights."""
    names = dict(_OUTSIDE_BLOCKS)
    for number in range(len(transformer.blocks)):
        names |= {f"blocks.{number}.{theirs}": f"blocks.{number}.{ours}" for theirs, ours in _IN_BLOCKS.items()}
    generator = torch.Generator().manual_seed(seed)

    def random(*shape):
        return (0.1 * torch.randn(shape, generator=generator)).bfloat16()

    tensors = {}
    for name, path in names.items():
        layer = transformer.get_submodule(path)
        prefix = f"diffusion_model.{name}"
        if layer.weight.ndim == 2 and name != "head.head":
            down = tensors[f"{prefix}.lora_down.weight"] = random(rank, layer.in_features)
            up = tensors[f"{prefix}.lora_up.weight"] = random(layer.out_features, rank)
            difference = up.float() @ down.float()
        else:
            difference = tensors[f"{prefix}.diff"] = random(*layer.weight.shape)
        layer.weight += strength * difference.float()
        if getattr(layer, "bias", None) is not None:
            tensors[f"{prefix}.diff_b"] = random(*layer.bias.shape)
            layer.bias += strength * tensors[f"{prefix}.diff_b"].float()
    file.parent.mkdir(parents=True, exist_ok=True)
    save_file(tensors, file)
