"""Counts how many tokens of a text the video model reads, using only its tokenizer (no torch and no weights)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from tokenizers import Tokenizer

from magicid import video_models
from magicid.models.locations import resolve_tokenizers
from magicid.recipe import Recipe


@dataclass(frozen=True)
class PromptLength:
    """The length of a text in tokens, and the model's limit. Tokens beyond the limit have no effect.

    `str()` gives "has 300 tokens, of which the video model reads the first 255", and never quotes the text.
    """

    tokens: int
    limit: int

    @property
    def too_long(self) -> bool:
        """Whether the text exceeds the limit and would be truncated."""
        return self.tokens > self.limit

    def __str__(self) -> str:
        return f"has {self.tokens} tokens, of which the video model reads the first {self.limit}"


def prompt_length(recipe: Recipe, text: str) -> PromptLength:
    """Count the tokens of a prompt, negative prompt or caption as the recipe's video model does. This is thread-safe.

    The limit is `backbone.max_sequence_length` minus the tokens that the model adds around every text. HunyuanVideo's
    second text encoder, CLIP, reads only the first 75 tokens. This does not lower the limit, because its main text
    encoder also reads the later tokens.

    Raises:
        BackboneError: the model folder does not exist.
    """
    settings = recipe.backbone
    tokenizer = _tokenizer(resolve_tokenizers(settings.path) / "tokenizer")
    # HunyuanVideo crops its default template from the embeddings except for one token, the same overhead as a bare
    # text.
    template = settings.prompt_template or "{}"
    cleaned = video_models.get(settings.kind).cleaned
    tokens = len(tokenizer.encode(cleaned(text), add_special_tokens=False).ids)
    around = len(tokenizer.encode(cleaned(template.format(text))).ids) - tokens
    return PromptLength(tokens, settings.max_sequence_length - around)


@lru_cache(maxsize=4)
def _tokenizer(folder: Path) -> Tokenizer:
    if (folder / "tokenizer.json").is_file():
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    else:  # Older folders need the tokenizer's own class.
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True).backend_tokenizer
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
