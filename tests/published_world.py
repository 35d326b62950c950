"""Exports the face world's video model with the class names, files and tokenizers of the published HunyuanVideo."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers.convert_slow_tokenizer import bytes_to_unicode

from magicid.models.locations import resolve

BEGIN, END, PAD, UNKNOWN = "<|begin_of_text|>", "<|end_of_text|>", "<pad>", "<unk>"


def published_world(folder: Path) -> Path:
    """Write the weights of `world:video` to a new `folder` in the published layout, and return the folder.

    The weights are sharded and have an index. As in the published model, one tokenizer is byte-level under the class
    name LlamaTokenizerFast, and CLIP's is stored as vocab.json and merges.txt. Token ids are unchanged, so the model
    generates the same clips as `world:video`.
    """
    shutil.copytree(resolve("world:video"), folder)
    index = json.loads((folder / "model_index.json").read_text())
    index["tokenizer"] = ["transformers", "LlamaTokenizerFast"]
    (folder / "model_index.json").write_text(json.dumps(index, indent=2))
    _byte_level(folder / "tokenizer")
    _vocabulary_and_merges(folder / "tokenizer_2")
    into_shards(folder / "transformer" / "diffusion_pytorch_model.safetensors")
    into_shards(folder / "text_encoder" / "model.safetensors")
    return folder


def _byte_level(folder: Path) -> None:
    """Replace the SentencePiece-style tokenizer with a byte-level one like Llama 3's, keeping all token ids."""
    letters = bytes_to_unicode()
    renamed = {f"<0x{byte:02X}>": letter for byte, letter in letters.items() if not 32 <= byte < 127}
    renamed |= {"<s>": BEGIN, "</s>": END}

    def new(token: str) -> str:
        return renamed.get(token, token.replace("▁", "Ġ"))

    trained = json.loads((folder / "tokenizer.json").read_text())["model"]
    vocabulary = {new(token): number for token, number in trained["vocab"].items()}
    merges = [(new(left), new(right)) for left, right in trained["merges"]]
    tokenizer = Tokenizer(models.BPE(vocabulary, merges, ignore_merges=True))
    # Llama 3 adds no space before the first word, but this model was trained with one.
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.post_processor = processors.TemplateProcessing(
        single=f"{BEGIN} $A", pair=f"{BEGIN} $A {BEGIN} $B", special_tokens=[(BEGIN, vocabulary[BEGIN])]
    )
    tokenizer.add_special_tokens([BEGIN, END, PAD, UNKNOWN])
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {
        "bos_token": BEGIN,
        "clean_up_tokenization_spaces": True,
        "eos_token": END,
        "model_input_names": ["input_ids", "attention_mask"],
        "model_max_length": 256,
        "pad_token": PAD,
        "padding_side": "right",
        "tokenizer_class": "LlamaTokenizer",
        "unk_token": UNKNOWN,
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(config, indent=2))


def _vocabulary_and_merges(folder: Path) -> None:
    """Replace a CLIP tokenizer's tokenizer.json with the older vocab.json and merges.txt."""
    trained = json.loads((folder / "tokenizer.json").read_text())["model"]
    (folder / "vocab.json").write_text(json.dumps(trained["vocab"]))
    (folder / "merges.txt").write_text("\n".join(["#version: 0.2", *(" ".join(pair) for pair in trained["merges"])]))
    (folder / "tokenizer.json").unlink()


def into_shards(file: Path) -> None:
    """Replace a safetensors file with two shards and an index."""
    tensors = load_file(file)
    with safe_open(file, "pt") as stream:
        metadata = stream.metadata()
    names = sorted(tensors)
    index: dict = {"metadata": {"total_size": sum(t.nbytes for t in tensors.values())}, "weight_map": {}}
    for number, part in enumerate((names[::2], names[1::2]), 1):
        shard = f"{file.stem}-{number:05}-of-00002.safetensors"
        save_file({name: tensors[name] for name in part}, file.with_name(shard), metadata)
        index["weight_map"] |= dict.fromkeys(part, shard)
    file.with_name(f"{file.name}.index.json").write_text(json.dumps(index, indent=2))
    file.unlink()
