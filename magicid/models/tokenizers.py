"""Loads tokenizers exactly as their tokenizer.json specifies, regardless of the class that the model folder names.

Some tokenizer classes in transformers 5 take only the vocabulary from that file and apply their own pre-tokenizer.
HunyuanVideo's folder names one of these classes, the Llama tokenizer, although its tokenizer is byte-level. Loading it
with that class would drop the spaces between words.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from magicid.errors import BackboneError

_SENTENCE = "a woman waves, and doesn't stop for 10 seconds"


def as_written(tokenizer: Any, folder: Path) -> Any:
    """Rebuild a tokenizer so that it behaves exactly as the tokenizer.json in `folder` specifies.

    If the folder has no such file, the tokenizer is returned unchanged.

    Args:
        tokenizer: The tokenizer that transformers loaded from the folder. Its special tokens, padding side and length
            limits are kept. For a processor, the tokenizer inside it is replaced.
        folder: The folder with the tokenizer's files.

    Raises:
        BackboneError: The tokenizer drops spaces, so that "a b" and "ab" give the same tokens.
    """
    from transformers import PreTrainedTokenizerFast

    if hasattr(tokenizer, "tokenizer") and not hasattr(tokenizer, "padding_side"):
        tokenizer.tokenizer = as_written(tokenizer.tokenizer, folder)
        return tokenizer
    if (folder / "tokenizer.json").is_file():
        rebuilt = PreTrainedTokenizerFast.from_pretrained(
            folder,
            local_files_only=True,
            padding_side=tokenizer.padding_side,
            model_input_names=tokenizer.model_input_names,
        )
        for name, token in tokenizer.special_tokens_map.items():
            # The class may add default special tokens. Keep only those that are in the vocabulary.
            if isinstance(token, str) and getattr(rebuilt, name) is None and token in rebuilt.get_vocab():
                setattr(rebuilt, name, token)
        tokenizer = rebuilt
    if tokenizer("a b", add_special_tokens=False).input_ids == tokenizer("ab", add_special_tokens=False).input_ids:
        raise BackboneError(
            f"{folder}: its tokenizer loses the spaces between words", "download the folder again, with tokenizer.json"
        )
    return tokenizer


def class_reads_otherwise(pipeline: Path) -> bool:
    """Return whether the tokenizer classes named in a diffusers folder give different tokens from its tokenizer.json.

    Older runs tokenized prompts with those classes and did not record this. If the result is True, such a run used
    different tokens than a new run would.
    """
    import transformers

    index = json.loads((pipeline / "model_index.json").read_text())
    for name in {"tokenizer", "tokenizer_2"} & index.keys():
        tokenizer = getattr(transformers, index[name][1]).from_pretrained(pipeline / name, local_files_only=True)
        if tokenizer(text=_SENTENCE).input_ids != as_written(tokenizer, pipeline / name)(text=_SENTENCE).input_ids:
            return True
    return False
