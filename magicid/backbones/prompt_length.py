"""How much of a text the video model reads: counted by its tokenizer alone, without torch or the model's weights."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from tokenizers import Tokenizer

from magicid import video_models
from magicid.models.locations import resolve
from magicid.recipe import Recipe


@dataclass(frozen=True)
class PromptLength:
    """Length of a text in tokens, and the most that the video model reads; what is beyond has no effect.

    As text: "has 300 tokens, of which the video model reads the first 255". It never quotes the text itself.
    """

    tokens: int
    limit: int

    @property
    def too_long(self) -> bool:
        """Whether the end of the text would be lost."""
        return self.tokens > self.limit

    def __str__(self) -> str:
        return f"has {self.tokens} tokens, of which the video model reads the first {self.limit}"


def prompt_length(recipe: Recipe, text: str) -> PromptLength:
    """Count a prompt, negative prompt or caption as the recipe's video model will; safe in several threads.

    The limit is `backbone.max_sequence_length` less the tokens that the model puts around every text. HunyuanVideo's
    second encoder, CLIP, makes one vector of the first 75 tokens only; the first encoder reads the rest, so nothing is
    lost there.

    Raises:
        BackboneError: the model folder is not there.
    """
    settings = recipe.backbone
    tokenizer = _tokenizer(resolve(settings.path) / "tokenizer")
    # HunyuanVideo's own template is cropped from the embeddings but for one token: as many as begin a bare text.
    template = settings.prompt_template or "{}"
    cleaned = video_models.get(settings.kind).cleaned
    tokens = len(tokenizer.encode(cleaned(text), add_special_tokens=False).ids)
    around = len(tokenizer.encode(cleaned(template.format(text))).ids) - tokens
    return PromptLength(tokens, settings.max_sequence_length - around)


@lru_cache(maxsize=4)
def _tokenizer(folder: Path) -> Tokenizer:
    if (folder / "tokenizer.json").is_file():
        tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    else:  # an older folder: its class knows how to read it
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(folder, local_files_only=True).backend_tokenizer
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer
