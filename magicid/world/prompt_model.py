"""Builds the small, untrained Qwen2-VL model that learns to rate how well a face world clip matches its prompt.

The face world is a synthetic dataset of cartoon clips, in which this model stands in for the full-size reward model.

The module also builds the model's tokenizer, processor and chat template.
"""

from __future__ import annotations

import json
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import Qwen2Tokenizer, Qwen2VLConfig, Qwen2VLForConditionalGeneration, Qwen2VLProcessor
from transformers.models.qwen2_vl.image_processing_qwen2_vl import Qwen2VLImageProcessor
from transformers.models.qwen2_vl.video_processing_qwen2_vl import Qwen2VLVideoProcessor

from magicid.world.language import ACTIONS, CLASS_WORDS, PLACES, VARIANTS, caption, vocabulary

SIZE = 48
FRAMES = 13
PATCH = 8
MERGE = 2
TEMPORAL = 2
DESCRIBE = "Describe the video."
SPECIAL = (
    "<|endoftext|>",
    "<|im_start|>",
    "<|im_end|>",
    "<|vision_start|>",
    "<|vision_end|>",
    "<|vision_pad|>",
    "<|image_pad|>",
    "<|video_pad|>",
)
# This is Qwen2-VL's chat template without the default system message.
CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n"
    "{% if message['content'] is string %}{{ message['content'] }}<|im_end|>\n"
    "{% else %}{% for content in message['content'] %}"
    "{% if content['type'] == 'image' %}<|vision_start|><|image_pad|><|vision_end|>"
    "{% elif content['type'] == 'video' %}<|vision_start|><|video_pad|><|vision_end|>"
    "{% elif 'text' in content %}{{ content['text'] }}{% endif %}{% endfor %}<|im_end|>\n"
    "{% endif %}{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def make_tokenizer(rating_question: str) -> Qwen2Tokenizer:
    """Train a Qwen2-style byte-level BPE tokenizer on the face world's captions and `rating_question`.

    `rating_question` is the template that asks the model to rate a clip against a prompt. Every known word is one
    token, and other text falls back to bytes. Each digit is a separate token, so "10" is two tokens, as in the real
    Qwen2 tokenizer.
    """
    template: Any = Qwen2Tokenizer()._tokenizer
    bpe = Tokenizer(models.BPE())
    bpe.normalizer = template.normalizer
    bpe.pre_tokenizer = template.pre_tokenizer
    bpe.decoder = decoders.ByteLevel()
    captions = [
        caption(action, place, class_word=word, variant=variant)
        for action in (None, *range(len(ACTIONS)))
        for place in range(len(PLACES))
        for word in CLASS_WORDS
        for variant in range(VARIANTS)
    ]
    words = [form for word in vocabulary() for form in (word, f" {word}", f'"{word}')]
    texts = [*captions, *words, rating_question.format(prompt=""), DESCRIBE, "user\n", "assistant\n", "system\n"] * 3
    trainer = trainers.BpeTrainer(
        vocab_size=2000,
        min_frequency=2,
        show_progress=False,
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
    )
    bpe.train_from_iterator(texts, trainer)
    bpe_model = json.loads(bpe.to_str())["model"]
    merges: Any = [tuple(m.split(" ")) if isinstance(m, str) else tuple(m) for m in bpe_model["merges"]]
    tokenizer = Qwen2Tokenizer(vocab=bpe_model["vocab"], merges=merges, eos_token="<|im_end|>", model_max_length=512)
    tokenizer.add_special_tokens({"additional_special_tokens": list(SPECIAL)})
    return tokenizer


def make_processor(rating_question: str) -> Qwen2VLProcessor:
    """Build a processor that uses every frame and does not resize clips of 48 x 48 pixels."""
    shared: dict[str, Any] = {"patch_size": PATCH, "merge_size": MERGE, "temporal_patch_size": TEMPORAL}
    size: dict[str, Any] = {"shortest_edge": SIZE * SIZE, "longest_edge": SIZE * SIZE}
    norm: dict[str, Any] = {"image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]}
    return Qwen2VLProcessor(
        image_processor=Qwen2VLImageProcessor(size=size, **norm, **shared),
        tokenizer=make_tokenizer(rating_question),
        video_processor=Qwen2VLVideoProcessor(
            size=size, do_sample_frames=False, cap_pixels_per_frame=False, **norm, **shared
        ),
        chat_template=CHAT_TEMPLATE,
    )


def make_model(tokenizer: Qwen2Tokenizer) -> Qwen2VLForConditionalGeneration:
    """Build the untrained model, which has about 1.8 million parameters."""
    width = 160

    def token_id(name: str) -> int:
        return int(tokenizer.get_vocab()[name])

    config = Qwen2VLConfig(
        vision_config={
            "depth": 3,
            "embed_dim": 96,
            "hidden_size": width,
            "num_heads": 4,
            "mlp_ratio": 3,
            "patch_size": PATCH,
            "spatial_merge_size": MERGE,
            "temporal_patch_size": TEMPORAL,
        },
        text_config={
            "vocab_size": len(tokenizer),
            "hidden_size": width,
            "intermediate_size": 400,
            "num_hidden_layers": 4,
            "num_attention_heads": 4,
            "num_key_value_heads": 4,
            "max_position_embeddings": 1024,
            "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [8, 6, 6]},
            "bos_token_id": None,
            "eos_token_id": token_id("<|im_end|>"),
            "pad_token_id": token_id("<|endoftext|>"),
        },
        image_token_id=token_id("<|image_pad|>"),
        video_token_id=token_id("<|video_pad|>"),
        vision_start_token_id=token_id("<|vision_start|>"),
        vision_end_token_id=token_id("<|vision_end|>"),
        tie_word_embeddings=True,
    )
    return Qwen2VLForConditionalGeneration(config)
