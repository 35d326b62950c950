"""The two small text encoders of the face world's HunyuanVideo pipeline, and their tokenizers.

The face world is a synthetic dataset of cartoon people. Its pipeline is a miniature that runs on a CPU.

HunyuanVideo conditions on the per-token states of a Llama model (the third-to-last hidden state) and on the pooled
output of a CLIP text model. In the face world, these two encoders have only a few hundred thousand parameters. Every
word in the face world's vocabulary is one token, and other text falls back to letters and bytes. The encoders are
briefly trained to classify actions and places, so that paraphrases of a caption get similar embeddings. They are frozen
afterwards.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tokenizers import Tokenizer, pre_tokenizers, trainers
from tokenizers.models import BPE
from torch import Tensor, nn
from torch.nn import functional as F
from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer, LlamaConfig, LlamaModel, LlamaTokenizerFast

from magicid.world import language
from magicid.world.training.loop import train_loop

WIDTH = 64
MAX_SEQUENCE_LENGTH = 20
PROMPT_TEMPLATE = {"template": "{}", "crop_start": 0}
CLASS_WORDS = ("person", "man", "woman")
BATCH = 128


@dataclass(frozen=True)
class PromptEmbeddings:
    """The text conditioning that the video transformer receives for B prompts.

    Attributes:
        tokens: The Llama encoder's states (B, L, D), for L tokens of width D.
        mask: The attention mask (B, L) of those tokens.
        pooled: The CLIP encoder's pooled output (B, D).
    """

    tokens: Tensor
    mask: Tensor
    pooled: Tensor

    def __getitem__(self, rows: Tensor) -> PromptEmbeddings:
        return PromptEmbeddings(self.tokens[rows], self.mask[rows], self.pooled[rows])


def _merges(words: Sequence[str], suffix: str | None) -> list[Any]:
    """Learn the ordered list of byte-pair merges that turns each of ``words`` into a single token."""
    options: dict[str, Any] = {} if suffix is None else {"end_of_word_suffix": suffix}
    tokenizer = Tokenizer(BPE(**options))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    trainer = trainers.BpeTrainer(vocab_size=100_000, min_frequency=0, show_progress=False, **options)
    tokenizer.train_from_iterator(sorted(set(words)), trainer)
    return [(left, right) for left, right in json.loads(tokenizer.to_str())["model"]["merges"]]


def _vocabulary(base_tokens: Sequence[str], merges: Sequence[Any]) -> dict[str, int]:
    tokens = dict.fromkeys([*base_tokens, *(left + right for left, right in merges)])
    return {token: i for i, token in enumerate(tokens)}


def llama_tokenizer(words: Sequence[str]) -> LlamaTokenizerFast:
    """Build a Llama tokenizer that encodes each of ``words`` as one token and other text as letters or bytes."""
    merges = _merges(["▁" + word for word in words], None)
    letters = [*(chr(c) for c in range(33, 127)), "▁"]
    base_tokens = ["<unk>", "<s>", "</s>", "<pad>", *(f"<0x{byte:02X}>" for byte in range(256)), *letters]
    return LlamaTokenizerFast(
        vocab=_vocabulary(base_tokens, merges),
        merges=merges,
        pad_token="<pad>",
        padding_side="right",
        add_bos_token=True,
    )


def clip_tokenizer(words: Sequence[str]) -> CLIPTokenizer:
    """Build a CLIP tokenizer that encodes each of ``words`` as one token and other text as bytes."""
    merges = _merges(words, "</w>")
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    base_tokens = ["<|startoftext|>", "<|endoftext|>", "<|pad|>", *letters, *(letter + "</w>" for letter in letters)]
    return CLIPTokenizer(
        vocab=_vocabulary(base_tokens, merges), merges=list(merges), pad_token="<|pad|>", model_max_length=77
    )


class TextEncoders(nn.Module):
    """The Llama and CLIP text encoders, plus the linear action and place classifiers used to train them."""

    def __init__(self, llama_tokens: LlamaTokenizerFast, clip_tokens: CLIPTokenizer) -> None:
        super().__init__()
        self.llama_tokens = llama_tokens
        self.clip_tokens = clip_tokens
        # The pipeline uses the third-to-last hidden state. With three layers, that is the first layer's output.
        self.llama = LlamaModel(
            LlamaConfig(
                vocab_size=len(llama_tokens),
                hidden_size=WIDTH,
                intermediate_size=2 * WIDTH,
                num_hidden_layers=3,
                num_attention_heads=4,
                max_position_embeddings=512,
                initializer_range=0.05,
                bos_token_id=llama_tokens.bos_token_id,
                eos_token_id=llama_tokens.eos_token_id,
                pad_token_id=llama_tokens.pad_token_id,
            )
        )
        self.clip = CLIPTextModel(
            CLIPTextConfig(
                vocab_size=len(clip_tokens),
                hidden_size=WIDTH,
                intermediate_size=2 * WIDTH,
                num_hidden_layers=2,
                num_attention_heads=4,
                projection_dim=WIDTH,
                max_position_embeddings=77,
                hidden_act="gelu",
                bos_token_id=clip_tokens.bos_token_id,
                eos_token_id=clip_tokens.eos_token_id,
                pad_token_id=clip_tokens.pad_token_id,
            )
        )
        # Unit-variance embeddings let the transformer distinguish words from its first training step.
        nn.init.normal_(self.llama.embed_tokens.weight, std=1.0)
        classes = len(language.ACTIONS) + len(language.PLACES) + 2
        self.read_tokens = nn.Linear(WIDTH, classes)
        self.read_pooled = nn.Linear(WIDTH, classes)

    def embed(self, prompts: Sequence[str]) -> PromptEmbeddings:
        """Embed prompts exactly as HunyuanVideoPipeline does when given PROMPT_TEMPLATE and MAX_SEQUENCE_LENGTH."""
        device = self.read_pooled.weight.device
        texts = [PROMPT_TEMPLATE["template"].format(prompt) for prompt in prompts]  # type: ignore[attr-defined]
        llama = self.llama_tokens(
            texts, max_length=MAX_SEQUENCE_LENGTH, padding="max_length", truncation=True, return_tensors="pt"
        ).to(device)
        states = self.llama(
            input_ids=llama.input_ids, attention_mask=llama.attention_mask, output_hidden_states=True
        ).hidden_states
        clip = self.clip_tokens(list(prompts), padding="longest", max_length=77, truncation=True, return_tensors="pt")
        pooled = self.clip(clip.input_ids.to(device)).pooler_output
        return PromptEmbeddings(states[-3], llama.attention_mask.float(), pooled)


def _training_prompt(rng: np.random.Generator) -> tuple[str, int, int]:
    """Sample a caption or caption fragment and return it with its action and place labels.

    If the text names no action or no place, the corresponding label is an extra class after the last real one.
    """
    pair = int(rng.integers(len(language.ACTIONS))), int(rng.integers(len(language.PLACES)))
    word = str(rng.choice(CLASS_WORDS))
    variant = int(rng.integers(language.VARIANTS))
    text = language.caption(*pair, class_word=word, variant=variant)
    words = text.split()
    if rng.random() < 0.3:
        start, end = sorted(rng.integers(0, len(words) + 1, 2))
        text = " ".join(words[start:end])
    action, place = language.parse(text)
    none_classes = (len(language.ACTIONS), len(language.PLACES))
    return text, none_classes[0] if action is None else action, none_classes[1] if place is None else place


def train_text_encoders(work: Path, device: str = "cpu", steps: int = 300) -> TextEncoders:
    """Build and briefly train the Llama and CLIP text encoders, and return them frozen and in evaluation mode.

    Training resumes from the checkpoint under ``work`` if there is one.
    """
    torch.manual_seed(0)
    words = language.vocabulary()
    encoders = TextEncoders(llama_tokenizer(words), clip_tokenizer(words)).to(device)
    optimizer = torch.optim.AdamW(encoders.parameters(), lr=2e-3, betas=(0.9, 0.98), weight_decay=1e-3)
    action_classes = len(language.ACTIONS) + 1

    def step(_: int, rng: np.random.Generator) -> dict[str, Tensor]:
        texts, *labels = zip(*(_training_prompt(rng) for _ in range(BATCH)))
        action, place = (torch.tensor(column, device=device) for column in labels)
        embedded = encoders.embed(texts)
        mask = embedded.mask[..., None]
        mean = (embedded.tokens * mask).sum(1) / mask.sum(1)
        losses = []
        accuracies = []
        for logits in (encoders.read_tokens(mean), encoders.read_pooled(embedded.pooled)):
            for head_logits, label in ((logits[:, :action_classes], action), (logits[:, action_classes:], place)):
                losses.append(F.cross_entropy(head_logits, label))
                accuracies.append((head_logits.argmax(1) == label).float().mean())
        return {"loss": torch.stack(losses).sum(), "accuracy": torch.stack(accuracies).mean()}

    train_loop("text encoders", encoders, optimizer, step, steps=steps, folder=work / "text_encoders", log_every=100)
    return encoders.eval().requires_grad_(False)
