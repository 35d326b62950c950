"""The models of the GPU recipes in their published sizes, without weights. Create them inside `ShapesOnly`.

The sizes are those of the config.json files in the publishers' repositories.
"""

from __future__ import annotations

import diffusers
import torch
import transformers
from torch import nn

from magicid.models.backbones.pipeline import PipelineBackbone
from magicid.rewards.dynamics import MotionReward
from magicid.rewards.recogniser import Recogniser
from magicid.rewards.semantics import SemanticsReward
from tests.simulated_gpu.device import DEVICE
from tests.simulated_gpu.shapes_only import placeholder_like

TEXT_ENCODERS = {
    "UMT5EncoderModel": {  # UMT5-XXL
        "vocab_size": 256384, "d_model": 4096, "d_ff": 10240, "d_kv": 64, "num_heads": 64, "num_layers": 24,
    },
    "LlamaModel": {  # Llama 3 8B, as in LLaVA
        "vocab_size": 128320, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 8192,
    },
    "CLIPTextModel": {  # CLIP ViT-L/14
        "vocab_size": 49408, "hidden_size": 768, "intermediate_size": 3072, "num_hidden_layers": 12,
        "num_attention_heads": 12,
    },
}  # fmt: skip
QWEN_VISION = {
    "depth": 32, "hidden_size": 1280, "intermediate_size": 3420, "num_heads": 16, "out_hidden_size": 3584,
    "patch_size": 14, "spatial_merge_size": 2, "temporal_patch_size": 2, "window_size": 112,
    "fullatt_block_indexes": [7, 15, 23, 31],
}  # fmt: skip
QWEN_TEXT = {
    "vocab_size": 152064, "hidden_size": 3584, "intermediate_size": 18944, "num_hidden_layers": 28,
    "num_attention_heads": 28, "num_key_value_heads": 4, "bos_token_id": None, "eos_token_id": None,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [16, 24, 24]},
}  # fmt: skip
QWEN_PIXELS = {"shortest_edge": 3136, "longest_edge": 12845056}  # of one frame


def without_weights(create, dtype=torch.float32) -> nn.Module:
    """Create a frozen model on the CPU, in the dtypes that `from_pretrained` would give it."""
    with torch.device("meta"):
        model = create()
    float32_modules = set(getattr(model, "_keep_in_fp32_modules", None) or ()) if hasattr(model, "from_config") else ()
    loaded = {}  # Tied weights stay tied.
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        owner, _, attribute = name.rpartition(".")
        own_dtype = torch.float32 if set(name.split(".")) & set(float32_modules) else dtype
        weight = nn.Parameter(placeholder_like(parameter.to(own_dtype), "cpu"), requires_grad=False)
        setattr(model.get_submodule(owner), attribute, loaded.setdefault(parameter, weight))
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, placeholder_like(buffer, "cpu"))
    return model.eval()


def _skip_repeated_chunks(vae, half: nn.Module) -> None:
    """Save time on tiles: from the fourth chunk of frames on, only allocate the result.

    These chunks repeat the third one's allocations. The count misses at most one tile's pixels, 0.05 GiB.
    """
    forward = half.forward
    results = []

    def forward_or_allocate(x, feat_cache, **options):
        if feat_cache[0] is None:
            results.clear()
        if vae.use_tiling and len(results) >= 3:
            return placeholder_like(results[-1], DEVICE)
        result = forward(x, feat_cache=feat_cache, **options)
        results.append(placeholder_like(result, "meta"))
        return result

    half.forward = forward_or_allocate


class FullSizeBackbone(PipelineBackbone):
    """Loads a tiny folder for its tokenizers and pipeline settings, and replaces its models with full-size ones."""

    def _prepare(self, pipeline) -> None:
        for name, tiny in pipeline.components.items():
            if isinstance(tiny, nn.Module):
                setattr(pipeline, name, without_weights(lambda tiny=tiny: self._create(type(tiny)), tiny.dtype))
        super()._prepare(pipeline)
        if isinstance(pipeline.vae, diffusers.AutoencoderKLWan):
            for half in (pipeline.vae.encoder, pipeline.vae.decoder):
                _skip_repeated_chunks(pipeline.vae, half)

    def _create(self, model_class):
        if model_class.__name__ in TEXT_ENCODERS:
            return model_class(model_class.config_class(**TEXT_ENCODERS[model_class.__name__]))
        published = self.model.published_as(self.recipe.backbone.path)
        return model_class(**(published.vae if model_class.__name__ == self.model.vae else published.transformer))

    def _config(self, part: str):
        if getattr(self.pipeline, part) is not None:
            return super()._config(part)
        with torch.device("meta"):
            return self._create(getattr(diffusers, getattr(self.model, part))).config


class _ResidualUnit(nn.Module):
    """A unit of ArcFace's ResNet (arXiv:1801.07698), with its batch norms folded into the convolutions as in ONNX."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.path = nn.Sequential(
            nn.BatchNorm2d(inputs),
            nn.Conv2d(inputs, outputs, 3, 1, 1),
            nn.PReLU(outputs),
            nn.Conv2d(outputs, outputs, 3, stride, 1),
        )
        self.shortcut = nn.Conv2d(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x):
        return self.path(x) + self.shortcut(x)


def _resnet_100() -> nn.Module:
    layers = [nn.Conv2d(3, 64, 3, 1, 1), nn.PReLU(64)]
    width = 64
    for outputs, units in ((64, 3), (128, 13), (256, 30), (512, 3)):
        layers += [_ResidualUnit(width, outputs, 2), *(_ResidualUnit(outputs, outputs, 1) for _ in range(units - 1))]
        width = outputs
    return nn.Sequential(*layers, nn.BatchNorm2d(512), nn.Flatten(), nn.Linear(512 * 7 * 7, 512))


class FullSizeRecogniser(Recogniser):
    """The ResNet-100 of AuraFace and antelopev2, behind the product's own alignment."""

    def __init__(self) -> None:
        nn.Module.__init__(self)
        self._side = 112
        self._mean = 127.5
        self._std = 127.5
        self._network = without_weights(_resnet_100).to(DEVICE)


def motion_reward(folder, definition) -> MotionReward:
    """Return RAFT (large) with its usual 12 updates. `folder` holds random weights, which have the published size."""
    return MotionReward(MotionReward.from_pretrained(folder, str(DEVICE)).model, definition=definition)


def semantics_reward(folder, frames: int) -> SemanticsReward:
    """Return Qwen2.5-VL-7B. `folder` holds a tiny one, of which the tokenizer and the chat template are used."""
    processor = transformers.AutoProcessor.from_pretrained(folder)
    processor.video_processor = transformers.Qwen2VLVideoProcessor(size=QWEN_PIXELS, do_sample_frames=False)
    tiny = transformers.AutoConfig.from_pretrained(folder).to_dict()
    tokens = {key: value for key, value in tiny.items() if key.endswith("_token_id")}
    config = transformers.Qwen2_5_VLConfig(vision_config=QWEN_VISION, text_config=QWEN_TEXT, **tokens)
    model = without_weights(lambda: transformers.Qwen2_5_VLForConditionalGeneration(config), torch.bfloat16)
    return SemanticsReward(model.to(DEVICE), processor, frames)
